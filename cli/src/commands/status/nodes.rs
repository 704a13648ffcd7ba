//! The cluster's nodes in `snapctl status`.

use sustain_gossip::is_witness;
use sustain_gossip::membership::Health;
use sustain_node::PeerReport;
use sustain_node::admin::{PeerView, RemovedView, ShutOutView};
use sustain_proto::human::counted;

use super::{Detail, Report, section, table_lines};
use crate::text;

const COLUMNS: [&str; 10] =
    ["node", "address", "state", "path", "id", "domain", "priority", "health", "neighbour", "rtt"];

/// The number of leading columns that are shown without `--verbose`.
const BRIEF_COLUMNS: usize = 4;

pub(super) fn lines(Report { node, detail, .. }: &Report) -> Vec<String> {
    let mut own = format!("{} at {}", titled(&node.name, &node.domain), node.address);
    if *detail == Detail::Verbose {
        own += &format!(", id {}", node.id.short());
    }
    let reachable = 1 + node.reachable_peers().count();
    let members = counted(1 + node.peers.len() as u64, "node", "nodes");
    let mut lines = peer_table(&node.peers, *detail);
    lines.extend(node.shared_address.as_ref().map(crate::commands::address::describe));
    lines.extend(removed(&node.removed));
    lines.extend(
        node.path_warnings.iter().chain(&node.host_warnings).map(|warning| format!("warning: {warning}")),
    );
    lines.extend(node.peers.iter().flat_map(|peer| problems(&peer.view)));
    lines.extend(node.transfers.iter().map(ToString::to_string));
    section(format!("cluster {}, seen from {own}: {reachable} of {members} reachable", node.cluster), &lines)
}

/// A member's name, with a remark if the member is a witness.
fn titled(name: &str, domain: &str) -> String {
    if is_witness(domain) { format!("{name} (witness)") } else { name.to_owned() }
}

fn peer_table(peers: &[PeerReport], detail: Detail) -> Vec<String> {
    if peers.is_empty() {
        return Vec::new();
    }
    let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
    rows.extend(peers.iter().map(peer_row));
    if detail == Detail::Brief {
        for row in &mut rows {
            row.truncate(BRIEF_COLUMNS);
        }
    }
    table_lines(&rows)
}

fn peer_row(PeerReport { view: peer, path, drained, .. }: &PeerReport) -> Vec<String> {
    let is_at_listed_address = path.path_address.as_ref() == Some(&peer.address);
    let path = if is_at_listed_address { Some("direct".to_owned()) } else { path.describe() };
    let state = if peer.reachable {
        "reachable".to_owned()
    } else if *drained {
        format!("drained, off for {}", text::millis(peer.for_ms))
    } else {
        format!("lost for {}", text::millis(peer.for_ms))
    };
    let neighbour = if peer.neighbour { "yes" } else { "no" };
    let health = match peer.health {
        Health::Alive => "alive".to_owned(),
        health => {
            format!("{} for {}", health.as_str(), text::millis(peer.health_for_ms))
        }
    };
    let rtt = match peer.rtt_ms {
        Some(rtt_ms) if peer.reachable => format!("{rtt_ms} ms"),
        _ => "-".to_owned(),
    };
    vec![
        titled(&peer.name, &peer.domain),
        peer.address.clone(),
        state,
        path.unwrap_or_else(|| "-".to_owned()),
        peer.id.short(),
        if peer.domain.is_empty() { "-".to_owned() } else { peer.domain.clone() },
        peer.priority.to_string(),
        health,
        neighbour.to_owned(),
        rtt,
    ]
}

/// Lists the removed nodes with their IDs, because another node may have reused a name.
fn removed(nodes: &[RemovedView]) -> Option<String> {
    if nodes.is_empty() {
        return None;
    }
    let name = |it: &RemovedView| match &it.name {
        Some(name) => format!("{name} ({})", it.id.short()),
        None => it.id.short(),
    };
    Some(format!("removed: {}", nodes.iter().map(name).collect::<Vec<_>>().join(", ")))
}

fn problems(peer: &PeerView) -> Vec<String> {
    let name = &peer.name;
    let mut lines = Vec::new();
    if let Some(reason) = &peer.refuses {
        lines.push(format!("{name} does not store all snapshots from this node: {reason}"));
    }
    if let Some(ShutOutView { reason, left_ms }) = &peer.shut_out {
        lines.push(format!("{name} is banned for another {}: {reason}", text::millis(*left_ms)));
    }
    if peer.fails_audits {
        lines.push(format!("{name} fails audits: packs that it claims to store are missing or damaged"));
    }
    if let Some(obstacle) = &peer.obstacle {
        lines.push(format!("{name} {obstacle}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use sustain_node::admin::PeerPath;

    use super::*;

    fn peer(name: &str, reachable: bool) -> PeerView {
        PeerView {
            name: name.to_owned(),
            id: sustain_proto::NodeId::from_bytes([name.len() as u8; 32]),
            address: "192.0.2.1:7411".to_owned(),
            priority: 1,
            reachable,
            neighbour: true,
            domain: String::new(),
            health: if reachable { Health::Alive } else { Health::Down },
            health_for_ms: 65_000,
            for_ms: 65_000,
            rtt_ms: None,
            refuses: None,
            shut_out: None,
            fails_audits: false,
            obstacle: None,
        }
    }

    #[test]
    fn lost_nodes_are_listed_with_their_downtime() {
        let path = PeerPath { relay: Some("shed".to_owned()), ..PeerPath::default() };
        let attic = PeerReport { view: peer("attic", true), path, drained: false, granted_ports: None };
        let cellar = PeerReport {
            view: peer("cellar", false),
            path: PeerPath::default(),
            drained: false,
            granted_ports: None,
        };
        let lines = peer_table(&[attic, cellar], Detail::Brief);
        assert!(lines[1].ends_with("relayed by shed") && !lines[1].contains("lost"), "{lines:?}");
        assert!(lines[2].starts_with("cellar") && lines[2].contains("lost for 1 m 5 s"), "{lines:?}");
    }
}
