//! Measures whether costs follow the change and not the size, with real daemons. `make bench-scale` runs it.
//!
//! Each section prints its figures as the median and the worst case, and compares them with their targets. A section
//! that fails is reported, and the others still run. The last line of output is a JSON object with all figures.

#![allow(clippy::print_stdout, reason = "a program whose output is its purpose")]

mod database;
mod failover;
mod idle;
mod load;
mod observe;
mod options;
mod services;
mod sizes;

use std::error::Error;
use std::fs;
use std::process::ExitCode;

use sustain_testkit::report::Report;

use database::Database;
use options::{Options, Section};

pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<ExitCode> {
    let options = Options::parse(std::env::args().skip(1))?;
    fs::create_dir_all(&options.scratch)?;
    let mut report = Report::new(options.quick)?;
    // The database guest takes a minute to boot, so consecutive sections share it.
    let mut database = None;
    for section in Section::ALL.into_iter().filter(|section| options.sections.contains(section)) {
        if !matches!(section, Section::SlowLink | Section::Throughput) {
            database = None;
        }
        let mut booted = || database.take().map_or_else(|| Database::boot(&options, &[]), Ok);
        let mut kept = None;
        report.section(section.name(), |report| match section {
            Section::Sizes => sizes::measure(&options, report),
            Section::Idle => idle::measure(&options, kept.insert(booted()?), report),
            Section::SlowLink => load::slow_link(&options, &booted()?, report),
            Section::Load => load::short_interval(
                &options,
                kept.insert(Database::boot(&options, &load::SHORT_INTERVAL)?),
                report,
            ),
            Section::Throughput => load::throughput(&options, &booted()?, report),
            Section::Protection => failover::protection(&options, report),
            Section::Failover => failover::warm(&options, report),
            Section::Services => services::measure(&options, report),
        });
        database = kept;
    }
    drop(database);
    Ok(report.finish())
}
