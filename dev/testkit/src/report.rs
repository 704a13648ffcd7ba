//! Prints a benchmark's figures and targets, and collects them for the JSON line.

#![expect(clippy::print_stdout, reason = "the report is a benchmark's output")]

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Instant;
use std::{fs, io};

use serde_json::{Map, Value, json};

/// The bound that a figure should meet.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// An upper bound.
    AtMost(f64),
    /// A lower bound.
    AtLeast(f64),
}

/// The figures of a run, by section.
pub struct Report {
    started: Instant,
    all: Map<String, Value>,
    /// The running section's name and figures.
    name: &'static str,
    figures: Map<String, Value>,
    missed: Vec<String>,
    failed: Vec<&'static str>,
}

/// Three decimals. Not a number becomes null.
fn rounded(value: f64) -> Value {
    json!((value * 1e3).round() / 1e3)
}

/// The median, or not a number if there are no values.
pub fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_unstable_by(f64::total_cmp);
    let middle = values.get(values.len().saturating_sub(1) / 2).zip(values.get(values.len() / 2));
    middle.map_or(f64::NAN, |(low, high)| f64::midpoint(*low, *high))
}

/// The least value that this percentage of the values does not exceed, or not a number if there is none.
pub fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut values = values.to_vec();
    values.sort_unstable_by(f64::total_cmp);
    values.get((values.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

/// The greatest value, or not a number if there is none.
pub fn greatest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::NAN, f64::max)
}

impl Report {
    /// Prints the host's cores and load. A quick run only shows that the benchmark works.
    pub fn new(is_quick: bool) -> io::Result<Self> {
        let (cores, load) = (std::thread::available_parallelism()?, fs::read_to_string("/proc/loadavg")?);
        println!("{cores} cores, which all nodes share; load average: {}", load.trim_end());
        if is_quick {
            println!("quick run: small sizes and short windows, so the figures are not results");
        }
        let all = Map::from_iter([("quick".into(), is_quick.into()), ("cores".into(), cores.get().into())]);
        Ok(Self {
            started: Instant::now(),
            all,
            name: "",
            figures: Map::new(),
            missed: Vec::new(),
            failed: Vec::new(),
        })
    }

    /// Runs a section. The test helpers fail by panicking, which also ends only the section.
    pub fn section(
        &mut self,
        name: &'static str,
        measure: impl FnOnce(&mut Self) -> Result<(), Box<dyn Error>>,
    ) {
        let started = Instant::now();
        self.name = name;
        println!("\n== {}", self.name);
        let outcome = catch_unwind(AssertUnwindSafe(|| measure(self)));
        if let Err(error) = outcome.unwrap_or_else(|_| Err("a check failed; see the standard error".into())) {
            println!("FAILED: {error}");
            self.figures.insert("error".into(), error.to_string().lines().next().into());
            self.failed.push(self.name);
        }
        self.figure("section_seconds", started.elapsed().as_secs_f64().round());
        self.all.insert(self.name.into(), std::mem::take(&mut self.figures).into());
    }

    /// Records a description, such as that of the input.
    pub fn note(&mut self, name: &str, text: &str) {
        println!("{name}: {text}");
        self.figures.insert(name.into(), text.into());
    }

    /// Puts a figure at the top level of the JSON line, without printing it.
    pub fn headline(&mut self, name: &str, value: f64) {
        self.all.insert(name.into(), rounded(value));
    }

    /// Records one number.
    pub fn figure(&mut self, name: &str, value: f64) {
        println!("    {name:<44}{value:>12.2}");
        self.figures.insert(name.into(), rounded(value));
    }

    /// Records samples of which the greatest is the worst, and returns their median.
    pub fn samples(&mut self, name: &str, values: &[f64]) -> f64 {
        self.summary(name, values, greatest(values))
    }

    /// Like [`Report::samples`], where the least is the worst.
    pub fn rates(&mut self, name: &str, values: &[f64]) -> f64 {
        self.summary(name, values, values.iter().copied().fold(f64::NAN, f64::min))
    }

    fn summary(&mut self, name: &str, values: &[f64], worst: f64) -> f64 {
        let (median, count) = (median(values), values.len());
        println!("    {name:<44}{median:>12.2}   worst {worst:.2} of {count}");
        let summary = json!({ "median": rounded(median), "worst": rounded(worst), "count": count });
        self.figures.insert(name.into(), summary);
        median
    }

    /// Records a figure that has a target. One that is not a number misses it.
    pub fn judge(&mut self, name: &str, value: f64, target: Target) {
        let (is_met, bound) = match target {
            Target::AtMost(bound) => (value <= bound, format!("at most {bound}")),
            Target::AtLeast(bound) => (value >= bound, format!("at least {bound}")),
        };
        println!("    {name:<44}{value:>12.2}   target {bound}: {}", if is_met { "met" } else { "MISSED" });
        self.figures.insert(name.into(), rounded(value));
        self.missed.extend((!is_met).then(|| format!("{}.{name}", self.name)));
    }

    /// Prints the JSON line. A missed target is a result, and only a failed section is an error.
    pub fn finish(mut self) -> ExitCode {
        let code = if self.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        self.all.insert("seconds".into(), self.started.elapsed().as_secs().into());
        self.all.insert("missed".into(), self.missed.into());
        self.all.insert("failed".into(), self.failed.into());
        println!("\n{}", Value::from(self.all));
        code
    }
}
