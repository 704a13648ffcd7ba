//! Command-line options.

use std::path::PathBuf;

use crate::Outcome;

const USAGE: &str = "usage: bench-pause [--sizes MIB,…] [--loads PAGES,…] [--snapshots N] [--interval MS] \
                     [--rival-rounds N] [--slowdown-turns N] [--compare yes] [--guest DIR] [--scratch DIR]";

/// The benchmark's parameters.
pub(crate) struct Options {
    /// Guest memory sizes, in MiB.
    pub(crate) sizes: Vec<u64>,
    /// Pages written per second.
    pub(crate) loads: Vec<u64>,
    /// Snapshots per combination of size and load.
    pub(crate) snapshots: usize,
    /// Interval between the starts of two snapshots.
    pub(crate) interval_ms: u64,
    /// Rounds for each of QEMU's built-in methods.
    pub(crate) rival_rounds: usize,
    /// Windows per mode in the slowdown measurement.
    pub(crate) slowdown_turns: usize,
    /// Track writes by comparison, even if kernel tracking is available.
    pub(crate) compare: bool,
    /// The directory of the test guest.
    pub(crate) guest: PathBuf,
    /// The directory for the store and the baselines' files.
    pub(crate) scratch: PathBuf,
}

impl Options {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Outcome<Self> {
        let guest = std::env::var_os("SUSTAIN_GUEST_DIR").unwrap_or_else(|| "target/guest".into());
        let mut options = Self {
            sizes: vec![256, 512, 2_048],
            loads: vec![0, 5_000, 20_000],
            snapshots: 20,
            interval_ms: 1_000,
            rival_rounds: 3,
            slowdown_turns: 4,
            compare: false,
            guest: guest.into(),
            scratch: std::env::temp_dir(),
        };
        let list = |value: &str| value.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>();
        while let Some(name) = arguments.next() {
            let value = arguments.next().ok_or(USAGE)?;
            match name.as_str() {
                "--sizes" => options.sizes = list(&value)?,
                "--loads" => options.loads = list(&value)?,
                "--snapshots" => options.snapshots = value.parse()?,
                "--interval" => options.interval_ms = value.parse()?,
                "--rival-rounds" => options.rival_rounds = value.parse()?,
                "--slowdown-turns" => options.slowdown_turns = value.parse()?,
                "--compare" => options.compare = value == "yes",
                "--guest" => options.guest = value.into(),
                "--scratch" => options.scratch = value.into(),
                _ => return Err(USAGE.into()),
            }
        }
        if options.snapshots == 0 || options.slowdown_turns == 0 {
            Err("--snapshots and --slowdown-turns must be at least 1".into())
        } else {
            Ok(options)
        }
    }
}
