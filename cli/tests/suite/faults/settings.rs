//! The parameters of a run, and the environment variables that set them.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use sustain_node::config::DurabilityMode;

use super::schedule::{Clients, Kind, Target, all_kinds, parse_kinds};
use crate::support::PROGRAM;

pub(super) struct Settings {
    pub(super) seed: u64,
    /// The total, divided evenly among the clusters.
    pub(super) faults: usize,
    /// The size of each cluster.
    pub(super) nodes: Vec<u8>,
    pub(super) kinds: Vec<(Kind, Target)>,
    /// Limits on a fault's duration.
    pub(super) seconds: RangeInclusive<u64>,
    /// Overrides the placement of clients during partitions.
    pub(super) clients: Option<Clients>,
    /// Overrides the service's tolerance.
    pub(super) tolerance: Option<u8>,
    /// Whether the run directory is on the store's file system, and so fills up with it.
    pub(super) fill_run: bool,
    pub(super) mode: DurabilityMode,
    pub(super) snapctl: PathBuf,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seed: 1,
            faults: 2 * all_kinds().len(),
            nodes: vec![2, 3, 4, 5],
            kinds: all_kinds(),
            seconds: 2..=30,
            clients: None,
            tolerance: None,
            fill_run: false,
            mode: DurabilityMode::Async,
            snapctl: variable("SNAPCTL", |path| std::fs::canonicalize(path)).unwrap_or(PROGRAM.into()),
        }
    }
}

impl Settings {
    pub(super) fn from_environment() -> Self {
        let default = Self::default();
        let sizes = |text: &str| text.split(',').map(str::parse).collect::<Result<Vec<u8>, _>>();
        let settings = Self {
            seed: variable("SEED", str::parse).unwrap_or(default.seed),
            faults: variable("COUNT", str::parse).unwrap_or(default.faults),
            nodes: variable("NODES", sizes).unwrap_or(default.nodes),
            kinds: variable("KINDS", parse_kinds).unwrap_or(default.kinds),
            seconds: variable("SECONDS", str::parse).map_or(default.seconds, |seconds| seconds..=seconds),
            clients: variable("CLIENTS", str::parse),
            tolerance: variable("TOLERANCE", str::parse),
            fill_run: variable("FILL_RUN", str::parse).unwrap_or(default.fill_run),
            ..default
        };
        assert!(settings.faults > 0, "SUSTAIN_FAULTS_COUNT must be at least 1");
        assert!(settings.nodes.iter().all(|nodes| *nodes >= 2), "SUSTAIN_FAULTS_NODES must be at least 2");
        settings
    }

    /// The value of `--durability`.
    pub(super) fn durability(&self) -> &'static str {
        self.mode.as_str()
    }

    pub(super) fn has_log(&self) -> bool {
        self.mode != DurabilityMode::Async
    }
}

pub(super) fn variable<T, E: Display>(name: &str, parse: impl Fn(&str) -> Result<T, E>) -> Option<T> {
    let name = format!("SUSTAIN_FAULTS_{name}");
    let text = std::env::var(&name).ok().filter(|text| !text.is_empty())?;
    Some(parse(&text).unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}
