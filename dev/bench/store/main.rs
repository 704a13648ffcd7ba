//! Compares the store with alternative programs and with the machine's upper bounds, on the states from `make
//! bench-data` or on dense ones. `make bench-store` runs it.
//!
//! Each program stores the first five states in order, restores the newest, verifies everything, and prunes all but
//! the newest. The restored files are compared with the state outside the timed steps. The order of the programs
//! changes in each round, and times are medians over the rounds. The last line of output is a JSON object.

#![allow(clippy::print_stdout, reason = "a program whose output is its purpose")]

mod contest;
mod dense;
mod dirty;
mod encodings;
mod machine;
mod measure;
mod options;
mod peers;
mod programs;
mod report;
mod states;
mod whole_files;

use std::error::Error;
use std::fs;

use contest::Contest;
use machine::Machine;
use options::Options;
use states::States;

pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    let options = Options::parse(std::env::args().skip(1))?;
    // An interrupted run may have left files.
    let _ = fs::remove_dir_all(&options.scratch);
    fs::create_dir_all(&options.scratch)?;
    let outcome = run(&options);
    fs::remove_dir_all(&options.scratch)?;
    outcome
}

fn run(options: &Options) -> Outcome<()> {
    let load = fs::read_to_string("/proc/loadavg")?;
    println!("load average at the start: {}", load.trim_end());
    if options.only_dirty {
        dirty::measure(&options.scratch)?.print();
        return Ok(());
    }
    if let Some(image) = &options.dense {
        dense::write(image, &options.data)?;
    }
    let states = States::read(&options.data)?;
    states.print();
    if options.only_encodings {
        return encodings(options, &states);
    }
    let machine = Machine::measure(options)?;
    machine.print();
    let mut contest = Contest::new(options, &states)?;
    for round in 0..options.rounds {
        contest.round(round)?;
    }
    let dirty = (!options.only_speeds).then(|| dirty::measure(&options.scratch)).transpose()?;
    dirty.iter().for_each(dirty::Dirty::print);
    report::print(&contest.rows, &states, &machine);
    println!("load average at the end: {}", fs::read_to_string("/proc/loadavg")?.trim_end());
    println!("{}", report::json(&contest.rows, dirty.as_ref(), &states, &machine));
    Ok(())
}

/// Prints the size of the states under each encoding and each program.
fn encodings(options: &Options, states: &States) -> Outcome<()> {
    let mut contest = Contest::new(options, states)?;
    let mut stored = encodings::measure(states)?;
    stored.extend(whole_files::measure(states, &options.scratch)?);
    contest.round(0)?;
    stored.extend(contest.rows.iter().map(report::stored));
    report::print_encodings(&stored, states);
    Ok(())
}
