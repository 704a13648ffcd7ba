//! Chooses a service's durability mode, warns of what a small cluster means for it, and waits for a change of it.

use std::time::{Duration, Instant};

use sustain_node::config::{DurabilityMode, ServiceSettings, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{ServiceReport, exit};
use sustain_proto::ServiceName;
use sustain_proto::wire::PowerState;

use crate::client::Client;
use crate::output::Output;

/// The default time for a switch of mode, the time after which the wait is announced, and the time between
/// two looks at the status.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(180);
const SWITCH_QUIET: Duration = Duration::from_secs(2);
const SWITCH_POLL: Duration = Duration::from_millis(200);

/// The mode of a new service for which none was given, and the reason.
pub(super) fn default_for(spec: &ServiceSpec) -> (DurabilityMode, &'static str) {
    match spec.settings().sync_obstacle() {
        Some(why) => (DurabilityMode::Async, why),
        None => (DurabilityMode::Sync, "the default"),
    }
}

/// What a client can rely on.
pub(super) const fn promise(mode: DurabilityMode) -> &'static str {
    match mode {
        DurabilityMode::Sync => "replies wait for replication, so a failover loses no acknowledged write",
        DurabilityMode::Disk => "a failover boots the guest, and keeps only what it had synced to its disk",
        _ => "replies do not wait for replication, so a failover loses the most recent writes",
    }
}

/// The warning for a synchronous service in a cluster that cannot lose a node.
pub(super) fn small_cluster_warning(members: usize) -> Option<String> {
    let what = match members {
        0 | 1 => {
            "with one node, only its own disk protects the writes; to outlive a node, add a second one with `snapctl \
             invite`, and a third or a witness with `snapctl invite --witness`"
        }
        2 => {
            "with two nodes, the loss of either stops the service until that node returns, and loses nothing; to keep \
             it running, add a witness with `snapctl invite --witness`, or a third node"
        }
        _ => return None,
    };
    Some(format!("{what} (docs/guide/layouts.md)"))
}

/// Prints the warning of [`small_cluster_warning`], if it applies to the node's cluster.
pub(super) fn warn_of_small_cluster(client: &Client, output: &Output) -> Result<(), Failure> {
    if let Some(warning) = small_cluster_warning(client.status()?.peers.len() + 1) {
        output.message(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Waits until a service has the guarantee of its new mode, and no longer depends on the former one.
pub(super) fn await_switch(
    client: &Client,
    name: &ServiceName,
    (former, mode): (DurabilityMode, DurabilityMode),
    timeout: Option<Duration>,
    output: &Output,
) -> Result<(), Failure> {
    let (obstacle, awaited) = match mode {
        DurabilityMode::Async => (
            "some acknowledged writes are still only in its log",
            "another node has a snapshot with all acknowledged writes",
        ),
        DurabilityMode::Sync if former == DurabilityMode::Disk => {
            ("only its synced writes are protected yet", "the voters have the guest's memory")
        }
        _ => (
            "a failover may still lose acknowledged writes",
            "a majority of the voters has the service's state; its clients wait too",
        ),
    };
    let is_pending = |service: &ServiceReport| match service.status.guarantee {
        _ if mode == DurabilityMode::Async => service.has_log(),
        // Synchronous mode keeps the promise of disk mode too.
        Some(guarantee) => guarantee != mode && guarantee != DurabilityMode::Sync,
        None => true,
    };
    let began = Instant::now();
    let mut is_announced = false;
    loop {
        let node = client.status()?;
        // Only an established primary tells whether the voters have its guest's memory.
        let is_stopped = node.service(name).is_none_or(|it| it.status.power == Some(PowerState::Stopped));
        let has_primary = is_stopped || node.verdict(name).is_some_and(|verdict| verdict.is_serving);
        let is_known = has_primary || former != DurabilityMode::Disk || mode != DurabilityMode::Sync;
        if is_known && !node.service(name).is_some_and(is_pending) {
            return Ok(());
        }
        if began.elapsed() >= timeout.unwrap_or(SWITCH_TIMEOUT) {
            let what = format!("{name} is set to {mode}, but {obstacle}");
            return Err(Failure::new(exit::FAILURE, what).with_hint(
                "the switch continues, so keep the nodes running; the same command waits for it again",
            ));
        }
        if began.elapsed() >= SWITCH_QUIET && !is_announced {
            output.message(&format!("waiting until {awaited}"));
            is_announced = true;
        }
        std::thread::sleep(SWITCH_POLL);
    }
}

/// Refuses a mode with a log if the service's other settings rule that out.
pub(super) fn check_mode(service: &ServiceSettings) -> Result<(), Failure> {
    match service.sync_obstacle() {
        Some(why) if service.is_sync() => Err(Failure::new(
            exit::USAGE,
            format!("the durability of {} cannot be {}: {why}", service.name, service.durability()),
        )),
        _ => Ok(()),
    }
}
