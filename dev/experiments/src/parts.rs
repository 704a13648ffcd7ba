//! An experiment in parts. Each finished part is kept in a file, so that a run goes on where it was interrupted.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::table::Table;

/// A part of an experiment.
#[derive(Debug, Clone)]
pub struct Part<T> {
    /// Its file's name.
    pub name: String,
    /// How long it is expected to take.
    pub estimate: Duration,
    /// What is to be measured.
    pub what: T,
}

/// How long it takes, by the estimates and in truth.
#[derive(Debug, Default)]
struct Progress {
    left: Duration,
    estimated: Duration,
    taken: Duration,
}

impl Progress {
    fn advance(&mut self, estimate: Duration, taken: Duration) {
        self.left -= estimate;
        self.estimated += estimate;
        self.taken += taken;
    }

    /// As much as the parts so far took more or less than they were expected to, so will the others.
    fn time_left(&self) -> String {
        let factor = if self.estimated.is_zero() { 1.0 } else { self.taken.div_duration_f64(self.estimated) };
        let minutes = (self.left.as_secs_f64() * factor / 60.0).ceil() as u64;
        format!("about {} h {:02} min", minutes / 60, minutes % 60)
    }
}

/// Measures what is not in the folder yet, or everything anew, in this order, and returns the tables of all parts. One
/// that fails is tried once more, and then left out until the next run.
///
/// # Errors
/// If a table can't be read or written, or if parts were left out.
pub(crate) fn measure_parts<T>(
    folder: &Path,
    anew: bool,
    parts: &[Part<T>],
    mut measure: impl FnMut(&T) -> anyhow::Result<Table>,
) -> anyhow::Result<Vec<Table>> {
    let file = |part: &Part<T>| folder.join(format!("{}.csv", part.name));
    let due: Vec<&Part<T>> = parts.iter().filter(|part| anew || !file(part).exists()).collect();
    eprintln!("{} of {} parts are to be measured", due.len(), parts.len());
    let mut progress = Progress { left: due.iter().map(|part| part.estimate).sum(), ..Progress::default() };
    let mut failed = 0;
    for (number, part) in due.iter().enumerate() {
        eprintln!("{} of {}: {}, {} left", number + 1, due.len(), part.name, progress.time_left());
        let started = Instant::now();
        let outcome = measure(&part.what).or_else(|error| {
            eprintln!("{} failed, and is tried again: {error:#}", part.name);
            measure(&part.what)
        });
        match outcome {
            Ok(table) => table.save(&file(part))?,
            Err(error) => {
                eprintln!("{} failed: {error:#}", part.name);
                failed += 1;
            }
        }
        progress.advance(part.estimate, started.elapsed());
    }
    anyhow::ensure!(failed == 0, "{failed} parts failed: the same command measures them again");
    parts.iter().map(|part| Table::load(&file(part))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_run_goes_on_with_what_is_missing() {
        let folder = std::env::temp_dir().join(format!("sustain-parts-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let part = |what: u32| Part { name: what.to_string(), estimate: Duration::from_secs(1), what };
        let parts = [part(1), part(2), part(3)];
        let mut tried = Vec::new();
        let mut run = |anew: bool, broken: u32| {
            tried.clear();
            let outcome = measure_parts(&folder, anew, &parts, |number| {
                tried.push(*number);
                anyhow::ensure!(*number != broken, "broken");
                let mut table = Table::new(&["number"]);
                table.row(&[number])?;
                Ok(table)
            });
            (outcome.is_ok_and(|tables| tables.len() == 3), tried.clone())
        };
        assert_eq!(run(false, 2), (false, vec![1, 2, 2, 3]));
        assert_eq!(run(false, 0), (true, vec![2]));
        assert_eq!(run(false, 0), (true, vec![]));
        assert_eq!(run(true, 0), (true, vec![1, 2, 3]));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
