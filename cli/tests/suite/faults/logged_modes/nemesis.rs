//! The faults of synchronous mode, each with the reaction that it requires. The trial repairs them afterwards.

use std::time::{Duration, Instant};

use rustix::process::Pid;

use super::ledger::Protocol;
use super::trial::{Inject, Trial};
use crate::faults::processes::{Frozen, kill_disk_servers};
use crate::faults::testbed::{SERVICE, ensure, name, retry};

/// How long the control waits for an isolated primary to acknowledge writes.
const UNGATED_TIMEOUT: Duration = Duration::from_secs(8);

/// How long the emulated guest may take to shut down and boot.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(300);

/// The bounds on a client's gap. `dev/testkit/fault-testing.md` gives their reasons.
pub(super) const UNNOTICED: Duration = Duration::from_secs(2);
pub(super) const HANDOVER: Duration = Duration::from_secs(5);
pub(super) const FAILOVER: Duration = Duration::from_secs(15);
pub(super) const SLOW_FAILOVER: Duration = Duration::from_secs(20);
/// For faults that leave no quorum until the checker repairs them.
pub(super) const OUTAGE: Duration = Duration::from_secs(120);

/// The scenarios in which a fault is injected. `bridged` and `witness` also borrow faults of `lan` by name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Lan,
    LanAndSites,
    Uplink,
    Bridged,
    Witness,
}

#[derive(Clone, Copy)]
pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) place: Place,
    /// The longest gap that any client may see, from the injection to the end of the recovery.
    pub(super) gap_max: Duration,
    pub(super) inject: Inject,
}

pub(super) const fn lan(name: &'static str, gap_max: Duration, inject: Inject) -> Fault {
    Fault { name, place: Place::Lan, gap_max, inject }
}

const fn everywhere(name: &'static str, gap_max: Duration, inject: Inject) -> Fault {
    Fault { name, place: Place::LanAndSites, gap_max, inject }
}

pub(super) const FAULTS: [Fault; 18] = [
    everywhere("kill:primary", FAILOVER, |trial, [primary, first, second]| {
        kill_when_safe(trial, primary)?;
        trial.expect_service(&[first, second])
    }),
    lan("kill:standby", UNNOTICED, |trial, [primary, first, second]| {
        kill_when_safe(trial, first)?;
        trial.expect_service(&[primary, second])
    }),
    lan("kill:disk-server", SLOW_FAILOVER, kill_disk_server),
    lan("freeze:primary", FAILOVER, freeze),
    lan("freeze:standby", UNNOTICED, |trial, [primary, first, second]| {
        freeze(trial, [first, primary, second])
    }),
    everywhere("isolate:primary", FAILOVER, |trial, [primary, first, second]| {
        trial.isolate(primary);
        trial.expect_silence(&[primary])?;
        trial.expect_service(&[first, second])
    }),
    lan("deaf:primary", FAILOVER, |trial, [primary, first, second]| {
        trial.block(&[first, second], &[primary]);
        trial.expect_service(&[first, second])
    }),
    lan("mute:primary", FAILOVER, |trial, [primary, first, second]| {
        trial.block(&[primary], &[first, second]);
        trial.expect_service(&[first, second])
    }),
    lan("deaf:standby", UNNOTICED, |trial, [primary, first, second]| {
        trial.block(&[primary, second], &[first]);
        trial.expect_service(&[primary, second])
    }),
    lan("full-disk:primary", FAILOVER, |trial, [primary, first, second]| {
        trial.fill(primary);
        let has_left = || ensure(trial.bed.status(primary)?["role"] != "server", || "still primary".into());
        trial.bed.wait("the full node to hand over", has_left)?;
        trial.expect_service(&[first, second])
    }),
    lan("full-disk:standby", FAILOVER, |trial, [primary, first, second]| {
        trial.fill(first);
        trial.expect_service(&[primary, second])?;
        trial.expect_report(&[primary, first, second], first)?;
        // Only the second standby has the newest writes, and the first can vote again.
        if !trial.test_safety(primary, Duration::ZERO)? {
            trial.kill(&[primary]);
        }
        trial.bed.disks[usize::from(first)].free();
        trial.expect_service(&[first, second])
    }),
    everywhere("move", HANDOVER, |trial, [_, _, second]| {
        trial.bed.snapctl(second, &["move", SERVICE, &name(second)])?;
        ensure(trial.bed.wait_for_primary()? == second, || "the service is on another node".into())
    }),
    everywhere("power-loss", OUTAGE, |trial, nodes| {
        trial.kill(&nodes);
        std::thread::scope(|scope| {
            trial.bed.disks.iter().for_each(|disk| drop(scope.spawn(|| disk.cut_power())))
        });
        trial.bed.note("  discarded all unsynced writes");
        Ok(())
    }),
    everywhere("stale-standby", SLOW_FAILOVER, |trial, [primary, first, second]| {
        trial.isolate(first);
        trial.expect_service(&[primary, second])?;
        trial.kill(&[primary]);
        trial.heal();
        trial.expect_service(&[first, second])
    }),
    lan("rejoin", FAILOVER, |trial, [primary, first, second]| {
        trial.kill(&[first]);
        trial.bed.disks[usize::from(first)].wipe();
        trial.bed.start_node(first);
        trial.bed.note(&format!("  wiped and started {}", name(first)));
        kill_when_safe(trial, primary)?;
        trial.expect_service(&[first, second])
    }),
    lan("reboot", FAILOVER, reboot),
    lan("wipe", OUTAGE, wipe),
    everywhere("no-quorum", OUTAGE, |trial, [primary, first, second]| {
        trial.set_away(&[primary]);
        trial.kill(&[first, second]);
        trial.expect_silence(&[primary])
    }),
];

/// Kills a node as soon as any node has called the service safe for long enough.
pub(super) fn kill_when_safe(trial: &mut Trial, victim: u8) -> Result<(), String> {
    ensure(trial.test_safety(victim, OUTAGE)?, || "the service never became safe".into())
}

/// Kills the primary's disk server three times, and then the primary, whose successor needs the writes in between.
fn kill_disk_server(trial: &mut Trial, [primary, first, second]: [u8; 3]) -> Result<(), String> {
    let daemon = Pid::from_child(trial.bed.cluster.nodes[usize::from(primary)].as_ref().unwrap());
    for _ in 0..3 {
        ensure(kill_disk_servers(daemon) > 0, || "the primary has no disk server".into())?;
        trial.bed.note(&format!("  killed the disk server of {}", name(primary)));
        trial.expect_service(&[primary, first, second])?;
    }
    trial.kill(&[primary]);
    trial.expect_service(&[first, second])
}

fn freeze(trial: &mut Trial, [target, rest @ ..]: [u8; 3]) -> Result<(), String> {
    trial.set_away(&[target]);
    let _frozen =
        Frozen::new(Pid::from_child(trial.bed.cluster.nodes[usize::from(target)].as_ref().unwrap()));
    trial.bed.note(&format!("  froze {}", name(target)));
    trial.expect_service(&rest)
}

/// Reboots the guest. Its boot takes minutes under emulation, so gaps count from when its servers listen again. The
/// checker learns that through `snapctl exec`, which does not wait for replication.
fn reboot(trial: &mut Trial, [primary, first, second]: [u8; 3]) -> Result<(), String> {
    let boot_id = "/proc/sys/kernel/random/boot_id";
    let before = trial.bed.shell(first, &format!("cat {boot_id}"))?;
    trial.connections().set_away(&[primary, first, second]);
    // Postfix delivers a message again if it is terminated between the delivery and its record in the queue.
    let script = "kill -STOP $(pidof qmgr); systemd-run --on-active=3 --timer-property=AccuracySec=1s systemctl reboot";
    trial.bed.shell(first, script)?;
    let is_up = format!(
        "[[ $(< {boot_id}) != {} ]]; until [[ $(< /var/lib/postgresql/*/main/postmaster.pid) == *ready* ]] \
         && : < /dev/tcp/127.0.0.1/25; do sleep 1; done",
        before.trim()
    );
    retry(REBOOT_TIMEOUT, "the guest's servers", || {
        trial.observe(3);
        trial.bed.shell(first, &is_up)
    })?;
    trial.bed.note("  the guest's servers listen again");
    trial.gaps().restart(Instant::now());
    Ok(())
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
    let _ = retry(UNGATED_TIMEOUT, "writes", || {
        ensure(Protocol::of(&trial.bed).iter().copied().all(is_answered), String::new)
    });
    trial.kill(&[primary]);
    trial.expect_service(&[first, second])
}
