//! Resumable experiments. Each finished part is saved to a file, and an interrupted run continues with the rest.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::table::Table;

/// A part of an experiment.
#[derive(Debug, Clone)]
pub struct Part<T> {
    /// The name of its file.
    pub name: String,
    /// The expected duration.
    pub estimate: Duration,
    /// The parameters to measure.
    pub what: T,
}

/// Estimated and actual durations.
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

    /// Scales the remaining estimates by the error of the earlier ones.
    fn time_left(&self) -> String {
        let factor = if self.estimated.is_zero() { 1.0 } else { self.taken.div_duration_f64(self.estimated) };
        let minutes = (self.left.as_secs_f64() * factor / 60.0).ceil() as u64;
        format!("about {} h {:02} min", minutes / 60, minutes % 60)
    }
}

/// Measures the parts that have no file in `directory`, or all if `anew` is set, and returns the tables of all parts.
/// A failed part is retried once, and then left for the next run.
///
/// # Errors
/// If a table cannot be read or written, or a part failed twice.
pub(crate) fn measure_parts<T>(
    directory: &Path,
    anew: bool,
    parts: &[Part<T>],
    mut measure: impl FnMut(&T) -> anyhow::Result<Table>,
) -> anyhow::Result<Vec<Table>> {
    let file = |part: &Part<T>| directory.join(format!("{}.csv", part.name));
    let due: Vec<&Part<T>> = parts.iter().filter(|part| anew || !file(part).exists()).collect();
    eprintln!("{} of {} parts remain to be measured", due.len(), parts.len());
    let mut progress = Progress { left: due.iter().map(|part| part.estimate).sum(), ..Progress::default() };
    let mut failed = 0;
    for (number, part) in due.iter().enumerate() {
        eprintln!("{} of {}: {}, {} left", number + 1, due.len(), part.name, progress.time_left());
        let started = Instant::now();
        let outcome = measure(&part.what).or_else(|error| {
            eprintln!("{} failed, retrying: {error:#}", part.name);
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
    anyhow::ensure!(failed == 0, "{failed} parts failed; run the same command to retry them");
    parts.iter().map(|part| Table::load(&file(part))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_run_resumes_with_the_missing_parts() {
        let directory = std::env::temp_dir().join(format!("sustain-parts-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let part = |what: u32| Part { name: what.to_string(), estimate: Duration::from_secs(1), what };
        let parts = [part(1), part(2), part(3)];
        let mut tried = Vec::new();
        let mut run = |anew: bool, broken: u32| {
            tried.clear();
            let outcome = measure_parts(&directory, anew, &parts, |number| {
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
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
