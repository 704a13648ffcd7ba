//! The concerns that belong to no verdict: those of this node's peers, store and archive, and of services that it does
//! not run.

use sustain_gossip::{PeerStatus, ReplicationStatus};
use sustain_proto::ServiceName;
use sustain_proto::human::counted;
use sustain_store::BadPack;

use super::concern::{Concern, Impact, listed};
use crate::api::address::AddressReport;
use crate::api::admin::AdminState;
use crate::api::admin::capacity::host_warnings;
use crate::api::notify::{apprise, heartbeat};
use crate::definitions::State;

/// Lists the concerns, given the state of replication, the damaged packs and the services that have a verdict.
pub(crate) fn node_concerns(
    state: &AdminState,
    keeping: Option<&ReplicationStatus>,
    bad: &[BadPack],
    assessed: &[&ServiceName],
) -> Vec<Concern> {
    let mut all = of_other_services(state, assessed);
    let mut peers = state.cluster.peers();
    peers.sort_by(|one, other| one.peer.name.cmp(&other.peer.name));
    all.extend(peers.iter().filter_map(of_peer));
    if let Some(why) = keeping.and_then(|keeping| keeping.trouble.as_ref()) {
        all.push(fault(
            "This node cannot store replicas.",
            format!("this node cannot store replicas: {why}"),
        ));
    }
    for service in keeping.iter().flat_map(|keeping| keeping.given_by_nobody.keys()) {
        let what = format!("No reachable node supplies some of the data of {service}.");
        all.push(fault(&what, format!("{service}: no reachable node supplies some of its packs")));
    }
    for pack in bad {
        let what = format!("This node has {}.", counted(bad.len() as u64, "damaged pack", "damaged packs"));
        all.push(fault(&what, format!("pack {} is damaged: {}", pack.id.short(), pack.reason)));
    }
    // Removing the pins accepts the loss.
    for lost in state.scrub.lost.lock().iter().filter(|lost| !lost.pins.is_empty()) {
        all.push(fault(
            &format!("Some data of {} cannot be read on any node.", lost.service),
            lost.describe(),
        ));
    }
    for detail in state.cluster.duplicate_identities() {
        all.push(fault("Two machines use the same node key.", detail));
    }
    all.extend(host_warnings(state).into_iter().map(|(what, next)| Concern::new(Impact::Remark, what, next)));
    let stale = state.archiver.stale();
    let what = match listed(&stale.keys().map(ServiceName::as_str).collect::<Vec<_>>()) {
        Some(names) => format!("The archive of {names} is stale or damaged."),
        None => "The archive needs attention.".to_owned(),
    };
    all.extend(state.archiver.problems().into_iter().map(|detail| fault(&what, detail)));
    all.extend(of_settings(state));
    all.extend(state.monitor.address.lock().iter().flat_map(of_address));
    all
}

/// Lists what keeps the cluster's settings from taking effect on this node.
fn of_settings(state: &AdminState) -> Vec<Concern> {
    let mut all = Vec::new();
    let calendar = state.store.calendar();
    if !calendar.is_known() {
        let detail =
            format!("this node lacks the time zone {}; install tzdata, and restart it", calendar.name());
        all.push(fault(
            "This node lacks the cluster's time zone, so it keeps a snapshot of every hour.",
            detail,
        ));
    }
    let what = "This node cannot send notifications.";
    if !state.definitions.recipients().all.is_empty() && !apprise::is_installed() {
        all.push(fault(what, "this node cannot send notifications; run `apt install apprise`".to_owned()));
    }
    for (recipient, waiting, why) in state.monitor.deliveries.failures() {
        let waiting = counted(waiting as u64, "notification waits", "notifications wait");
        all.push(fault(
            what,
            format!("{waiting} for {recipient}: {why}; `snapctl notify test` shows the cause"),
        ));
    }
    // These must not fail the check, on which the heartbeat depends.
    if state.monitor.deliveries.heartbeat_failure.lock().is_some() {
        all.push(Concern::new(
            Impact::Remark,
            "The heartbeat cannot be fetched.",
            "The node's log has the cause.",
        ));
    }
    if state.definitions.heartbeat().is_some_and(|it| heartbeat::is_paused(state, &it)) {
        let next = "Continue it if the former cluster is gone.";
        let concern = Concern::new(Impact::Remark, "The heartbeat is paused since the recovery.", next);
        all.push(concern.command("snapctl notify heartbeat --resume"));
    }
    all
}

fn of_address(report: &AddressReport) -> Vec<Concern> {
    let address = report.address;
    let mut all = Vec::new();
    if report.is_paused {
        all.push(fault(
            "The cluster's address is paused since the recovery.",
            format!(
                "{address} is paused since the recovery; if the former cluster is gone, run \
                 `snapctl address set {address}`"
            ),
        ));
    }
    if report.is_missing {
        all.push(fault(
            "No node holds the cluster's address.",
            format!("no reachable node holds the address {address}"),
        ));
    }
    if report.is_contested {
        all.push(fault(
            "Another machine uses the cluster's address.",
            format!("another machine answers for {address}; keep it out of the router's range for DHCP"),
        ));
    }
    if let Some(why) = &report.obstacle {
        all.push(fault(
            "This node cannot hold the cluster's address.",
            format!("this node cannot hold {address}: {why}"),
        ));
    }
    all
}

fn fault(what: &str, detail: String) -> Concern {
    Concern::see_status(Impact::Fault, what).detail(detail)
}

fn of_other_services(state: &AdminState, assessed: &[&ServiceName]) -> Vec<Concern> {
    let mut problems = state.node_problems();
    for entry in state.table.public().iter() {
        if entry.handle.primary().is_none() && !entry.handle.refuses_clients() {
            problems.push((entry.handle.name().clone(), "there is no primary".to_owned()));
        }
    }
    // A rolling upgrade goes on to the next node as soon as this one has no problems.
    for definition in state.definitions.list() {
        let is_explained = problems.iter().any(|(service, _)| *service == definition.name);
        if definition.has_key && definition.state == State::Active && !is_explained {
            problems.push((definition.name, "this node has not started it yet".to_owned()));
        }
    }
    problems.retain(|(service, _)| !assessed.contains(&service));
    let concern =
        |(service, why)| fault(&format!("This node does not serve {service}."), format!("{service}: {why}"));
    problems.into_iter().map(concern).collect()
}

fn of_peer(status: &PeerStatus) -> Option<Concern> {
    let name = &status.peer.name;
    let what = format!("Replication to {name} is refused or cannot be trusted.");
    let why = match &status.obstacle {
        Some(obstacle) => obstacle,
        None if status.shut_out.is_some() => "is banned for violating the protocol",
        None if !status.reachable => return Some(Concern::only_detail(format!("{name} is unreachable"))),
        None if status.fails_audits => "fails audits",
        None if status.refuses.is_some() => return Some(Concern::see_status(Impact::Remark, what)),
        None => return None,
    };
    Some(fault(&what, format!("{name} {why}")))
}
