//! `snapctl plan`: what a cluster would store, move and survive.

use clap::Args;
use serde::Serialize;
use sustain_gossip::{Answer, Lines, Question, Study};
use sustain_node::operations::Failure;

use crate::output::Output;
use crate::sizes::size;
use crate::text;

/// Most nodes: a study of more takes minutes.
const NODES_MAX: u64 = 1_000;
const DEGREE_MAX: u64 = 64;
/// Bytes a second of the slowest line: the least that a node's upload may be limited to.
const RATE_MIN: u64 = 256 << 10;
/// Longest round trip. Connections don't come about over longer ones.
const ROUND_TRIP_MS_MAX: i64 = 1_000;

/// Tell what a cluster of some size would store, move and survive
///
/// Plays it through from a seed: nodes leave and join one by one, and catastrophes take a share of all nodes at once.
/// Each node is to be able to rebuild everything with its neighbours, also after the loss of any --tolerate of them.
/// Two ways are compared: fragments, of which some number rebuilds the data, and plain copies. Clusters that are not
/// larger than --degree + 1 hold copies of everything on every node.
///
/// With --data and --upload it also tells how long a node that has nothing takes to gather all data from fragments.
///
/// Example: snapctl plan --nodes 100 --degree 8 --tolerate 1 --data 20GiB --upload 4MiB
#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// Nodes of the cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=NODES_MAX))]
    nodes: u64,

    /// Neighbours of each node
    #[arg(long, value_name = "D", default_value_t = 8, value_parser = clap::value_parser!(u64).range(2..=DEGREE_MAX))]
    degree: u64,

    /// Losses that each neighbourhood is to survive
    #[arg(long, value_name = "F", default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..DEGREE_MAX))]
    tolerate: u64,

    /// Bytes of all that is kept, so that shares are told as sizes, too
    #[arg(long, value_name = "SIZE", value_parser = size)]
    data: Option<u64>,

    /// Bytes a second that each node can send, so that the time of gathering is told, too
    #[arg(long, value_name = "SIZE", value_parser = rate, requires = "data")]
    upload: Option<u64>,

    /// Bytes a second that the node which gathers can receive [default: all that it is sent]
    #[arg(long, value_name = "SIZE", value_parser = rate, requires = "upload")]
    download: Option<u64>,

    /// Milliseconds from one node to another and back, on average
    #[arg(long, value_name = "MS", default_value_t = 40, requires = "upload")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=ROUND_TRIP_MS_MAX))]
    round_trip: u32,

    /// Nodes that leave, and others that join
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    changes: u64,

    /// Where chance begins: the same seed gives the same answer
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    seed: u64,
}

/// What is printed.
#[derive(Serialize)]
struct Plan {
    nodes: u64,
    degree: u64,
    tolerate: u64,
    #[serde(flatten)]
    study: Study,
    /// None unless it was asked for, and there are fragments.
    gather_ms: Option<u64>,
}

fn rate(text: &str) -> Result<u64, String> {
    match size(text)? {
        rate if rate < RATE_MIN => Err(format!("it must be {} or more", text::bytes(RATE_MIN))),
        rate => Ok(rate),
    }
}

pub(crate) fn run(args: &PlanArgs, output: &Output) -> Result<u8, Failure> {
    if args.tolerate >= args.nodes {
        return Err(Failure::new(2, "--tolerate must be less than --nodes: somebody has to be left"));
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
    output.result(&plan, |plan| words(plan, args))?;
    Ok(0)
}

fn words(plan: &Plan, args: &PlanArgs) -> String {
    let Study { needed, total, coded, copies } = &plan.study;
    let coded_name =
        if *needed == 1 { "copies on all".to_owned() } else { format!("any {needed} of {total}") };
    let share = |value: f64| match args.data {
        Some(data) => format!("{value:.3} ({})", text::bytes((data as f64 * value) as u64)),
        None => format!("{value:.3}"),
    };
    let percent = |value: f64| format!("{:.0} %", value * 100.0);
    let mut rows = vec![vec!["of all data".to_owned(), coded_name, "plain copies".to_owned()]];
    let mut add = |what: &str, tell: &dyn Fn(&Answer) -> String| {
        rows.push(vec![what.to_owned(), tell(coded), tell(copies)]);
    };
    add("a node stores", &|answer| share(answer.stored));
    add("the fullest node stores", &|answer| share(answer.stored_most));
    add("downloaded when one leaves and one joins", &|answer| share(answer.moved));
    add("in 95 of 100 such changes less than", &|answer| share(answer.moved_p95));
    add("neighbourhoods short after a loss, until mended", &|answer| format!("{:.2}", answer.short));
    for (number, tenths) in (1..10).enumerate() {
        let what = format!("{tenths}0 % of all nodes lost at once: nothing is lost in");
        add(&what, &|answer| percent(answer.survived[number]));
    }
    for (number, tenths) in (1..10).enumerate().step_by(2) {
        let what = format!("{tenths}0 % lost: nodes that can go on with their neighbours alone");
        add(&what, &|answer| percent(answer.survived_nearby[number]));
    }
    let mut text = text::table(&rows);
    if let Some(gather_ms) = plan.gather_ms {
        let seconds = gather_ms as f64 / 1e3;
        text.push_str(&format!(
            "a node that has nothing gathers all data in {seconds:.1} s, if only the lines take time\n"
        ));
    } else if args.upload.is_some() {
        text.push_str(
            "no time of gathering: it is played through only where data are gathered from fragments\n",
        );
    }
    if coded.short_for_good > 0 {
        text.push_str(&format!(
            "{} neighbourhoods stay short: --degree {} is too small for --tolerate {}\n",
            coded.short_for_good, plan.degree, plan.tolerate
        ));
    }
    text
}
