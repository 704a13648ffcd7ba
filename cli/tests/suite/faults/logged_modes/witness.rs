//! The scenario `witness`: two PCs on one LAN, and a witness behind a slow link.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::nemesis::{Fault, Place, SLOW_FAILOVER, UNNOTICED, kill_when_safe};
use super::trial::{Inject, Trial};
use crate::faults::settings::Settings;
use crate::faults::sites::{HOME_AND_WITNESS, setup};
use crate::faults::testbed::{Testbed, ensure, name};
use crate::faults::workload::Postgres;

/// The rate between the PCs and the witness, in each direction.
const MEGABITS: u32 = 20;

/// How long the traffic to the witness is measured.
const HEALTHY_SECONDS: u64 = 10;

/// The witness keeps 16 MiB of log, so a PC that misses this much is stale.
const MISSED_MIB: u64 = 24;

/// How much of a bulk write the standby receives before it is killed.
const RECEIVED_MIB: u64 = 16;

pub(super) const fn fault(name: &'static str, gap_max: Duration, inject: Inject) -> Fault {
    Fault { name, place: Place::Witness, gap_max, inject }
}

pub(super) const BORROWED: [&str; 9] = [
    "kill:primary",
    "kill:standby",
    "freeze:standby",
    "isolate:primary",
    "failed-disk:primary",
    "failed-disk:standby",
    "hung-disk:primary",
    "hung-disk:standby",
    "power-loss",
];

pub(super) const FAULTS: [Fault; 4] = [
    fault("healthy", UNNOTICED, |trial, [.., witness]| {
        measure_traffic(trial, witness);
        Ok(())
    }),
    fault("kill:witness", UNNOTICED, |trial, [primary, standby, witness]| {
        kill_when_safe(trial, witness)?;
        trial.observe(5);
        trial.expect_service(&[primary, standby])
    }),
    fault("bulk-kill:standby", UNNOTICED, kill_during_bulk_write),
    fault("stale-pc", SLOW_FAILOVER, stale_pc),
];

pub(super) fn testbed(settings: &Settings, logs: &Path) -> Result<Testbed, String> {
    let mut bed = setup::testbed(&HOME_AND_WITNESS, &Postgres::Forwarded, settings, logs);
    bed.note("scenario witness");
    bed.witness = Some(2);
    (0..2).for_each(|site| bed.sites().limit_upload(site, MEGABITS));
    setup::form_cluster(&mut bed, &HOME_AND_WITNESS, settings)?;
    Ok(bed)
}

/// The bytes that have reached a node, including all headers.
fn received_bytes(bed: &Testbed, node: u8) -> u64 {
    bed.network().run(node, &["cat", "/sys/class/net/eth0/statistics/rx_bytes"]).trim().parse().unwrap()
}

fn measure_traffic(trial: &mut Trial, witness: u8) {
    let before = received_bytes(&trial.bed, witness);
    trial.observe(HEALTHY_SECONDS);
    let rate = (received_bytes(&trial.bed, witness) - before) / HEALTHY_SECONDS;
    trial.bed.note(&format!("  the witness receives {rate} bytes a second"));
    trial.meter.as_mut().unwrap().footprint.healthy_bytes_per_second = Some(rate);
}

fn write_random(bed: &Testbed, primary: u8, mib: u64) -> Result<(), String> {
    let script =
        format!("dd if=/dev/urandom of=/var/tmp/bulk bs=1M count={mib} conv=fsync; rm /var/tmp/bulk");
    bed.shell(primary, &script)?;
    bed.note(&format!("  the guest has written {mib} MiB"));
    Ok(())
}

/// Kills the standby while the log grows faster than the link to the witness could carry it.
fn kill_during_bulk_write(trial: &mut Trial, [primary, standby, _]: [u8; 3]) -> Result<(), String> {
    let bed = &trial.bed;
    let enough = received_bytes(bed, standby) + (RECEIVED_MIB << 20);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_random(bed, primary, 4 * RECEIVED_MIB));
        bed.wait("the standby to receive the data", || {
            ensure(received_bytes(bed, standby) >= enough, String::new)
        })?;
        trial.set_away(&[standby]);
        bed.cluster.signal(standby.into(), Signal::KILL);
        bed.note(&format!("  killed {}", name(standby)));
        let was_writing = !writer.is_finished();
        writer.join().unwrap()?;
        ensure(was_writing, || "the write ended before the kill".into())
    })?;
    trial.expect_service(&[primary])
}

/// Leaves a stale PC and the witness. They are a majority, but only the killed primary has the newest writes.
pub(super) fn stale_pc(trial: &mut Trial, [primary, stale, _]: [u8; 3]) -> Result<(), String> {
    trial.kill(&[stale]);
    write_random(&trial.bed, primary, MISSED_MIB)?;
    trial.expect_service(&[primary])?;
    trial.kill(&[primary]);
    trial.bed.start_node(stale);
    trial.bed.wait("the stale PC to start", || trial.status(stale))?;
    let reason = format!("{} has newer data", name(primary));
    trial.expect_silence_because(&[stale], |status| status["problem"].to_string().contains(&reason))?;
    // The recovery now starts the primary, and the gaps of all clients count from then.
    trial.gaps().begin_fault();
    trial.gaps().restart(Instant::now());
    Ok(())
}
