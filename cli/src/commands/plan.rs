//! `snapctl plan`: estimates the storage, traffic and durability of a cluster.

use clap::Args;
use serde::Serialize;
use sustain_gossip::{Answer, Lines, Question, Study};
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::output::Output;
use crate::sizes::{duration, size};
use crate::text;

/// Maximum cluster size. Larger simulations take minutes.
const NODES_MAX: u64 = 1_000;
const DEGREE_MAX: u64 = 64;
/// Minimum link rate in bytes per second, equal to the lowest upload limit that a node accepts.
const RATE_MIN: u64 = 256 << 10;
/// Maximum round-trip time. Connections cannot be established over slower links.
const ROUND_TRIP_MS_MAX: u32 = 1_000;

/// Estimate the storage, traffic and durability of a cluster
///
/// Runs a seeded simulation in which nodes leave and join one at a time, and disasters destroy a fraction of all
/// nodes at once. Each node must be able to rebuild all data from its neighbours after losing any --tolerate of them.
/// The output compares erasure-coded fragments with plain copies. Clusters of at most --degree + 1 nodes keep a full
/// copy on every node.
///
/// With --data and --upload, also estimates how long an empty node takes to gather all data from fragments.
///
/// Example: snapctl plan --nodes 100 --degree 8 --tolerate 1 --data 20GiB --upload 4MiB
#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=NODES_MAX))]
    nodes: u64,

    /// Number of neighbours per node
    #[arg(long, value_name = "D", default_value_t = 8, value_parser = clap::value_parser!(u64).range(2..=DEGREE_MAX))]
    degree: u64,

    /// Number of node losses that each neighbourhood must survive
    #[arg(long, value_name = "F", default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..DEGREE_MAX))]
    tolerate: u64,

    /// Total data size, to show fractions as sizes too
    #[arg(long, value_name = "SIZE", value_parser = size)]
    data: Option<u64>,

    /// Upload rate per node in bytes per second, to estimate the gather time
    #[arg(long, value_name = "SIZE", value_parser = rate, requires = "data")]
    upload: Option<u64>,

    /// Download rate of the gathering node in bytes per second [default: unlimited]
    #[arg(long, value_name = "SIZE", value_parser = rate, requires = "upload")]
    download: Option<u64>,

    /// Average round-trip time between nodes, in milliseconds or with a unit
    #[arg(long, value_name = "TIME", default_value_t = 40, requires = "upload", value_parser = round_trip)]
    round_trip: u32,

    /// Number of times that a node leaves and another joins
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    changes: u64,

    /// Random seed; the same seed gives the same result
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    seed: u64,
}

/// The command's result.
#[derive(Serialize)]
struct Plan {
    nodes: u64,
    degree: u64,
    tolerate: u64,
    #[serde(flatten)]
    study: Study,
    /// `None` unless it was requested and the cluster uses fragments.
    gather_ms: Option<u64>,
}

fn rate(text: &str) -> Result<u64, String> {
    match size(text)? {
        rate if rate < RATE_MIN => Err(format!("it must be {} or more", text::bytes(RATE_MIN))),
        rate => Ok(rate),
    }
}

fn round_trip(text: &str) -> Result<u32, String> {
    let millis = u32::try_from(duration(text, "ms")?.as_millis()).ok();
    millis
        .filter(|millis| *millis <= ROUND_TRIP_MS_MAX)
        .ok_or(format!("it must be {ROUND_TRIP_MS_MAX} ms or less"))
}

pub(crate) fn run(args: &PlanArgs, output: &Output) -> Result<u8, Failure> {
    if args.tolerate >= args.nodes {
        return Err(Failure::new(
            exit::USAGE,
            "--tolerate must be less than --nodes: at least one node must remain",
        ));
    }
    let question = Question {
        nodes: args.nodes as usize,
        degree: args.degree as usize,
        tolerance: args.tolerate as usize,
        changes: args.changes as usize,
        catastrophes: 50,
        seed: args.seed,
    };
    let gather_ms = args.data.zip(args.upload).and_then(|(bytes, upload_bytes_per_second)| {
        let download_bytes_per_second = args.download.unwrap_or(u64::MAX);
        question.gather_ms(
            bytes,
            Lines { upload_bytes_per_second, download_bytes_per_second, round_trip_ms: args.round_trip },
        )
    });
    let plan = Plan {
        nodes: args.nodes,
        degree: args.degree,
        tolerate: args.tolerate,
        study: question.answer(),
        gather_ms,
    };
    output.result(&plan, |plan| describe(plan, args))?;
    Ok(exit::SUCCESS)
}

fn describe(plan: &Plan, args: &PlanArgs) -> String {
    let Study { needed, total, coded, copies } = &plan.study;
    let coded_name =
        if *needed == 1 { "copies on all".to_owned() } else { format!("any {needed} of {total}") };
    let share = |value: f64| match args.data {
        Some(data) => format!("{value:.3} ({})", text::bytes((data as f64 * value) as u64)),
        None => format!("{value:.3}"),
    };
    let percent = |value: f64| format!("{:.0} %", value * 100.0);
    let mut rows = vec![vec!["fraction of all data".to_owned(), coded_name, "plain copies".to_owned()]];
    let mut add = |what: &str, format_cell: &dyn Fn(&Answer) -> String| {
        rows.push(vec![what.to_owned(), format_cell(coded), format_cell(copies)]);
    };
    add("a node stores", &|answer| share(answer.stored));
    add("the fullest node stores", &|answer| share(answer.stored_most));
    add("downloaded when one leaves and one joins", &|answer| share(answer.moved));
    add("the same, 95th percentile", &|answer| share(answer.moved_p95));
    add("degraded neighbourhoods after a loss, until repair", &|answer| format!("{:.2}", answer.short));
    for (number, tenths) in (1..10).enumerate() {
        let what = format!("{tenths}0 % of nodes lost at once: runs without data loss");
        add(&what, &|answer| percent(answer.survived[number]));
    }
    for (number, tenths) in (1..10).enumerate().step_by(2) {
        let what = format!("{tenths}0 % lost: nodes that can recover from neighbours alone");
        add(&what, &|answer| percent(answer.survived_nearby[number]));
    }
    let mut text = text::table(&rows);
    if let Some(gather_ms) = plan.gather_ms {
        let seconds = gather_ms as f64 / 1e3;
        text.push_str(&format!(
            "an empty node gathers all data in {seconds:.1} s, counting network time only\n"
        ));
    } else if args.upload.is_some() {
        text.push_str("no gather time: it is simulated only for clusters that use fragments\n");
    }
    if coded.short_for_good > 0 {
        text.push_str(&format!(
            "{} neighbourhoods stay degraded: --degree {} is too small for --tolerate {}\n",
            coded.short_for_good, plan.degree, plan.tolerate
        ));
    }
    text
}
