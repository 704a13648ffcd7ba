//! The cluster's nodes in `snapctl status`.

use sustain_gossip::membership::Health;
use sustain_node::admin::{PeerPath, PeerView, RemovedView, ShutOutView};
use sustain_proto::human::counted;

use super::{Detail, Report, section, table_lines};
use crate::text;

const COLUMNS: [&str; 10] =
    ["node", "address", "state", "path", "id", "domain", "priority", "health", "neighbour", "rtt"];

/// The number of leading columns that are shown without `--verbose`.
const BRIEF_COLUMNS: usize = 4;

pub(super) fn lines(Report { status, health, detail, .. }: &Report) -> Vec<String> {
    let mut own = format!("{} at {}", status.name, status.address);
    if *detail == Detail::Verbose {
        own += &format!(", id {}", status.id.short());
    }
    let reachable = 1 + status.peers.iter().filter(|peer| peer.reachable).count();
    let members = counted(1 + status.peers.len() as u64, "node", "nodes");
    let mut lines = peer_table(&status.peers, &health.peers, *detail);
    lines.extend(removed(&status.removed));
    lines.extend(health.path_warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(status.peers.iter().flat_map(problems));
    lines.extend(health.transfers.iter().map(ToString::to_string));
    section(
        format!("cluster {}, seen from {own}: {reachable} of {members} reachable", status.cluster),
        &lines,
    )
}

fn peer_table(peers: &[PeerView], paths: &[PeerPath], detail: Detail) -> Vec<String> {
    if peers.is_empty() {
        return Vec::new();
    }
    let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
    rows.extend(peers.iter().enumerate().map(|(at, peer)| peer_row(peer, paths.get(at))));
    if detail == Detail::Brief {
        for row in &mut rows {
            row.truncate(BRIEF_COLUMNS);
        }
    }
    table_lines(&rows)
}

fn peer_row(peer: &PeerView, path: Option<&PeerPath>) -> Vec<String> {
    let path = match path {
        Some(path) if path.path_address.as_ref() == Some(&peer.address) => Some("direct".to_owned()),
        path => path.and_then(PeerPath::describe),
    };
    let state = if peer.reachable {
        "reachable".to_owned()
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
        peer.name.clone(),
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
        let mut path = PeerPath::default();
        path.relay = Some("shed".to_owned());
        let lines = peer_table(&[peer("attic", true), peer("cellar", false)], &[path], Detail::Brief);
        assert!(lines[1].ends_with("relayed by shed") && !lines[1].contains("lost"), "{lines:?}");
        assert!(lines[2].starts_with("cellar") && lines[2].contains("lost for 1 m 5 s"), "{lines:?}");
    }
}
