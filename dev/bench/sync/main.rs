//! Measures synchronous mode on the database guest, beside no replication and PostgreSQL's own. `make bench-sync`
//! runs it, and `dev/bench/README.md` describes the method.
//!
//! A part that fails is reported, and the others still run. The last line of output is a JSON object with all figures.

mod database;
mod disk_mode;
mod idle;
mod memory_work;
mod native;
#[expect(dead_code, reason = "the benchmark of scale uses more of it")]
#[path = "../scale/observe.rs"]
mod observe;
mod options;
mod outage;
mod places;
mod service;
mod speed;
mod traffic;
mod transfer;

use std::error::Error;
use std::fs;
use std::process::{Command, ExitCode};

use serde_json::Value;
use sustain_testkit::process::output;
use sustain_testkit::report::{Report, Target};

use options::Options;
use places::Places;
use service::Service;

pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

type Measure = fn(&Options, &mut Service<'_>, &mut Report) -> Outcome<()>;

/// The parts that share one booted service, in the order in which they run.
const SERVICE_PARTS: [(&str, Measure); 18] = [
    ("latency", speed::latency),
    ("pgbench", speed::pgbench),
    ("hashes", memory_work::hash_tables),
    ("garbage", memory_work::garbage),
    ("wan", speed::wan),
    ("write", traffic::write),
    ("read", traffic::read),
    ("download", traffic::download),
    ("idle", idle::database),
    ("async-write", traffic::async_write),
    ("far", traffic::far),
    ("outage", outage::small),
    ("disk", disk_mode::speed),
    ("disk-wan", disk_mode::wan),
    ("disk-outage", outage::in_disk_mode),
    ("transfer", transfer::measure),
    ("docker", idle::docker),
    ("large", outage::large),
];

/// They are null if their part does not run.
const HEADLINES: [&str; 10] = [
    "added_ms_median",
    "added_ms_p99",
    "wan_added_ms",
    "bytes_per_write",
    "pgbench_ratio",
    "move_ms",
    "write_amplification",
    "read_amplification",
    "uplink_copies",
    "idle_gb_day",
];

fn main() -> Outcome<ExitCode> {
    let parts = [SERVICE_PARTS.map(|part| part.0).as_slice(), &["postgres", "pause"]].concat();
    let options = Options::parse(std::env::args().skip(1), &parts)?;
    fs::create_dir_all(&options.scratch)?;
    let (places, mut report) = (Places::new()?, Report::new(options.quick)?);
    HEADLINES.iter().for_each(|name| report.headline(name, f64::NAN));
    let mut kept = None;
    for (name, measure) in SERVICE_PARTS.into_iter().filter(|part| options.has(part.0)) {
        report.section(name, |report| {
            let mut service = kept.take().map_or_else(|| Service::boot(&options, &places, report), Ok)?;
            measure(&options, &mut service, report).inspect_err(|_| service.save_logs(&options, name))?;
            kept = Some(service);
            Ok(())
        });
    }
    drop(kept);
    if options.has("postgres") {
        report.section("postgres", |report| native::measure(&options, &places, report));
    }
    if options.has("pause") {
        report.section("pause", |report| pause(&options, report));
    }
    Ok(report.finish())
}

/// Runs the headline case of `make bench-pause`.
fn pause(options: &Options, report: &mut Report) -> Outcome<()> {
    let mut bench = Command::new(std::env::current_exe()?.with_file_name("bench-pause"));
    bench.args(["--sizes", "512", "--loads", "5000", "--rival-rounds", "0", "--slowdown-turns", "1"]);
    bench.args(["--snapshots", options.pick("20", "3"), "--scratch"]).arg(&options.scratch);
    let figures: Value = serde_json::from_str(output(&mut bench)?.lines().last().unwrap_or_default())?;
    let figure = |name: &str| figures[name].as_f64().unwrap_or(f64::NAN);
    report.judge("pause_ms_median", figure("pause_ms_median"), Target::AtMost(3.0));
    report.figure("pause_ms_p99", figure("pause_ms_p99"));
    Ok(())
}
