//! The cost and resilience of placement, with fragments and with plain copies: storage per node, bytes moved when one
//! node leaves and another joins, and survival of mass failures. Each is shown as a function of the cluster's size,
//! degree and tolerance.
//!
//! Writes and plots `placement.csv` and `survival.csv`.

use std::path::{Path, PathBuf};

use clap::Parser;
use sustain_experiments::{Axis, Chart, Series, Table};
use sustain_gossip::{Answer, Question, Study};

/// Simulates the placement rules and plots their cost and resilience.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    /// The directory for tables and plots.
    #[arg(long, default_value = "docs/simulation")]
    out: PathBuf,
    /// The random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// A smoke test with at most 50 nodes and few changes. Its results are meaningless.
    #[arg(long)]
    quick: bool,
}

/// The cluster sizes on the x axis.
const NODES: [usize; 12] = [10, 12, 15, 20, 30, 50, 70, 100, 200, 300, 500, 1_000];
/// The cluster sizes for which survival is plotted.
const SURVIVAL_NODES: [usize; 3] = [12, 30, 100];
/// The size at which degrees and tolerances are compared.
const MIDDLE: usize = 100;
const DEGREES: [usize; 7] = [4, 6, 8, 10, 12, 16, 24];
const TOLERANCES: [usize; 4] = [1, 2, 3, 4];
const DEGREE: usize = 8;

/// The parameters and results of one simulation.
struct Case {
    question: Question,
    study: Study,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    std::fs::create_dir_all(&options.out)?;
    let cases = simulate(&options);
    save(&cases, &options.out)?;
    draw_costs(&cases, &options.out)?;
    draw_survival(&cases, &options.out)?;
    draw_survival_against(&cases, &options.out)
}

/// Simulates every combination that a plot needs.
fn simulate(options: &Options) -> Vec<Case> {
    let of_sizes = NODES.iter().flat_map(|nodes| [(*nodes, DEGREE, 1), (*nodes, 2 * DEGREE, 2)]);
    let of_degrees = DEGREES.iter().map(|degree| (MIDDLE, *degree, 1));
    let of_tolerances = TOLERANCES.iter().flat_map(|f| [(MIDDLE, DEGREE, *f), (MIDDLE, 2 * DEGREE, *f)]);
    let struck = SURVIVAL_NODES.iter().map(|nodes| (*nodes, DEGREE, 1));
    let mut all: Vec<_> = of_sizes.chain(of_degrees).chain(of_tolerances).chain(struck).collect();
    all.sort_unstable();
    all.dedup();
    all.retain(|(nodes, ..)| !options.quick || *nodes <= 50);
    let count = all.len();
    let ask = |(number, (nodes, degree, tolerance)): (usize, (usize, usize, usize))| {
        eprintln!("{} of {count}: {nodes} nodes, degree {degree}, {tolerance} losses", number + 1);
        let changes = if options.quick { 5 } else { (20_000 / nodes).clamp(30, 200) };
        let catastrophes = if options.quick { 20 } else { (50_000 / nodes).clamp(50, 1_000) };
        let question = Question { nodes, degree, tolerance, changes, catastrophes, seed: options.seed };
        Case { question, study: question.answer() }
    };
    all.into_iter().enumerate().map(ask).collect()
}

fn save(cases: &[Case], out: &Path) -> anyhow::Result<()> {
    let mut costs = Table::new(&[
        "nodes",
        "degree",
        "losses",
        "rule",
        "needed",
        "total",
        "stored",
        "stored_most",
        "moved",
        "moved_p95",
        "short",
        "changes",
        "seed",
    ]);
    let mut survival = Table::new(&[
        "nodes",
        "degree",
        "losses",
        "rule",
        "lost_percent",
        "everywhere",
        "nearby",
        "catastrophes",
        "seed",
    ]);
    for Case { question, study } in cases {
        let Question { nodes, degree, tolerance, changes, catastrophes, seed } = question;
        for (rule, answer) in [("fragments", &study.coded), ("copies", &study.copies)] {
            let Answer { stored, stored_most, moved, moved_p95, short, .. } = answer;
            let (needed, total) = if rule == "copies" { (1, 1) } else { (study.needed, study.total) };
            costs.row(&[
                nodes,
                degree,
                tolerance,
                &rule,
                &needed,
                &total,
                stored,
                stored_most,
                moved,
                moved_p95,
                short,
                changes,
                seed,
            ])?;
            for (tenths, (everywhere, nearby)) in
                answer.survived.iter().zip(&answer.survived_nearby).enumerate()
            {
                let lost = (tenths + 1) * 10;
                survival.row(&[
                    nodes,
                    degree,
                    tolerance,
                    &rule,
                    &lost,
                    everywhere,
                    nearby,
                    catastrophes,
                    seed,
                ])?;
            }
        }
    }
    costs.save(&out.join("placement.csv"))?;
    survival.save(&out.join("survival.csv"))
}

/// A series of the cases that pass the filter.
fn line(
    name: &str,
    cases: &[Case],
    is_of: impl Fn(&Question) -> bool,
    at: impl Fn(&Case) -> (f64, f64),
) -> Series {
    let points = cases.iter().filter(|case| is_of(&case.question)).map(at).collect();
    Series { name: name.to_owned(), points, ..Series::default() }
}

/// A plotted quantity: its file, its labels, and how to read it from an answer.
struct Measure {
    file: &'static str,
    title: &'static str,
    label: &'static str,
    of: fn(&Answer) -> f64,
}

const MEASURES: [Measure; 2] = [
    Measure {
        file: "stored",
        title: "Storage per node",
        label: "share of all data",
        of: |answer| answer.stored,
    },
    Measure {
        file: "moved",
        title: "Downloaded when one node leaves and one joins",
        label: "share of all data, by all nodes together",
        of: |answer| answer.moved,
    },
];

fn draw_costs(cases: &[Case], out: &Path) -> anyhow::Result<()> {
    for Measure { file, title, label, of } in MEASURES {
        let highest = cases.iter().flat_map(|case| [of(&case.study.coded), of(&case.study.copies)]);
        let top = (highest.fold(0.0, f64::max) * 1.05 * 10.0).ceil() / 10.0;
        let y = Axis { label: label.to_owned(), from: 0.0, to: top, is_logarithmic: false };
        let nodes = |case: &Case| case.question.nodes as f64;
        let largest = cases.iter().map(nodes).fold(20.0, f64::max);
        let like = |degree: usize, f: usize| {
            move |question: &Question| question.degree == degree && question.tolerance == f
        };
        let mut series = Vec::new();
        for (degree, f) in [(DEGREE, 1), (2 * DEGREE, 2)] {
            let coded = |case: &Case| (nodes(case), of(&case.study.coded));
            let copies = |case: &Case| (nodes(case), of(&case.study.copies));
            series.push(line(&format!("fragments, d = {degree}, f = {f}"), cases, like(degree, f), coded));
            series.push(line(&format!("copies, d = {degree}, f = {f}"), cases, like(degree, f), copies));
        }
        let x = Axis { label: "nodes".to_owned(), from: 10.0, to: largest, is_logarithmic: true };
        Chart { title: title.to_owned(), x, y: y.clone(), series, ..Chart::default() }
            .save(&out.join(format!("{file}-nodes.svg")))?;
        let degree = |case: &Case| case.question.degree as f64;
        let is_of = |question: &Question| question.nodes == MIDDLE && question.tolerance == 1;
        let series = vec![
            line("fragments, f = 1", cases, is_of, |case| (degree(case), of(&case.study.coded))),
            line("copies, f = 1", cases, is_of, |case| (degree(case), of(&case.study.copies))),
        ];
        let x = Axis {
            label: format!("neighbours of each of {MIDDLE} nodes"),
            from: 4.0,
            to: 24.0,
            is_logarithmic: false,
        };
        Chart { title: title.to_owned(), x, y: y.clone(), series, ..Chart::default() }
            .save(&out.join(format!("{file}-degree.svg")))?;
        let losses = |case: &Case| case.question.tolerance as f64;
        let mut series = Vec::new();
        for degree in [DEGREE, 2 * DEGREE] {
            let is_of = |question: &Question| question.nodes == MIDDLE && question.degree == degree;
            series.push(line(&format!("fragments, d = {degree}"), cases, is_of, |case| {
                (losses(case), of(&case.study.coded))
            }));
            series.push(line(&format!("copies, d = {degree}"), cases, is_of, |case| {
                (losses(case), of(&case.study.copies))
            }));
        }
        let x = Axis {
            label: format!("losses that each neighbourhood of {MIDDLE} nodes survives"),
            from: 1.0,
            to: 4.0,
            is_logarithmic: false,
        };
        Chart { title: title.to_owned(), x, y, series, ..Chart::default() }
            .save(&out.join(format!("{file}-losses.svg")))?;
    }
    Ok(())
}

fn draw_survival(cases: &[Case], out: &Path) -> anyhow::Result<()> {
    let is_of = |nodes: usize| {
        move |case: &&Case| {
            let Question { nodes: of, degree, tolerance, .. } = case.question;
            (of, degree, tolerance) == (nodes, DEGREE, 1)
        }
    };
    let x = Axis { label: "nodes lost at once, %".to_owned(), from: 0.0, to: 100.0, is_logarithmic: false };
    for nodes in SURVIVAL_NODES {
        let Some(Case { study, .. }) = cases.iter().find(is_of(nodes)) else { continue };
        let curve = |name: &str, shares: &[f64]| {
            let after =
                shares.iter().enumerate().map(|(tenths, share)| ((tenths + 1) as f64 * 10.0, share * 100.0));
            let points = std::iter::once((0.0, 100.0)).chain(after).collect();
            Series { name: name.to_owned(), points, ..Series::default() }
        };
        let series = vec![
            curve("fragments: all survivors", &study.coded.survived),
            curve("fragments: one and its neighbours", &study.coded.survived_nearby),
            curve("copies: all survivors", &study.copies.survived),
            curve("copies: one and its neighbours", &study.copies.survived_nearby),
        ];
        let y = Axis {
            label: "everything can be rebuilt, % of trials".to_owned(),
            from: 0.0,
            to: 105.0,
            is_logarithmic: false,
        };
        let title = format!("Mass failures in a cluster of {nodes} (d = {DEGREE}, f = 1)");
        Chart { title, x: x.clone(), y, series, ..Chart::default() }
            .save(&out.join(format!("survival-{nodes}.svg")))?;
    }
    Ok(())
}

/// The tenths of the nodes that fail when degrees and tolerances are compared: the fractions at which recovery
/// becomes hard for one neighbourhood, and for all survivors together.
const NEARBY_TENTHS: usize = 5;
const ALL_TENTHS: usize = 9;

/// Plots survival of a mass failure against degree and against tolerance.
fn draw_survival_against(cases: &[Case], out: &Path) -> anyhow::Result<()> {
    let y = Axis {
        label: "everything can be rebuilt, % of trials".to_owned(),
        from: 0.0,
        to: 105.0,
        is_logarithmic: false,
    };
    let series = |is_of: &dyn Fn(&Question) -> bool, at: &dyn Fn(&Case) -> f64| {
        let mut all = Vec::new();
        for (rule, of) in [("fragments", coded as fn(&Study) -> &Answer), ("copies", copies)] {
            let name = format!("{rule}, {} left: together", MIDDLE - MIDDLE * ALL_TENTHS / 10);
            let everywhere = |case: &Case| (at(case), of(&case.study).survived[ALL_TENTHS - 1] * 100.0);
            all.push(line(&name, cases, is_of, everywhere));
            let name =
                format!("{rule}, {} left: one and its neighbours", MIDDLE - MIDDLE * NEARBY_TENTHS / 10);
            let nearby = |case: &Case| (at(case), of(&case.study).survived_nearby[NEARBY_TENTHS - 1] * 100.0);
            all.push(line(&name, cases, is_of, nearby));
        }
        all
    };
    let title = |of: &str| format!("Mass failures in a cluster of {MIDDLE} ({of})");
    let is_of = |question: &Question| question.nodes == MIDDLE && question.tolerance == 1;
    let x = Axis { label: "neighbours of each node".to_owned(), from: 4.0, to: 24.0, is_logarithmic: false };
    let of_degree = series(&is_of, &|case| case.question.degree as f64);
    Chart { title: title("f = 1"), x, y: y.clone(), series: of_degree, ..Chart::default() }
        .save(&out.join("survival-degree.svg"))?;
    let is_of = |question: &Question| question.nodes == MIDDLE && question.degree == DEGREE;
    let label = "losses that each neighbourhood survives".to_owned();
    let x = Axis { label, from: 1.0, to: 4.0, is_logarithmic: false };
    let of_losses = series(&is_of, &|case| case.question.tolerance as f64);
    Chart { title: title(&format!("d = {DEGREE}")), x, y, series: of_losses, ..Chart::default() }
        .save(&out.join("survival-losses.svg"))
}

fn coded(study: &Study) -> &Answer {
    &study.coded
}

fn copies(study: &Study) -> &Answer {
    &study.copies
}
