//! Time until a change is durable, as a function of each node's upload rate. Small clusters often have slow links.
//!
//! Writes and plots `uplink.csv`.

use std::fs;
use std::time::{Duration, Instant};

use clap::Parser;
use sustain_experiments::{
    Axis, Chart, Cluster, Common, Layout, Part, Plan, Series, Spread, Table, Workload, noise, shuffle,
};

/// Pushes changes of several sizes over throttled links, and measures when they are durable.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// Each node's upload rate in Mbit/s.
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000")]
    megabits: Vec<u32>,
    /// MiB changed between two snapshots.
    #[arg(long, value_delimiter = ',', default_value = "1,4,16")]
    sizes: Vec<usize>,
    /// The number of nodes.
    #[arg(long, default_value_t = 5)]
    nodes: u8,
}

/// The size of the pushed file.
const FILE_MIB: usize = 32;
const COLUMNS: [&str; 4] = ["megabits", "mib", "round", "durable_s"];

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let part =
        |round: u32| Part { name: format!("round-{round}"), estimate: Duration::from_secs(60), what: round };
    let parts: Vec<_> = (1..=options.common.rounds).map(part).collect();
    let table = options.common.measure("uplink", &COLUMNS, &parts, |round| measure(&options, *round))?;
    draw(&table, &options)
}

fn measure(options: &Options, round: u32) -> anyhow::Result<Table> {
    let Common { snapctl, scratch, seed, .. } = &options.common;
    let (nodes, workload) = (options.nodes, Workload::Files);
    let cluster =
        Cluster::start(&Plan { snapctl, scratch, nodes, layout: Layout::Namespaces, workload, empty: None })?;
    let seed = seed.wrapping_mul(1_000).wrapping_add(round.into());
    let mut bytes = noise(seed, FILE_MIB << 20);
    let file = scratch.canonicalize()?.join("file");
    let mut push = |change: &[u8]| {
        bytes[..change.len()].copy_from_slice(change);
        fs::write(&file, &bytes)?;
        let (region, began) = (format!("file={}", file.display()), Instant::now());
        cluster
            .try_at(0, &["push", "files", "--region", &region, "--wait", "durable", "--timeout", "600"])?;
        anyhow::Ok(began.elapsed())
    };
    push(&[])?;
    let sizes = options.sizes.iter();
    let mut cases: Vec<_> =
        sizes.flat_map(|mib| options.megabits.iter().map(move |megabits| (*megabits, *mib))).collect();
    shuffle(&mut cases, seed);
    let mut table = Table::new(&COLUMNS);
    for (number, (megabits, mib)) in (1..).zip(cases) {
        cluster.limit_uploads(megabits);
        let durable = push(&noise(seed.wrapping_add(number << 32), mib << 20))?;
        table.row(&[&megabits, &mib, &round, &format!("{:.3}", durable.as_secs_f64())])?;
    }
    Ok(table)
}

fn draw(table: &Table, options: &Options) -> anyhow::Result<()> {
    let megabits: Vec<f64> = options.megabits.iter().copied().map(f64::from).collect();
    let mut series = Vec::new();
    for (colour, mib) in options.sizes.iter().enumerate() {
        let mib = *mib as f64;
        let at = |megabits: &f64| {
            let is_it = |row: &sustain_experiments::Row<'_>| {
                row.number("megabits") == Some(*megabits) && row.number("mib") == Some(mib)
            };
            let times = table.rows().filter(is_it).filter_map(|row| row.number("durable_s"));
            Some((*megabits, Spread::of(times)?))
        };
        let measured = megabits.iter().filter_map(at).collect();
        series.push(Series { colour: Some(colour), ..Series::of_spreads(&format!("{mib} MiB"), measured) });
        // The time that the first node needs to upload the change once.
        let once = |megabits: &f64| (*megabits, mib * f64::from(8 << 20) / 1e6 / megabits);
        let points = megabits.iter().map(once).collect();
        series.push(Series { points, is_dashed: true, colour: Some(colour), ..Series::default() });
    }
    let all = series.iter().flat_map(|one| one.points.iter().map(|(_, y)| *y));
    let y = Axis::over("s until a change is durable", all, true);
    let x = Axis::over("Mbit/s that each node can send", megabits.iter().copied(), true);
    let title = "Time until a change is durable".to_owned();
    let note = format!("{} nodes, {}; dashed: time to send it once", options.nodes, table.runs());
    Chart { title, x, y, series, note, ..Chart::default() }.save(&options.common.plot("uplink"))
}
