//! Words what the nodes report about their memory and disks, for the status, `doctor` and changes to services.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_failover::layout::Guest;
use sustain_proto::NodeId;
use sustain_proto::human::Size;

use super::state::AdminState;
use crate::blocking::blocking;
use crate::clock::duration;
use crate::config::ResolvedService;
use crate::config::drivers::{driver_of, machine_of};
use crate::failure::Failure;
use crate::hosting::messages::{Answer, Question};
use crate::hosting::usage::Usage;

/// A peer's clock is reported if it differs by more than this. A guest's clock jumps by as much in a failover.
const CLOCK_OFFSET_MS_MAX: u64 = 10_000;

/// What a node offers to a new service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Host {
    /// The node's name.
    pub name: String,
    /// Whether it is the node that was asked.
    pub is_own: bool,
    /// The space by which its store can grow, if that is known.
    pub room_bytes: Option<u64>,
    /// Whether it has the consent `outbound-lan`.
    pub reaches_lan: bool,
}

/// Asks the reachable nodes. A witness and a node of an earlier release do not answer.
pub(super) async fn hosts(state: Arc<AdminState>) -> Result<Vec<Host>, Failure> {
    let mut hosts = Vec::new();
    for (node, answer) in state.hosting.ask_all(&state.cluster, &Question::Offer).await {
        if let Answer::Offer { room_bytes, reaches_lan } = answer {
            let is_own = node == state.cluster.node_id();
            hosts.push(Host { name: state.name_of(node), is_own, room_bytes, reaches_lan });
        }
    }
    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(hosts)
}

/// What a member uses.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeUsage {
    /// Its name.
    pub node: String,
    /// None if it is unreachable, a public entry node, or of an earlier release.
    pub usage: Option<Usage>,
}

/// Lists all members by name.
pub(super) async fn usage(state: Arc<AdminState>) -> Result<Vec<NodeUsage>, Failure> {
    let absent = state.cluster.peers().into_iter().filter(|status| !status.reachable);
    let mut all = Vec::from_iter(absent.map(|status| NodeUsage { node: status.peer.name, usage: None }));
    for (node, answer) in state.hosting.ask_all(&state.cluster, &Question::Usage).await {
        let usage = if let Answer::Usage(usage) = answer { Some(usage) } else { None };
        all.push(NodeUsage { node: state.name_of(node), usage });
    }
    all.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(all)
}

/// Lists the nodes that are drained, nearly full or have another time, and this node's unused or refused public ports,
/// each with what to do.
pub(crate) fn host_warnings(state: &AdminState) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for (node, report) in state.hosting.reports(&state.cluster) {
        if report.is_drained {
            let what = format!("{} is drained.", state.name_of(node));
            all.push((what, "After `snapctl undrain NODE`, it can run services again.".to_owned()));
        }
        if let Some(bytes) = report.scarce_disk_bytes {
            let mut what =
                format!("The disk of {} is nearly full, with {} left.", state.name_of(node), Size(bytes));
            if let Some(ms) = report.disk_left_ms {
                what += &format!(" That lasts for about {} at the recent rate.", duration(ms));
            }
            all.push((what, "Free space, or keep fewer snapshots and run `snapctl gc SERVICE`.".to_owned()));
        }
    }
    for (node, offset_ms) in state.hosting.clock_offsets_ms() {
        if offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX {
            let side = if offset_ms > 0 { "ahead of" } else { "behind" };
            let apart = duration(offset_ms.unsigned_abs());
            let what = format!("The clock of {} is {apart} {side} this node's.", state.name_of(node));
            all.push((what, "Run `sudo timedatectl set-ntp true` on both machines.".to_owned()));
        }
    }
    for port in state.table.unused_public_ports(&state.current_config().public_entry) {
        let what = format!("No service forwards the public port {port}.");
        all.push((
            what,
            "Add such a forward, or correct `public-entry` in this node's configuration.".to_owned(),
        ));
    }
    if let Some(restriction) = state.cluster.restriction(state.cluster.node_id()) {
        for port in state.current_config().public_entry.difference(&restriction.ports) {
            let what = format!("The other nodes refuse this node's clients on port {port}.");
            all.push((what, "Remove this node, and invite it with `--public-entry`.".to_owned()));
        }
    }
    all.sort();
    all
}

/// Describes the lack of memory after the loss of any of these nodes.
pub(super) fn shortage(state: &AdminState, nodes: &[NodeId]) -> Option<String> {
    if nodes.is_empty() {
        return None;
    }
    let mut names: Vec<String> = nodes.iter().map(|node| state.name_of(*node)).collect();
    names.sort();
    Some(format!(
        "after the loss of {}, the other nodes lack the memory to run all services",
        names.join(" or ")
    ))
}

/// Warns if the cluster could not lose a node once a service has these settings. A new service starts on this node.
pub(super) async fn warning_for(state: &AdminState, settings: &ResolvedService) -> Option<String> {
    let driver = driver_of(settings, &state.driver);
    let machine = machine_of(settings);
    let needed_bytes = blocking(move || Ok(driver.memory_needed(&machine))).await.ok()?;
    let service = &settings.name;
    let own = state.cluster.node_id();
    let present_bytes = state.hosting.reports(&state.cluster).get(&own)?.needs.get(service).copied();
    if needed_bytes <= present_bytes.unwrap_or(0) {
        return None;
    }
    state.hosting.collect_reports(&state.cluster).await;
    let mut layout = state.hosting.layout(&state.cluster);
    for host in &mut layout.hosts {
        host.needs.insert(service.clone(), needed_bytes);
    }
    if present_bytes.is_none() {
        let members = state.definitions.members(service).await;
        let standbys = members.iter().filter(|member| member.has_secret).map(|member| member.node).collect();
        layout.guests.push(Guest { service: service.clone(), primary: Some(own), standbys });
    }
    let shortage = shortage(state, &layout.indispensable())?;
    Some(format!("{service} needs {}: {shortage}", Size(needed_bytes)))
}
