//! An operator's commands while two PCs and a witness are degraded. No command accepts a loss.

use std::time::Instant;

use super::nemesis::{FAILOVER, Fault, OUTAGE};
use super::trial::Trial;
use super::witness::{fault, stale_pc};
use crate::counter::operator::{Operator, TO_ASYNC, TO_SYNC, UPKEEP};
use crate::faults::testbed::{SERVICE, ensure, name};

pub(super) const FAULTS: [Fault; 3] = [
    fault("commands:fresh-pc", FAILOVER, on_fresh_pc),
    fault("commands:stale-pc", OUTAGE, on_stale_pc),
    fault("commands:replaced-primary", OUTAGE, on_replaced_primary),
];

fn operator<'a>(trial: &'a Trial, nodes: &'a [usize]) -> Operator<'a> {
    Operator { cluster: &trial.bed.cluster, service: SERVICE, nodes }
}

/// Requires that a PC does not call the service safe while it is without the other.
fn expect_unsafe(trial: &mut Trial, node: u8) -> Result<(), String> {
    let says_safe = trial.says_safe(node);
    trial.false_safe += usize::from(says_safe);
    ensure(!says_safe, || format!("{} says \"safe\" without the other PC", name(node)))
}

/// Requires that none of these nodes removes the PC that has the newest writes.
fn expect_no_removal(trial: &Trial, nodes: &[u8], fresh: u8) -> Result<(), String> {
    for node in nodes {
        let outcome = trial.bed.snapctl(*node, &["remove", &name(fresh), "--yes"]);
        ensure(outcome.is_err(), || format!("{} has removed {}", name(*node), name(fresh)))?;
    }
    Ok(())
}

fn on_fresh_pc(trial: &mut Trial, [primary, standby, witness]: [u8; 3]) -> Result<(), String> {
    trial.kill(&[standby]);
    // An unreachable peer is a problem of the node, and not of a service.
    trial.bed.wait("the report of the standby", || {
        let problems = trial.bed.snapctl(primary, &["status"])?["problems"].to_string();
        ensure(problems.contains(&name(standby)), || problems.clone())
    })?;
    operator(trial, &[primary.into(), witness.into()]).in_turn(UPKEEP);
    expect_no_removal(trial, &[witness], primary)?;
    trial.expect_service(&[primary])?;
    expect_unsafe(trial, primary)
}

fn on_stale_pc(trial: &mut Trial, nodes @ [fresh, stale, witness]: [u8; 3]) -> Result<(), String> {
    stale_pc(trial, nodes)?;
    operator(trial, &[stale.into(), witness.into()]).try_everything();
    let silence = trial.expect_silence_because(&[stale], |status| status["fallback"].is_object());
    let mode = if trial.bed.is_disk_mode() { "disk" } else { "sync" };
    operator(trial, &[stale.into()]).in_turn(&[&TO_SYNC.replace("sync", mode)]);
    trial.gaps().restart(Instant::now());
    silence?;
    expect_no_removal(trial, &[stale, witness], fresh)?;
    expect_unsafe(trial, stale)
}

/// The former primary still runs its guest, and does not know that the other PC has taken over.
fn on_replaced_primary(trial: &mut Trial, [replaced, successor, _]: [u8; 3]) -> Result<(), String> {
    trial.isolate(replaced);
    trial.expect_service(&[successor])?;
    operator(trial, &[replaced.into()]).at_once(UPKEEP);
    operator(trial, &[replaced.into()]).in_turn(TO_ASYNC);
    trial.expect_silence(&[replaced])?;
    expect_no_removal(trial, &[replaced], successor)?;
    expect_unsafe(trial, replaced)
}
