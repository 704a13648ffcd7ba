//! What a node stores, and how long gathering takes, against the size of the cluster: real daemons, and a simulation
//! for clusters that no machine has room for.
//!
//! Writes `scale.csv`, and draws two pictures.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use serde_json::Value;
use sustain_experiments::{
    Axis, Chart, Cluster, Common, Part, Plan, Row, Series, Spread, Sustained, Table, bound, noise,
};

/// Stores files in clusters of several sizes, kills the node that has them whole, and gathers them at one
/// that has nothing.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// Nodes of clusters of daemons.
    #[arg(long, value_delimiter = ',', default_value = "5,9,15")]
    nodes: Vec<u8>,
    /// Nodes of clusters that are simulated.
    #[arg(long, value_delimiter = ',', default_value = "5,9,15,25,50,100,200,500,1000")]
    planned: Vec<u32>,
    /// MiB of the file.
    #[arg(long, default_value_t = 128)]
    mib: usize,
    /// What each node can send where that is limited, in Mbit/s.
    #[arg(long, default_value_t = 20)]
    megabits: u32,
    /// Round trip between simulated nodes that are far apart.
    #[arg(long, default_value_t = 40)]
    round_trip_ms: u32,
    /// Seconds until shares are read: by then those that made the fragments have let go of the rest.
    #[arg(long, default_value_t = 45)]
    settle_seconds: u64,
}

const PATIENCE: Duration = Duration::from_secs(300);
const COLUMNS: [&str; 8] =
    ["way", "nodes", "round", "stored", "stored_most", "unlimited_s", "limited_s", "far_s"];
/// A file for each gathering: what was gathered once is there.
const SERVICES: [&str; 2] = ["unlimited", "limited"];

/// What is measured at once.
#[derive(Debug, Clone, Copy)]
enum Case {
    Daemons { nodes: u8, round: u32 },
    Simulated { nodes: u32, round: u32 },
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let rounds = 1..=options.common.rounds;
    let daemons = |round: u32| {
        options.nodes.iter().map(move |nodes| Part {
            name: format!("daemons-{nodes}-{round}"),
            estimate: Duration::from_secs(90),
            what: Case::Daemons { nodes: *nodes, round },
        })
    };
    let simulated = |round: u32| {
        options.planned.iter().map(move |nodes| Part {
            name: format!("simulated-{nodes}-{round}"),
            estimate: Duration::from_secs(u64::from(nodes / 100) + 1),
            what: Case::Simulated { nodes: *nodes, round },
        })
    };
    let parts: Vec<_> = rounds.flat_map(|round| daemons(round).chain(simulated(round))).collect();
    let table = options.common.measure("scale", &COLUMNS, &parts, |case| match case {
        Case::Daemons { nodes, round } => measure(&options, *nodes, *round),
        Case::Simulated { nodes, round } => simulate(&options, *nodes, *round),
    })?;
    draw(&table, &options)
}

/// Shares of all data that the nodes store, and how long one that has nothing takes to gather it.
fn measure(options: &Options, nodes: u8, round: u32) -> anyhow::Result<Table> {
    let Common { snapctl, scratch, seed, .. } = &options.common;
    let last = usize::from(nodes) - 1;
    let (sustained, empty) = (Sustained::Files, Some(last));
    let mut cluster = Cluster::start(&Plan { snapctl, scratch, nodes, is_apart: true, sustained, empty })?;
    let scratch = scratch.canonicalize()?;
    let (file, to) = (scratch.join("file"), scratch.join("gathered"));
    let bytes = noise(options.mib, seed.wrapping_mul(1_000).wrapping_add(round.into()));
    fs::write(&file, &bytes)?;
    let (region, mut all) = (format!("file={}", file.display()), 0.0);
    // Services have keys of their own, and so no packs in common.
    for service in SERVICES {
        let pushed = cluster.order(0, &["push", service, "--region", &region, "--wait", "durable"])?;
        all += pushed["bytes_new"].as_f64().context("no bytes in what push says")?;
    }
    std::thread::sleep(Duration::from_secs(options.settle_seconds));
    let has_all = |status: &Value| status["keeping"]["missing_parts"] == 0;
    let mut shares = Vec::new();
    // The first has everything, since it took the snapshot, and the last nothing.
    for node in 1..last {
        let status = cluster
            .wait("a node's share", PATIENCE, |cluster| cluster.get(node, "status").ok().filter(has_all))?;
        let kept = |what: &str| status["keeping"][what].as_f64().context("no bytes in the status");
        shares.push((kept("pack_bytes")? + kept("fragment_bytes")?) / all);
    }
    // Otherwise all would come from there, and no fragment be used.
    cluster.kill(0);
    cluster.wait("word of the loss", PATIENCE, |cluster| {
        let status = cluster.get(last, "status").ok()?;
        status["peers"].as_array()?.iter().any(|peer| peer["reachable"] == false).then_some(())
    })?;
    let gather = |service: &str| {
        let _ = fs::remove_dir_all(&to);
        let began = Instant::now();
        let told = cluster
            .order(last, &["gather", &format!("{service}@latest"), "--to", &to.display().to_string()])?;
        let seconds = began.elapsed().as_secs_f64();
        anyhow::ensure!(fs::read(to.join("file"))? == bytes, "another file was gathered");
        anyhow::ensure!(
            told["bytes_fetched"].as_u64() >= Some(bytes.len() as u64),
            "some was there before: {told}"
        );
        fs::remove_dir_all(&to)?;
        Ok(format!("{seconds:.3}"))
    };
    let unlimited = gather(SERVICES[0])?;
    cluster.slow(options.megabits);
    let limited = gather(SERVICES[1])?;
    let mean = format!("{:.4}", shares.iter().sum::<f64>() / shares.len() as f64);
    let most = format!("{:.4}", shares.into_iter().fold(0.0, f64::max));
    let mut table = Table::new(&COLUMNS);
    table.row(&[&"daemons", &nodes, &round, &mean, &most, &unlimited, &limited, &""])?;
    Ok(table)
}

/// The same by `snapctl plan`, which has no time of gathering where nodes hold whole copies.
fn simulate(options: &Options, nodes: u32, round: u32) -> anyhow::Result<Table> {
    let plan = |round_trip_ms: u32| {
        let seed = options.common.seed.wrapping_mul(1_000).wrapping_add(round.into());
        let (mib, upload) = (options.mib, u64::from(options.megabits) * 1_000_000 / 8);
        let cluster = format!("--json plan --nodes {nodes} --seed {seed} --changes 1");
        let lines = format!("--data {mib}MiB --upload {upload} --round-trip {round_trip_ms}");
        let output =
            bound(&options.common.snapctl).args(cluster.split(' ')).args(lines.split(' ')).output()?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice::<Value>(&output.stdout)?)
    };
    let (near, far) = (plan(0)?, plan(options.round_trip_ms)?);
    let share = |what: &str| near["coded"][what].as_f64().context("no share in the plan");
    let (stored, most) = (format!("{:.4}", share("stored")?), format!("{:.4}", share("stored_most")?));
    let seconds =
        |plan: &Value| plan["gather_ms"].as_f64().map_or(String::new(), |ms| format!("{:.3}", ms / 1e3));
    let mut table = Table::new(&COLUMNS);
    table.row(&[&"simulated", &nodes, &round, &stored, &most, &"", &seconds(&near), &seconds(&far)])?;
    Ok(table)
}

fn draw(table: &Table, options: &Options) -> anyhow::Result<()> {
    let sizes = table.values("nodes");
    let line = |way: &str, how: &str, column: &str| {
        let at = |nodes: &f64| {
            let is_it = |row: &Row<'_>| row.text("way") == way && row.number("nodes") == Some(*nodes);
            Some((*nodes, Spread::of(table.rows().filter(is_it).filter_map(|row| row.number(column)))?))
        };
        let line = Series::of_spreads(&format!("{way}{how}"), sizes.iter().filter_map(at).collect());
        Series { is_dashed: way == "simulated", ..line }
    };
    let save = |file: &str, title: &str, label: &str, series: Vec<Series>| {
        let x = Axis::over("nodes", sizes.iter().copied(), true);
        let y =
            Axis::over(label, series.iter().flat_map(|one| &one.reach).map(|(_, reach)| reach.high), false);
        let note = format!("8 neighbours, one loss; {}", table.runs());
        Chart { title: title.to_owned(), x, y, series, note, ..Chart::default() }
            .save_both(&options.common.picture(file))
    };
    let stored = vec![line("simulated", "", "stored"), line("daemons", "", "stored")];
    save("scale-storage", "What each node stores", "share of all data that a node stores", stored)?;
    let limited = format!(", {} Mbit/s", options.megabits);
    let gathered = vec![
        line("simulated", &limited, "limited_s"),
        line("daemons", &limited, "limited_s"),
        line("simulated", &format!("{limited}, {} ms", options.round_trip_ms), "far_s"),
        line("daemons", ", no limit", "unlimited_s"),
    ];
    let title = "How long a node that has nothing takes to gather";
    save("scale-gather", title, &format!("s to gather {} MiB", options.mib), gathered)
}
