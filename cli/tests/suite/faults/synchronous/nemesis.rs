//! The faults of synchronous mode, each with the reaction that it requires. The trial repairs them afterwards.

use std::time::Duration;

use rustix::process::Pid;

use super::ledger::Protocol;
use super::trial::{Inject, Trial};
use crate::faults::processes::Frozen;
use crate::faults::testbed::{SERVICE, ensure, name, retry};

/// How long the control waits for an isolated primary to acknowledge writes.
const UNGATED_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, Copy)]
pub(super) struct Fault {
    pub(super) name: &'static str,
    /// Whether it is also injected between sites.
    pub(super) is_for_sites: bool,
    pub(super) inject: Inject,
}

const fn lan(name: &'static str, inject: Inject) -> Fault {
    Fault { name, is_for_sites: false, inject }
}

const fn everywhere(name: &'static str, inject: Inject) -> Fault {
    Fault { name, is_for_sites: true, inject }
}

pub(super) const FAULTS: [Fault; 15] = [
    everywhere("kill:primary", |trial, [primary, first, second]| {
        trial.kill(&[primary]);
        trial.expect_service(&[first, second])
    }),
    lan("kill:standby", |trial, [primary, first, second]| {
        trial.kill(&[first]);
        trial.expect_service(&[primary, second])
    }),
    lan("freeze:primary", freeze),
    lan("freeze:standby", |trial, [primary, first, second]| freeze(trial, [first, primary, second])),
    everywhere("isolate:primary", |trial, [primary, first, second]| {
        trial.isolate(primary);
        trial.expect_silence(&[primary])?;
        trial.expect_service(&[first, second])
    }),
    lan("deaf:primary", |trial, [primary, first, second]| {
        trial.block(&[first, second], &[primary]);
        trial.expect_service(&[first, second])
    }),
    lan("mute:primary", |trial, [primary, first, second]| {
        trial.block(&[primary], &[first, second]);
        trial.expect_service(&[first, second])
    }),
    lan("deaf:standby", |trial, [primary, first, second]| {
        trial.block(&[primary, second], &[first]);
        trial.expect_service(&[primary, second])
    }),
    lan("full-disk:primary", |trial, [primary, first, second]| {
        trial.fill(primary);
        let has_left = || ensure(trial.bed.status(primary)?["role"] != "server", || "still primary".into());
        trial.bed.wait("the full node to hand over", has_left)?;
        trial.expect_service(&[first, second])
    }),
    lan("full-disk:standby", |trial, [primary, first, second]| {
        trial.fill(first);
        trial.expect_service(&[primary, second])?;
        // Only the second standby has the newest writes, and the first can vote again.
        trial.kill(&[primary]);
        trial.bed.disks[usize::from(first)].free();
        trial.expect_service(&[first, second])
    }),
    everywhere("move", |trial, [_, _, second]| {
        trial.bed.snapctl(second, &["move", SERVICE, &name(second)])?;
        ensure(trial.bed.wait_for_primary()? == second, || "the service is on another node".into())
    }),
    everywhere("power-loss", |trial, nodes| {
        trial.kill(&nodes);
        std::thread::scope(|scope| {
            trial.bed.disks.iter().for_each(|disk| drop(scope.spawn(|| disk.cut_power())))
        });
        trial.bed.note("  discarded all unsynced writes");
        Ok(())
    }),
    everywhere("stale-standby", |trial, [primary, first, second]| {
        trial.isolate(first);
        trial.expect_service(&[primary, second])?;
        trial.kill(&[primary]);
        trial.heal();
        trial.expect_service(&[first, second])
    }),
    lan("wipe", wipe),
    everywhere("no-quorum", |trial, [primary, first, second]| {
        trial.connections().set_away(&[primary]);
        trial.kill(&[first, second]);
        trial.expect_silence(&[primary])
    }),
];

fn freeze(trial: &mut Trial, [target, rest @ ..]: [u8; 3]) -> Result<(), String> {
    trial.connections().set_away(&[target]);
    let _frozen =
        Frozen::new(Pid::from_child(trial.bed.cluster.nodes[usize::from(target)].as_ref().unwrap()));
    trial.bed.note(&format!("  froze {}", name(target)));
    trial.expect_service(&rest)
}

/// Leaves a stale voter and a wiped one. They are a majority, but only the killed primary has the newest writes.
fn wipe(trial: &mut Trial, [primary, stale, wiped]: [u8; 3]) -> Result<(), String> {
    trial.isolate(stale);
    trial.expect_service(&[primary, wiped])?;
    trial.kill(&[primary, wiped]);
    trial.bed.disks[usize::from(wiped)].wipe();
    trial.bed.note(&format!("  wiped {}", name(wiped)));
    trial.heal();
    trial.bed.start_node(wiped);
    trial.bed.wait("the wiped node to start", || trial.bed.status(wiped))?;
    trial.expect_silence(&[stale, wiped])
}

/// Kills a primary once it has acknowledged writes in isolation, which it does only without the output gate.
pub(super) fn isolate_then_kill(trial: &mut Trial, [primary, first, second]: [u8; 3]) -> Result<(), String> {
    trial.isolate(primary);
    let next = trial.ledger().entries.len();
    let is_answered = |protocol| trial.is_acknowledged(next, primary, protocol);
    // The verdict shows whether it did.
    let _ =
        retry(UNGATED_TIMEOUT, "writes", || ensure(Protocol::ALL.into_iter().all(is_answered), String::new));
    trial.kill(&[primary]);
    trial.expect_service(&[first, second])
}
