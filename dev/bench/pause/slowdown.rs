//! Measures how much periodic snapshots slow a guest down, and why.
//!
//! The modes alternate in short windows, so that other load on the host affects them equally. Each window is compared
//! with the window without snapshots in the same turn, and the medians are reported.

use std::fs;
use std::time::{Duration, Instant};

use sustain_vmdriver::{MachineSpec, Vm};

use crate::client::spins;
use crate::{Bench, Outcome, median};

/// The kind of snapshots during a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// No snapshots.
    Without,
    /// Snapshots that are discarded: only scans, copies and pauses.
    NotStored,
    /// Snapshots as a node takes them.
    Stored,
}

const MODES: [Mode; 3] = [Mode::Without, Mode::NotStored, Mode::Stored];

/// Index of the mode that the result refers to.
const AS_A_NODE: usize = 2;

/// Length of a window, in intervals.
const WINDOW_INTERVALS: u32 = 5;

/// The measurements of one window.
#[derive(Debug, Clone, Copy)]
struct Window {
    /// Guest work per second of wall time.
    rate: f64,
    /// Guest work per second of vCPU thread time.
    rate_running: f64,
    /// Fraction of the time that the thread ran.
    running: f64,
    /// Fraction of the time that it waited for a core.
    waiting: f64,
}

/// Nanoseconds of running and of waiting for a core, for the busiest thread of a process: the vCPU.
fn vcpu_ns(pid: u32) -> Outcome<(f64, f64)> {
    let mut busiest = (0.0, 0.0);
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let text = fs::read_to_string(task?.path().join("schedstat"))?;
        let mut numbers = text.split_whitespace().map(str::parse::<f64>);
        let (ran, waited) =
            (numbers.next().ok_or("invalid schedstat")??, numbers.next().ok_or("invalid schedstat")??);
        if ran > busiest.0 {
            busiest = (ran, waited);
        }
    }
    Ok(busiest)
}

impl Bench {
    fn window(&mut self, vm: &mut dyn Vm, spec: &MachineSpec, mode: Mode) -> Outcome<Window> {
        let address = vm.forwards().first().ok_or("the VM forwards no port")?.host;
        let interval = Duration::from_millis(self.options.interval_ms);
        let (before, since) = spins(address)?;
        let (ran, waited) = vcpu_ns(vm.pid())?;
        for _ in 0..WINDOW_INTERVALS {
            let started = Instant::now();
            match mode {
                Mode::Without => {}
                Mode::NotStored => self.snapshot_and_discard(vm)?,
                Mode::Stored => self.snapshot(vm, spec).map(drop)?,
            }
            std::thread::sleep(interval.saturating_sub(started.elapsed()));
        }
        let (after, until) = spins(address)?;
        let (ran_to, waited_to) = vcpu_ns(vm.pid())?;
        let (seconds, running) = ((until - since).as_secs_f64(), (ran_to - ran) / 1e9);
        Ok(Window {
            rate: (after - before) as f64 / seconds,
            rate_running: (after - before) as f64 / running,
            running: running / seconds,
            waiting: (waited_to - waited) / 1e9 / seconds,
        })
    }

    /// Returns the slowdown in percent, and prints a table of all modes.
    pub(crate) fn slowdown_percent(&mut self, vm: &mut dyn Vm, spec: &MachineSpec) -> Outcome<f64> {
        let address = vm.forwards().first().ok_or("the VM forwards no port")?.host;
        // The first request starts the guest's compute thread.
        spins(address)?;
        let mut turns = Vec::new();
        for _ in 0..self.options.slowdown_turns {
            let windows = MODES.map(|mode| {
                // Exclude earlier writes from the window.
                self.snapshot(vm, spec)?;
                self.window(vm, spec, mode)
            });
            turns.push(windows.into_iter().collect::<Outcome<Vec<_>>>()?);
        }
        let part = |mode: usize, of: fn(&Window, &Window) -> f64| {
            median(turns.iter().map(|windows| of(&windows[mode], &windows[0])).collect())
        };
        println!("{:>16} {:>9} {:>9} {:>9} {:>9}", "", "slower %", "run %", "wait %", "less/run %");
        for (number, mode) in MODES.iter().enumerate() {
            println!(
                "{:>16} {:>9.1} {:>9.1} {:>9.1} {:>9.1}",
                format!("{mode:?}"),
                part(number, |window, without| (1.0 - window.rate / without.rate) * 100.0),
                part(number, |window, _| window.running * 100.0),
                part(number, |window, _| window.waiting * 100.0),
                part(number, |window, without| (1.0 - window.rate_running / without.rate_running) * 100.0),
            );
        }
        Ok(part(AS_A_NODE, |window, without| (1.0 - window.rate / without.rate) * 100.0))
    }
}
