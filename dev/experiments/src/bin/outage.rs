//! Outage after a failure of the primary, as a function of the guest's memory size.
//!
//! Writes and plots `outage.csv`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use sustain_experiments::{
    Axis, Chart, Cluster, Common, Layout, Part, Plan, Series, Spread, Table, Workload, http, shuffle,
};

/// Kills the primary of a VM whose memory is in use, and waits for the successor's first response.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// MiB of guest memory. The guest writes to half of it.
    #[arg(long, value_delimiter = ',', default_value = "128,256,512,1024,2048")]
    sizes: Vec<u64>,
    /// The test guest built by `make setup`.
    #[arg(long, default_value = "target/guest")]
    counter: PathBuf,
}

const NODES: u8 = 5;
/// The node that the client uses.
const CLIENTS: usize = 4;
const PORT: u16 = 8_080;
/// In `ROUND_S` seconds the guest makes as many page writes as it has pages in use. After `FILL`, nine in ten of
/// those pages have been written.
const ROUND_S: u64 = 10;
const FILL: Duration = Duration::from_secs(25);
const TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const PAGE_BYTES: u64 = 4_096;
const COLUMNS: [&str; 4] = ["next", "mib", "round", "outage_s"];

/// Whether the successor already has the state or must gather it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    Warm,
    Cold,
}

impl Next {
    const ALL: [Self; 2] = [Self::Warm, Self::Cold];

    const fn name(self) -> &'static str {
        match self {
            Self::Warm => "warm",
            Self::Cold => "cold",
        }
    }
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let mut parts = Vec::new();
    for round in 1..=options.common.rounds {
        let pairs = options.sizes.iter().flat_map(|mib| Next::ALL.map(|next| (next, *mib)));
        let mut cases: Vec<_> = pairs.collect();
        shuffle(&mut cases, options.common.seed.wrapping_add(round.into()));
        parts.extend(cases.into_iter().map(|(next, mib)| Part {
            name: format!("{}-{mib}-{round}", next.name()),
            estimate: Duration::from_secs(60 + mib / 20),
            what: (next, mib, round),
        }));
    }
    let table = options.common.measure("outage", &COLUMNS, &parts, |(next, mib, round)| {
        let outage = measure(&options, *next, *mib)?;
        let mut table = Table::new(&COLUMNS);
        table.row(&[&next.name(), mib, round, &format!("{:.3}", outage.as_secs_f64())])?;
        Ok(table)
    })?;
    draw(&table, &options)
}

fn measure(options: &Options, next: Next, mib: u64) -> anyhow::Result<Duration> {
    let Common { snapctl, scratch, .. } = &options.common;
    let workload = Workload::Counter { guest: options.counter.canonicalize()?, memory_mib: mib };
    let empty = (next == Next::Cold).then_some(1);
    let mut cluster =
        Cluster::start(&Plan { snapctl, scratch, nodes: NODES, layout: Layout::Loopback, workload, empty })?;
    let service = cluster.port(CLIENTS, PORT);
    // A node holds a request while there is no primary.
    let get = |path: &str| http::get_with(service, path, CONNECT_TIMEOUT, TIMEOUT)?.json();
    let answers = |path: &str| get(path).ok();
    cluster.wait_for("the guest's first response", TIMEOUT, |_| answers("/count"))?;
    let pages = (mib << 20) / 2 / PAGE_BYTES;
    get(&format!("/load?pages={}&mib={}", pages / ROUND_S, mib / 2))?;
    std::thread::sleep(FILL);
    cluster.try_wait_for_durability(0, TIMEOUT)?;
    let killed = Instant::now();
    cluster.kill(0);
    while answers("/peek").is_none() {
        anyhow::ensure!(killed.elapsed() < TIMEOUT, "the service did not recover");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(killed.elapsed())
}

fn draw(table: &Table, options: &Options) -> anyhow::Result<()> {
    let sizes: Vec<f64> = options.sizes.iter().map(|mib| *mib as f64).collect();
    let of = |next: Next, name: &str| {
        let at = |mib: &f64| {
            let rows = table.rows().filter(|row| row.text("next") == next.name());
            let rows = rows.filter(|row| row.number("mib") == Some(*mib));
            Some((*mib, Spread::of(rows.filter_map(|row| row.number("outage_s")))?))
        };
        Series::of_spreads(name, sizes.iter().filter_map(at).collect())
    };
    let series =
        vec![of(Next::Warm, "the successor has the state"), of(Next::Cold, "the successor gathers it")];
    let highest = series.iter().flat_map(|one| one.ranges.iter().map(|(_, ranges)| ranges.high));
    let y = Axis::over("s until the first response", highest, false);
    let x = Axis::over("MiB of memory, half of it in use", sizes.iter().copied(), false);
    let title = "Outage after the primary fails".to_owned();
    let note = table.runs();
    Chart { title, x, y, series, note, ..Chart::default() }.save(&options.common.plot("outage"))
}
