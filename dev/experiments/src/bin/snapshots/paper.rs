//! Measures the paper's method under the same load.

use std::time::{Duration, Instant};

use anyhow::Context;
use sustain_experiments::{Load, Prototype, Relay, Taken, bound, empty, wait_for_banner};

use crate::{Case, Options, Run, Snapshot};

/// Messages per minute that saturate any server.
pub(crate) const SATURATING_LOAD: u32 = 24_000;
/// The time from the first message until the load is steady.
pub(crate) const WARM_UP: Duration = Duration::from_secs(10);

pub(crate) fn measure(options: &Options, case: &Case) -> anyhow::Result<Run> {
    let mut vm = Prototype::start(&options.common.guest(), &options.common.scratch)?;
    let (smtp, pop3) = (vm.port(25).context("no port")?, vm.port(110).context("no port")?);
    wait_for_banner(smtp)?;
    vm.save_base()?;
    let relay = Relay::start(smtp)?;
    let mut run = Run::default();
    if let Some(interval) = case.interval {
        let load = (case.load > 0)
            .then(|| Load::start(bound("postal"), relay.address, case.load, &options.common.scratch))
            .transpose()?;
        let (began, mut emptied) = (Instant::now(), Instant::now());
        while run.snapshots.len() < options.snapshots {
            // Count from the end of the previous snapshot. Otherwise the guest would never run at short intervals.
            let due = Instant::now() + interval;
            if emptied.elapsed().as_secs() >= options.empty_every {
                emptied = Instant::now();
                empty(pop3)?;
            }
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            run.snapshots.push(Snapshot::from(vm.take()?));
        }
        let accepted = relay.accepted.between(began, Instant::now());
        run.accepted_a_minute = accepted as f64 / began.elapsed().as_secs_f64() * 60.0;
        drop(load);
    }
    if case.measures_peak {
        let _load = Load::start(bound("postal"), relay.address, SATURATING_LOAD, &options.common.scratch)?;
        std::thread::sleep(WARM_UP);
        let began = Instant::now();
        for _ in 0..case.peak_intervals(options) {
            std::thread::sleep(case.interval.unwrap_or(Duration::from_secs(1)));
            if case.interval.is_some() {
                vm.take()?;
            }
        }
        let accepted = relay.accepted.between(began, Instant::now());
        run.most_a_minute = Some(accepted as f64 / began.elapsed().as_secs_f64() * 60.0);
    }
    Ok(run)
}

impl From<Taken> for Snapshot {
    fn from(taken: Taken) -> Self {
        let milliseconds = taken.pause.as_secs_f64() * 1e3;
        let kib = taken.difference_bytes.iter().sum::<u64>() >> 10;
        Self {
            pause_ms: milliseconds,
            taken_ms: milliseconds,
            durable_ms: None,
            changed_kib: Some(taken.changed_bytes.map(|bytes| bytes >> 10)),
            // The whole delta is computed, stored and sent each time.
            new_kib: kib,
            kept_kib: kib,
            is_after_rebase: false,
        }
    }
}
