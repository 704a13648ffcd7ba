//! Searches the LAN for unreachable peers, with multicast DNS. An answer proves nothing: it gives the path finder an
//! address to ping, and only a pong with the peer's signature selects a path.
//!
//! The mDNS library keeps every record that it receives, from anyone. It therefore runs in a short-lived process with
//! little memory, whose program is in `search`.

pub mod search;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;

use sustain_proto::NodeId;
use sustain_proto::address::is_private;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::limits;
use crate::net::Net;
use crate::net::paths::host;

/// The name under which a node appears on the LAN. It reveals neither the node's key nor its cluster.
fn name_of(node: NodeId) -> String {
    let hash = blake3::derive_key("sustain 2027 mdns instance name v1", node.as_bytes());
    format!("sustain-{}", &blake3::Hash::from_bytes(hash).to_hex()[..16])
}

/// Whether a node may have moved within a LAN. One that still has its public address is found there, and should not
/// open another port to the Internet.
fn may_have_moved(listed: IpAddr, bound: IpAddr, is_listed_local: bool) -> bool {
    let is_loopback = listed.to_canonical().is_loopback() || bound.to_canonical().is_loopback();
    !is_loopback && (is_private(listed) || !is_listed_local)
}

/// Searches whenever a peer is missing, until the cluster stops. `listed` is this node's address in the roster.
pub async fn run(net: Arc<Net>, command: Vec<OsString>, listed: SocketAddr, bound: SocketAddr) {
    let Some((program, arguments)) = command.split_first() else { return };
    let mut has_warned = false;
    loop {
        sleep(limits::DISCOVERY_PAUSE).await;
        if !misses_peer(&net) || !may_have_moved(listed.ip(), bound.ip(), host::is_local(listed.ip())) {
            continue;
        }
        let mut command = Command::new(program);
        command.args(arguments).arg(bound.to_string());
        tokio::select! {
            error = search(&net, command) => {
                if !has_warned {
                    tracing::warn!(%error, "the search of the LAN has failed, and will be repeated");
                }
                has_warned = true;
            }
            _ = timeout(limits::DISCOVERY_TIME_MAX, until_all_are_found(&net)) => has_warned = false,
        }
    }
}

fn misses_peer(net: &Net) -> bool {
    let peers = net.peers.list();
    peers.iter().any(|peer| !peer.address.ip().is_loopback() && !net.reachability.reachable(&peer.id))
}

async fn until_all_are_found(net: &Net) {
    while misses_peer(net) {
        sleep(limits::DISCOVERY_PAUSE).await;
    }
}

/// Starts the searching process, and passes on what it finds. Dropping the future kills the process.
async fn search(net: &Net, mut command: Command) -> io::Error {
    let peers: BTreeMap<String, NodeId> = net.peers.ids().into_iter().map(|id| (name_of(id), id)).collect();
    command.arg(name_of(net.id)).args(peers.keys());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // The signal of a terminal's Ctrl-C is meant for the node alone.
    let mut child = match command.process_group(0).kill_on_drop(true).spawn() {
        Ok(child) => child,
        Err(error) => return error,
    };
    if let Some(output) = child.stdout.take() {
        let mut lines = BufReader::new(output).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let mut words = line.split(' ');
            if let Some(peer) = words.next().and_then(|name| peers.get(name)) {
                net.paths.discovered(*peer, words.filter_map(|word| word.parse().ok()).collect());
            }
        }
    }
    match child.wait_with_output().await {
        Ok(end) => {
            io::Error::other(format!("{}: {}", end.status, String::from_utf8_lossy(&end.stderr).trim()))
        }
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_on_loopback_or_at_a_public_address_do_not_search() {
        for (listed, bound, is_listed_local, expected) in [
            ("192.168.1.2", "::", true, true),
            ("192.168.1.2", "::", false, true),
            ("192.0.2.1", "::", false, true),
            ("192.0.2.1", "::", true, false),
            ("127.0.0.1", "::", true, false),
            ("192.168.1.2", "::1", false, false),
        ] {
            let found = may_have_moved(listed.parse().unwrap(), bound.parse().unwrap(), is_listed_local);
            assert_eq!(found, expected, "{listed} on {bound}");
        }
    }

    /// Other releases look for this name.
    #[test]
    fn the_name_is_frozen() {
        assert_eq!(name_of(NodeId::from_bytes([0x11; 32])), "sustain-99aa73b92957a416");
    }
}
