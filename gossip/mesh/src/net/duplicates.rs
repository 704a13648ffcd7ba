//! Detects a second process that uses a member's key, refuses it, and reports it.
//!
//! Each process puts a random instance number into the TLS server name of its calls. Releases that predate this
//! ignore the name. A call from a new instance is admitted only if the previous instance no longer responds.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;
use sustain_proto::NodeId;
use sustain_proto::wire::{Lane, Message};
use tokio::time::{Instant, sleep, timeout};

use crate::config::tuning::Tuning;
use crate::limits;
use crate::net::Net;
use crate::net::duplicate_log::{Duplicate, Findings};
use crate::net::tls;
use crate::net::{frames, quic};

/// Prefix of the server name in the calls of a process that has withdrawn. Such a call only asks whether the
/// incumbent still runs. It is never admitted, so a restart of a peer or of the incumbent does not let the copy in.
const WITHDRAWN: &str = "withdrawn.";

const WITHDRAWN_REASON: &[u8] = b"withdrawn as a duplicate";

/// This process's instance number and findings.
pub struct Duplicates {
    instance: u64,
    started: Instant,
    findings: Mutex<Findings>,
}

impl Duplicates {
    /// `instance` must be random.
    pub fn new(instance: u64, tuning: &Tuning) -> Self {
        let lifetime_ms = tuning.idle_timeout_ms.saturating_add(tuning.retry_ms_max);
        // With jitter: if both processes have withdrawn, one must return first.
        let jitter_ms = instance % lifetime_ms.max(1);
        let withdrawal_ms =
            lifetime_ms.saturating_mul(limits::WITHDRAWAL_LIFETIMES).saturating_add(jitter_ms);
        Self {
            instance,
            started: Instant::now(),
            findings: Mutex::new(Findings::new(lifetime_ms, withdrawal_ms)),
        }
    }

    /// The TLS server name for this process's next call.
    pub(crate) fn server_name(&self) -> String {
        let prefix = if self.withdrawn().is_some() { WITHDRAWN } else { "" };
        format!("{prefix}{:016x}.{}", self.instance, tls::SERVER_NAME)
    }

    pub fn withdrawn(&self) -> Option<Duplicate> {
        self.findings.lock().withdrawn(self.now_ms())
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// One message for each duplicate identity that is currently known.
pub fn describe_all(net: &Net) -> Vec<String> {
    let duplicates = &net.duplicates;
    let mut found = duplicates.findings.lock().current(duplicates.now_ms());
    found.extend(duplicates.withdrawn().map(|duplicate| (net.id, duplicate)));
    found.into_iter().map(|(node, duplicate)| describe(net, node, duplicate)).collect()
}

fn describe(net: &Net, node: NodeId, Duplicate { incumbent, copy }: Duplicate) -> String {
    let finding = if node != net.id {
        let name = net.peers.get(&node).map_or_else(|| node.short(), |peer| peer.name);
        format!("a process at {copy} uses the key of {name}, which runs at {incumbent}, and is refused")
    } else if net.duplicates.withdrawn().is_some() {
        format!("this node is refused because a node with the same key runs at {incumbent}")
    } else {
        format!("a process at {copy} uses the key of this node and is refused")
    };
    format!(
        "duplicate identity: {finding}; stop one of the two, and add machines with `snapctl invite` and \
         `snapctl join` instead of copying a node's directory"
    )
}

fn report(net: &Net, node: NodeId, duplicate: Duplicate) {
    let is_new = net.duplicates.findings.lock().record(node, duplicate, net.duplicates.now_ms());
    if is_new {
        tracing::warn!("{}", describe(net, node, duplicate));
    }
}

/// The server name of an incoming call; none if the caller's release sends no instance number.
fn caller_name(connection: &Connection) -> Option<String> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    data.server_name.filter(|name| name != tls::SERVER_NAME)
}

/// Closes an incoming call, and returns true, if either end is a duplicate.
pub async fn refuse(net: &Net, peer: NodeId, call: &Connection) -> bool {
    if net.duplicates.withdrawn().is_some() {
        call.close(quic::CLOSE_REFUSED, WITHDRAWN_REASON);
        return true;
    }
    let Some(name) = caller_name(call) else { return false };
    let instance = name.strip_prefix(WITHDRAWN).unwrap_or(&name);
    // A new instance at the same address is a restart.
    let incumbent = net.inbound.live(peer, Lane::Control).filter(|known| {
        caller_name(known).as_deref() != Some(instance) && known.remote_address() != call.remote_address()
    });
    if let Some(incumbent) = incumbent
        && responds(net, peer, &incumbent).await
    {
        let real = |connection: &Connection| net.paths.real(connection.remote_address());
        let duplicate = Duplicate { incumbent: real(&incumbent), copy: real(call) };
        call.close(quic::CLOSE_DUPLICATE, &duplicate.encode());
        // A lost notice is repeated at the copy's next call.
        let _ = incumbent.send_datagram(duplicate.encode().into());
        report(net, peer, duplicate);
        return true;
    }
    let is_withdrawn = name.starts_with(WITHDRAWN);
    if is_withdrawn {
        call.close(quic::CLOSE_REFUSED, WITHDRAWN_REASON);
    }
    is_withdrawn
}

/// Whether the process that dialled this control connection acknowledges data sent now. Recent traffic from it
/// would prove nothing: it may have crashed since.
async fn responds(net: &Net, peer: NodeId, connection: &Connection) -> bool {
    let acknowledged = async {
        let mut stream = connection.open_uni().await.ok()?;
        // The only message allowed in this direction. Every release ignores a reply that matches no probe.
        let message = Message::ProbeReply { nonce: 0 };
        frames::write(&mut stream, &message, Lane::Control.frame_bytes_max()).await.ok()?;
        stream.finish().ok()?;
        stream.stopped().await.ok()
    };
    // The full timeout is only for a peer that has answered its probes until now.
    let lost = async {
        let interval = Duration::from_millis(net.tuning.probe_interval_ms);
        sleep(interval + 2 * connection.rtt()).await;
        while net.reachability.reachable(&peer) {
            sleep(interval).await;
        }
    };
    let limit = Duration::from_millis(net.tuning.probe_timeout_ms);
    tokio::select! {
        biased;
        result = timeout(limit, acknowledged) => matches!(result, Ok(Some(_))),
        () = lost => false,
    }
}

/// Handles a peer's refusal of this process.
pub fn refused(net: &Net, by: NodeId, reason: &[u8]) {
    let Some(duplicate) = Duplicate::decode(reason) else { return };
    let peers = net.peers.ids();
    let accepting = peers.iter().copied().filter(|peer| net.reachability.reachable(peer)).collect();
    let now_ms = net.duplicates.now_ms();
    if !net.duplicates.findings.lock().refused(by, duplicate, accepting, now_ms) {
        return;
    }
    tracing::warn!("{}", describe(net, net.id, duplicate));
    // Peers that admitted this process can then admit the other one.
    net.links.close_all(quic::CLOSE_REFUSED, WITHDRAWN_REASON);
    for peer in peers {
        net.inbound.close(peer, quic::CLOSE_REFUSED, WITHDRAWN_REASON);
    }
}

/// Receives a peer's notices that it has refused a copy of this node.
pub(crate) async fn receive_notices(net: Arc<Net>, peer: NodeId) {
    loop {
        if let Some(connection) = net.links.live(peer, Lane::Control) {
            while let Ok(notice) = connection.read_datagram().await {
                if let Some(duplicate) = Duplicate::decode(&notice) {
                    report(&net, net.id, duplicate);
                }
            }
        }
        sleep(Duration::from_millis(net.tuning.retry_ms_max)).await;
    }
}
