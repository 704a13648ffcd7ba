//! Measurement helpers: wall and CPU time of child processes, directory sizes, and medians.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::Outcome;

/// The duration of a step.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Sample {
    /// Wall time in seconds.
    pub(crate) wall: f64,
    /// User and system CPU time in seconds. The kernel reports that of children in hundredths.
    pub(crate) cpu: f64,
}

/// Runs commands in order. If one fails, the error includes its standard error.
pub(crate) fn run(commands: Vec<Command>) -> Outcome<Sample> {
    let cpu = children_cpu()?;
    let started = Instant::now();
    for mut command in commands {
        let output =
            command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("{command:?}: {}: {}", output.status, stderr.trim_end()).into());
        }
    }
    let wall = started.elapsed().as_secs_f64();
    Ok(Sample { wall, cpu: children_cpu()? - cpu })
}

/// The CPU time of all children that have exited, in seconds.
fn children_cpu() -> Outcome<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    // The program's name may contain parentheses. cutime and cstime are the 14th and 15th fields after it
    // (proc_pid_stat(5) counts from the process ID).
    let (_, numbers) = stat.rsplit_once(')').ok_or("cannot parse /proc/self/stat")?;
    let ticks: Vec<u64> =
        numbers.split_ascii_whitespace().skip(13).take(2).map(str::parse).collect::<Result<_, _>>()?;
    Ok(ticks.iter().sum::<u64>() as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// The total length of all files under a directory.
pub(crate) fn bytes_below(directory: &Path) -> Outcome<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { bytes_below(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

/// The median, or `None` if there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_unstable_by(f64::total_cmp);
    let (low, high) = (values.get(values.len().saturating_sub(1) / 2)?, values.get(values.len() / 2)?);
    Some(f64::midpoint(*low, *high))
}
