//! Storage per node and gather time as a function of cluster size: with real daemons, and simulated for clusters that
//! do not fit on one machine.
//!
//! Writes `scale.csv` and two plots.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use serde_json::Value;
use sustain_experiments::{
    Axis, Chart, Cluster, Common, Layout, Part, Plan, Row, Series, Spread, Table, Workload, bound, noise,
};

/// Pushes files into clusters of several sizes, kills the node with the complete packs, and gathers at an empty node.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    #[command(flatten)]
    common: Common,
    /// The sizes of the real clusters.
    #[arg(long, value_delimiter = ',', default_value = "5,9,15")]
    nodes: Vec<u8>,
    /// The sizes of the simulated clusters.
    #[arg(long, value_delimiter = ',', default_value = "5,9,15,25,50,100,200,500,1000")]
    planned: Vec<u32>,
    /// The file's size in MiB.
    #[arg(long, default_value_t = 128)]
    mib: usize,
    /// Each node's upload rate in the throttled runs, in Mbit/s.
    #[arg(long, default_value_t = 20)]
    megabits: u32,
    /// The round-trip time between distant simulated nodes.
    #[arg(long, default_value_t = 40)]
    round_trip_ms: u32,
    /// Seconds before storage is read, so that the nodes that encoded fragments have released the surplus.
    #[arg(long, default_value_t = 45)]
    settle_seconds: u64,
}

const TIMEOUT: Duration = Duration::from_secs(300);
const COLUMNS: [&str; 8] =
    ["way", "nodes", "round", "stored", "stored_most", "unlimited_s", "limited_s", "far_s"];
/// One service per gather, because gathered data stays on the node.
const SERVICES: [&str; 2] = ["unlimited", "limited"];

/// One part of the experiment.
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

/// Measures each node's share of the data, and the time an empty node takes to gather it.
fn measure(options: &Options, nodes: u8, round: u32) -> anyhow::Result<Table> {
    let Common { snapctl, scratch, seed, .. } = &options.common;
    let last = usize::from(nodes) - 1;
    let (workload, empty) = (Workload::Files, Some(last));
    let mut cluster =
        Cluster::start(&Plan { snapctl, scratch, nodes, layout: Layout::Namespaces, workload, empty })?;
    let scratch = scratch.canonicalize()?;
    let (file, to) = (scratch.join("file"), scratch.join("gathered"));
    let bytes = noise(seed.wrapping_mul(1_000).wrapping_add(round.into()), options.mib << 20);
    fs::write(&file, &bytes)?;
    let (region, mut all) = (format!("file={}", file.display()), 0.0);
    // Each service has its own key, so they share no packs.
    for service in SERVICES {
        let pushed = cluster.try_at(0, &["push", service, "--region", &region, "--wait", "durable"])?;
        all += pushed["bytes_new"].as_f64().context("the push reported no size")?;
    }
    std::thread::sleep(Duration::from_secs(options.settle_seconds));
    let has_all = |status: &Value| status["keeping"]["missing_parts"] == 0;
    let mut shares = Vec::new();
    // Skip the first node, which has everything, and the last, which has nothing.
    for node in 1..last {
        let status = cluster.wait_for("a node's share", TIMEOUT, |cluster| {
            cluster.admin(node, "/v1/status").ok().filter(has_all)
        })?;
        let kept = |what: &str| status["keeping"][what].as_f64().context("no bytes in the status");
        shares.push((kept("pack_bytes")? + kept("fragment_bytes")?) / all);
    }
    // Otherwise all data would come from the first node, and no fragment would be used.
    cluster.kill(0);
    cluster.wait_for("detection of the failure", TIMEOUT, |cluster| {
        let status = cluster.admin(last, "/v1/status").ok()?;
        status["peers"].as_array()?.iter().any(|peer| peer["reachable"] == false).then_some(())
    })?;
    let gather = |service: &str| {
        let _ = fs::remove_dir_all(&to);
        let began = Instant::now();
        let report = cluster
            .try_at(last, &["gather", &format!("{service}@latest"), "--to", &to.display().to_string()])?;
        let seconds = began.elapsed().as_secs_f64();
        anyhow::ensure!(fs::read(to.join("file"))? == bytes, "the gathered file differs");
        anyhow::ensure!(
            report["bytes_fetched"].as_u64() >= Some(bytes.len() as u64),
            "some data was already local: {report}"
        );
        fs::remove_dir_all(&to)?;
        Ok(format!("{seconds:.3}"))
    };
    let unlimited = gather(SERVICES[0])?;
    cluster.limit_uploads(options.megabits);
    let limited = gather(SERVICES[1])?;
    let mean = format!("{:.4}", shares.iter().sum::<f64>() / shares.len() as f64);
    let most = format!("{:.4}", shares.into_iter().fold(0.0, f64::max));
    let mut table = Table::new(&COLUMNS);
    table.row(&[&"daemons", &nodes, &round, &mean, &most, &unlimited, &limited, &""])?;
    Ok(table)
}

/// The same figures from `snapctl plan`, which gives no gather time if nodes hold complete copies.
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
        let y = Axis::over(
            label,
            series.iter().flat_map(|one| &one.ranges).map(|(_, ranges)| ranges.high),
            false,
        );
        let note = format!("8 neighbours, one loss; {}", table.runs());
        Chart { title: title.to_owned(), x, y, series, note, ..Chart::default() }
            .save(&options.common.plot(file))
    };
    let stored = vec![line("simulated", "", "stored"), line("daemons", "", "stored")];
    save("scale-storage", "Storage per node", "share of all data that a node stores", stored)?;
    let limited = format!(", {} Mbit/s", options.megabits);
    let gathered = vec![
        line("simulated", &limited, "limited_s"),
        line("daemons", &limited, "limited_s"),
        line("simulated", &format!("{limited}, {} ms", options.round_trip_ms), "far_s"),
        line("daemons", ", no limit", "unlimited_s"),
    ];
    let title = "Gather time on an empty node";
    save("scale-gather", title, &format!("s to gather {} MiB", options.mib), gathered)
}
