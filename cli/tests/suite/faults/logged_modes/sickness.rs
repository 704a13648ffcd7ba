//! The faults of a node that is sick but not dead. Its own clients are excused, as those of a dead node are.

use std::time::Duration;

use super::nemesis::{FAILOVER, Fault, SLOW_FAILOVER, UNNOTICED, lan};
use super::trial::Trial;
use crate::faults::handicap::Handicap;
use crate::faults::testbed::name;

/// How long the clients run beside a sick node.
const SECONDS: u64 = 8;

pub(super) const FAULTS: [Fault; 13] = [
    lan("failed-disk:primary", FAILOVER, |trial, [primary, first, second]| {
        fail_disk(trial, primary);
        expect_takeover(trial, [primary, first, second])
    }),
    lan("failed-disk:standby", UNNOTICED, |trial, nodes| {
        fail_disk(trial, nodes[1]);
        expect_sick_standby(trial, nodes)
    }),
    lan("hung-disk:primary", FAILOVER, |trial, [primary, first, second]| {
        hang_disk(trial, primary);
        expect_takeover(trial, [primary, first, second])
    }),
    lan("hung-disk:standby", UNNOTICED, |trial, nodes| {
        hang_disk(trial, nodes[1]);
        expect_sick_standby(trial, nodes)
    }),
    lan("slow-disk:primary", FAILOVER, |trial, [primary, first, second]| {
        slow_disk(trial, primary);
        keep_serving(trial, [first, second])
    }),
    lan("slow-disk:standby", UNNOTICED, |trial, [primary, first, second]| {
        slow_disk(trial, first);
        trial.expect_report(&[primary, first, second], first)?;
        keep_serving(trial, [primary, second])
    }),
    lan("slow-survivor", SLOW_FAILOVER, |trial, [primary, first, second]| {
        slow_disk(trial, first);
        trial.observe(SECONDS);
        trial.kill(&[primary]);
        trial.expect_service(&[second])
    }),
    lan("slow-link:primary", UNNOTICED, |trial, [primary, first, second]| {
        trial.bed.network().limit_link(primary, 10);
        keep_serving(trial, [first, second])
    }),
    lan("slow-link:standby", UNNOTICED, |trial, [primary, first, second]| {
        trial.set_away(&[first]);
        trial.bed.network().limit_link(first, 1);
        keep_serving(trial, [primary, second])
    }),
    lan("short-cpu:primary", FAILOVER, |trial, [primary, first, second]| {
        trial.hinder(primary, "is short of CPU", Handicap::short_of_cpu);
        keep_serving(trial, [first, second])
    }),
    lan("short-cpu:standby", UNNOTICED, |trial, [primary, first, second]| {
        trial.hinder(first, "is short of CPU", Handicap::short_of_cpu);
        keep_serving(trial, [primary, second])
    }),
    lan("short-memory:primary", FAILOVER, |trial, [primary, first, second]| {
        trial.hinder(primary, "is short of memory", Handicap::short_of_memory);
        keep_serving(trial, [first, second])
    }),
    lan("short-memory:standby", UNNOTICED, |trial, [primary, first, second]| {
        trial.hinder(first, "is short of memory", Handicap::short_of_memory);
        keep_serving(trial, [primary, second])
    }),
];

fn fail_disk(trial: &mut Trial, node: u8) {
    trial.set_away(&[node]);
    trial.bed.disks[usize::from(node)].fail();
    trial.bed.note(&format!("  the disk of {} has failed", name(node)));
}

fn hang_disk(trial: &mut Trial, node: u8) {
    trial.set_away(&[node]);
    trial.bed.disks[usize::from(node)].hang();
    trial.bed.note(&format!("  the disk of {} hangs", name(node)));
}

fn slow_disk(trial: &mut Trial, node: u8) {
    trial.hinder(node, "needs 2 s for each sync", Handicap::slow_syncs);
}

fn keep_serving(trial: &Trial, nodes: [u8; 2]) -> Result<(), String> {
    trial.observe(SECONDS);
    trial.expect_service(&nodes)
}

fn expect_takeover(trial: &Trial, [_, first, second]: [u8; 3]) -> Result<(), String> {
    let find = || trial.bed.cluster.find_primary([first.into(), second.into()]).ok_or_else(String::new);
    trial.bed.wait("a standby to take over", find)?;
    trial.expect_service(&[first, second])
}

/// Requires that no node goes on calling the service safe, and that all report the first standby.
fn expect_sick_standby(trial: &mut Trial, [primary, sick, other]: [u8; 3]) -> Result<(), String> {
    if trial.test_safety(primary, Duration::ZERO)? {
        return Ok(());
    }
    trial.expect_report(&[primary, sick, other], sick)?;
    trial.expect_service(&[primary, other])
}
