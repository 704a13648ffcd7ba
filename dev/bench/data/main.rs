//! Generates the input of the store benchmarks: consistent states of the mail guest under load, taken at intervals.
//! `make bench-data` runs it.
//!
//! Each state is a directory with one sparse file per region: `ram`, `device` and `disk0`. Next to each,
//! `NAME.changed` lists the byte ranges written since the previous state, one offset and length per line.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

mod load;
mod state;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use load::{CPUS, Load, disk_server, port, spec, wait_for_banner};
use state::Recorder;
use sustain_vmdriver::disk::DiskOptions;
use sustain_vmdriver::{QemuDriver, SnapshotScope, Vm, VmDriver};

pub(crate) type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str =
    "usage: bench-data --guest DIR --to DIR [--states N] [--interval S] [--memory MIB] [--rate N]";

/// Time from the first mail to the first state, for the load to stabilize.
const WARM_UP: Duration = Duration::from_secs(30);

struct Options {
    guest: PathBuf,
    to: PathBuf,
    states: u32,
    interval: Duration,
    memory_mib: u64,
    /// Mails per minute.
    rate: u32,
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Outcome<Self> {
        let mut options = Self {
            guest: PathBuf::new(),
            to: PathBuf::new(),
            // The paper's interval and highest load.
            states: 6,
            interval: Duration::from_secs(30),
            memory_mib: 256,
            rate: 800,
        };
        while let Some(name) = arguments.next() {
            let value = arguments.next().ok_or(USAGE)?;
            match name.as_str() {
                "--guest" => options.guest = value.into(),
                "--to" => options.to = value.into(),
                "--states" => options.states = value.parse()?,
                "--interval" => options.interval = Duration::from_secs(value.parse()?),
                "--memory" => options.memory_mib = value.parse()?,
                "--rate" => options.rate = value.parse()?,
                _ => return Err(USAGE.into()),
            }
        }
        let given = !options.guest.as_os_str().is_empty() && !options.to.as_os_str().is_empty();
        if given && options.states > 0 { Ok(options) } else { Err(USAGE.into()) }
    }
}

fn main() -> Outcome<()> {
    let options = Options::parse(std::env::args().skip(1))?;
    let partial = options.to.with_extension("part");
    let _ = std::fs::remove_dir_all(&partial);
    std::fs::create_dir_all(&partial)?;
    make(&options, &partial)?;
    let _ = std::fs::remove_dir_all(&options.to);
    Ok(std::fs::rename(&partial, &options.to)?)
}

fn make(options: &Options, to: &Path) -> Outcome<()> {
    let run = to.join("run");
    let spec = spec(&options.guest, options.memory_mib)?;
    let driver =
        QemuDriver::new().with_disks(DiskOptions { server: vec![disk_server()?.into()], syncs: false });
    let report = driver.check(&spec)?;
    eprintln!(
        "{} MiB, {CPUS} CPUs: {}, write tracking: {:?}",
        options.memory_mib, report.qemu_version, report.tracking
    );
    let mut vm = driver.start(&spec, &run)?;
    let smtp = port(&*vm, 25)?;
    wait_for_banner(smtp)?;
    let load = Load::start(smtp, options.rate, to)?;
    std::thread::sleep(WARM_UP);
    let outcome = record(options, vm.as_mut(), to);
    let log = std::fs::read_to_string(&load.log)?;
    drop(load);
    vm.stop()?;
    eprint!("postal's output, per minute:\n{log}");
    for leftover in ["users", "postal.out"] {
        std::fs::remove_file(to.join(leftover))?;
    }
    std::fs::remove_dir_all(&run)?;
    outcome
}

fn record(options: &Options, vm: &mut dyn Vm, to: &Path) -> Outcome<()> {
    let mut before = None;
    for number in 1..=options.states {
        let started = Instant::now();
        let dir = to.join(number.to_string());
        let mut recorder = Recorder::new(&dir, before.as_deref())?;
        let scope = if before.is_some() { SnapshotScope::Changes } else { SnapshotScope::Whole };
        vm.snapshot(scope, &mut recorder)?;
        recorder.finish()?;
        vm.committed();
        println!("{}", dir.display());
        before = Some(dir);
        if number < options.states {
            std::thread::sleep(options.interval.saturating_sub(started.elapsed()));
        }
    }
    Ok(())
}
