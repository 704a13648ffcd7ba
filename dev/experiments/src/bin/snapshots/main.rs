//! The cost of snapshots of a loaded mail server, for sustain and for the paper's method in the same runs.
//!
//! Varies the load at one interval (the paper's figures 6 and 7) and the interval at one load (its figures 8 and 9).
//! Writes and plots `snapshots.csv`.

mod ours;
mod paper;
mod plots;

use std::time::Duration;

use clap::Parser;
use sustain_experiments::{Common, Part, Table, shuffle};

/// Measures snapshots of the mail guest under load, and plots their cost.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// Messages per minute, measured at the first interval.
    #[arg(long, value_delimiter = ',', default_value = "0,200,400,600,800")]
    loads: Vec<u32>,
    /// Seconds between snapshots, measured at the last load.
    #[arg(long, value_delimiter = ',', default_value = "30,60,10,5,2,1")]
    intervals: Vec<u64>,
    /// Snapshots per run.
    #[arg(long, default_value_t = 10)]
    snapshots: usize,
    /// The number of snapshots after which sustain starts a new generation.
    #[arg(long, default_value_t = 8)]
    rebase_after: usize,
    /// The number of nodes.
    #[arg(long, default_value_t = 5)]
    nodes: u8,
    /// Seconds after which all mailboxes are emptied.
    #[arg(long, default_value_t = 150)]
    empty_every: u64,
    /// Seconds over which peak throughput is measured.
    #[arg(long, default_value_t = 60)]
    most_seconds: u64,
}

/// How snapshots are taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// By a sustain cluster.
    Ours,
    /// As the paper's prototype did.
    Paper,
}

impl Way {
    const ALL: [Self; 2] = [Self::Ours, Self::Paper];

    const fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::Paper => "paper",
        }
    }
}

/// One run of a guest.
#[derive(Debug, Clone, Copy)]
struct Case {
    way: Way,
    /// Messages per minute.
    load: u32,
    /// `None` means no snapshots, which gives the baseline throughput.
    interval: Option<Duration>,
    round: u32,
    /// Whether peak throughput is measured too.
    measures_peak: bool,
}

const COLUMNS: [&str; 16] = [
    "way",
    "load",
    "interval_s",
    "round",
    "number",
    "pause_ms",
    "taken_ms",
    "durable_ms",
    "memory_kib",
    "disk_kib",
    "devices_kib",
    "new_kib",
    "kept_kib",
    "rebased",
    "accepted_a_minute",
    "most_a_minute",
];

/// The measurements of one snapshot. The base has number 0 and is not reported.
#[derive(Debug, Clone, Default)]
struct Snapshot {
    pause_ms: f64,
    /// From its start until it is stored.
    taken_ms: f64,
    /// From its start until it is durable.
    durable_ms: Option<f64>,
    /// The pages of memory, disk and devices that differ from the base.
    changed_kib: Option<[u64; 3]>,
    /// The data newly stored and sent.
    new_kib: u64,
    /// The data stored in addition to the base.
    kept_kib: u64,
    /// Whether it is the first after a new base.
    is_after_rebase: bool,
}

/// The results of a run.
#[derive(Debug, Clone, Default)]
struct Run {
    snapshots: Vec<Snapshot>,
    accepted_a_minute: f64,
    most_a_minute: Option<f64>,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let table = options.common.measure("snapshots", &COLUMNS, &plan(&options), |case| {
        let run = match case.way {
            Way::Ours => ours::measure(&options, case)?,
            Way::Paper => paper::measure(&options, case)?,
        };
        tabulate(case, &run)
    })?;
    plots::draw(&table, &options.common)
}

/// All parts, shuffled in each round so that neither method benefits from the time of day.
fn plan(options: &Options) -> Vec<Part<Case>> {
    let seconds = options.intervals.iter().map(|seconds| Some(Duration::from_secs(*seconds)));
    let (Some(load), Some(interval)) = (options.loads.last(), seconds.clone().next()) else {
        return Vec::new();
    };
    let of_loads = options.loads.iter().filter(|other| *other != load).map(|load| (*load, interval, false));
    let of_intervals = seconds.chain([None]).map(|interval| (*load, interval, true));
    let pairs: Vec<_> = of_loads.chain(of_intervals).collect();
    let mut parts = Vec::new();
    for round in 1..=options.common.rounds {
        let ways = pairs.iter().flat_map(|pair| Way::ALL.map(|way| (way, *pair)));
        let mut cases: Vec<_> = ways.collect();
        shuffle(&mut cases, options.common.seed.wrapping_add(round.into()));
        parts.extend(cases.into_iter().map(|(way, (load, interval, measures_peak))| {
            let case = Case { way, load, interval, round, measures_peak };
            Part { name: case.name(), estimate: case.estimate(options), what: case }
        }));
    }
    parts
}

impl Case {
    fn seconds(&self) -> u64 {
        self.interval.map_or(0, |interval| interval.as_secs())
    }

    fn name(&self) -> String {
        format!("{}-{}-mails-{}-s-{}", self.way.name(), self.load, self.seconds(), self.round)
    }

    /// Booting takes a minute, and the paper's method takes several seconds per snapshot.
    fn estimate(&self, options: &Options) -> Duration {
        let each = self.interval.unwrap_or_default()
            + Duration::from_secs(if self.way == Way::Paper { 5 } else { 0 });
        let most = if self.measures_peak { options.most_seconds } else { 0 };
        Duration::from_secs(60 + most) + each * options.snapshots as u32
    }

    /// The number of whole intervals over which peak throughput is measured.
    fn peak_intervals(&self, options: &Options) -> u32 {
        (options.most_seconds.div_ceil(self.seconds().max(1)) as u32).max(2)
    }
}

fn tabulate(case: &Case, run: &Run) -> anyhow::Result<Table> {
    let mut table = Table::new(&COLUMNS);
    let or_empty = |value: Option<f64>| value.map_or(String::new(), |value| format!("{value:.1}"));
    // A run without snapshots still needs a row for its throughput.
    let nothing = [Snapshot::default()];
    let (first, snapshots) =
        if run.snapshots.is_empty() { (0, &nothing[..]) } else { (1, &run.snapshots[..]) };
    for (number, snapshot) in (first..).zip(snapshots) {
        let part = |place: usize| snapshot.changed_kib.map_or(String::new(), |kib| kib[place].to_string());
        table.row(&[
            &case.way.name(),
            &case.load,
            &case.seconds(),
            &case.round,
            &number,
            &format!("{:.2}", snapshot.pause_ms),
            &format!("{:.1}", snapshot.taken_ms),
            &or_empty(snapshot.durable_ms),
            &part(0),
            &part(1),
            &part(2),
            &snapshot.new_kib,
            &snapshot.kept_kib,
            &u8::from(snapshot.is_after_rebase),
            &format!("{:.1}", run.accepted_a_minute),
            &or_empty(run.most_a_minute),
        ])?;
    }
    Ok(table)
}
