//! Exchanges the table of pins with peers. Unlike other control requests, this one needs no primary.

use std::collections::BTreeMap;
use std::time::Duration;

use sustain_failover::pins::PinReport;
use sustain_proto::NodeId;
use sustain_proto::wire::{Call, Reply};
use tokio::task::JoinSet;

use super::client::ControlClient;
use super::envelope::Note;

/// A peer's answer to this node's pins.
#[derive(Debug)]
pub(crate) enum PinAnswer {
    /// The peer has merged the pins, and updated its store.
    Report(PinReport),
    /// The peer does not run the service.
    NoService,
}

impl ControlClient<'_> {
    pub(crate) fn reachable_peers(&self) -> Vec<NodeId> {
        self.cluster.peers().into_iter().filter(|it| it.reachable).map(|it| it.peer.id).collect()
    }

    /// Sends this node's report to peers, and returns the answers that arrive in time.
    pub(crate) async fn exchange_pins(
        &self,
        report: &PinReport,
        peers: Vec<NodeId>,
        timeout: Duration,
    ) -> BTreeMap<NodeId, PinAnswer> {
        let Ok(key) = self.key() else { return BTreeMap::new() };
        let own = self.cluster.node_id();
        let note = Note { from: own, payload: report.encode() };
        let mut calls = JoinSet::new();
        for peer in peers {
            let call = Call::Control(note.seal(&key, peer, rand::random()));
            let cluster = self.cluster.clone();
            let service = self.handle.name().clone();
            calls.spawn(async move {
                let answer = match cluster.call(peer, service, call, timeout).await {
                    Ok(Reply::NoService) => PinAnswer::NoService,
                    Ok(Reply::Control(reply)) => {
                        let note = Note::open(&key, own, &reply).filter(|note| note.from == peer)?;
                        PinAnswer::Report(PinReport::decode(&note.payload)?)
                    }
                    _ => return None,
                };
                Some((peer, answer))
            });
        }
        calls.join_all().await.into_iter().flatten().collect()
    }

    /// Merges the pins of a peer that has the service's key, and answers with this node's.
    pub(crate) async fn answer_pins(&self, request: &[u8]) -> Option<Vec<u8>> {
        let key = self.key().ok()?;
        let own = self.cluster.node_id();
        let note = Note::open(&key, own, request)?;
        let report = self.handle.merge_pins(PinReport::decode(&note.payload)?.table).await?;
        Some(Note { from: own, payload: report.encode() }.seal(&key, note.from, rand::random()))
    }
}
