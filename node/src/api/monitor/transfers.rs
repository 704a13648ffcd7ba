//! The progress of large transfers, such as the first copy of a service to another node.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use sustain_gossip::ReplicationStatus;
use sustain_proto::ServiceName;
use sustain_proto::human::Size;

use crate::api::admin::AdminState;
use crate::clock::duration;

/// A node that has a snapshot of a service already is listed only if it lacks this much of the newest one.
const MISSING_BYTES_MIN: u64 = 16 << 20;

/// A node that is still receiving its share of a service's newest snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The service.
    pub service: ServiceName,
    /// The name of the receiving node.
    pub node: String,
    /// The bytes that it has.
    pub bytes_done: u64,
    /// The size of its share.
    pub bytes_total: u64,
    /// Its recent download rate; 0 if it is unknown.
    pub bytes_per_second: u64,
    /// The time that the rest takes at that rate, in milliseconds.
    pub remaining_ms: Option<u64>,
}

impl Transfer {
    /// Returns none if too little is missing to report. The figures come from a peer.
    fn new(
        service: &ServiceName,
        node: String,
        (bytes_done, bytes_total): (u64, u64),
        bytes_per_second: u64,
        is_first: bool,
    ) -> Option<Self> {
        let missing_bytes = bytes_total.saturating_sub(bytes_done);
        (missing_bytes >= if is_first { 1 } else { MISSING_BYTES_MIN }).then(|| Self {
            service: service.clone(),
            node,
            bytes_done,
            bytes_total,
            bytes_per_second,
            remaining_ms: missing_bytes.saturating_mul(1_000).checked_div(bytes_per_second),
        })
    }
}

/// One sentence, without its full stop.
impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, node, bytes_done, bytes_total, .. } = self;
        let percent = u128::from(*bytes_done) * 100 / u128::from(*bytes_total).max(1);
        write!(
            f,
            "copying {service} to {node}: {} of {} ({percent}%)",
            Size(*bytes_done),
            Size(*bytes_total)
        )?;
        match self.remaining_ms {
            Some(ms) => write!(f, " at {}/s, about {} left", Size(self.bytes_per_second), duration(ms)),
            None => f.write_str(", time remaining unknown"),
        }
    }
}

/// The transfers to this node, and to the peers of the services whose primary it is.
pub(crate) async fn transfers(state: &AdminState, keeping: Option<&ReplicationStatus>) -> Vec<Transfer> {
    let stored =
        keeping.iter().flat_map(|keeping| &keeping.newest).map(|newest| newest.level.service.clone());
    let mut services: BTreeSet<ServiceName> = stored.collect();
    services.extend(state.services().iter().map(|service| service.name().clone()));
    let (peers, own, mut all) = (state.cluster.peers(), state.cluster.node_id(), Vec::new());
    for service in &services {
        let progress = state.cluster.progress(service).await;
        all.extend(progress.into_iter().flat_map(|progress| progress.replicas).filter_map(|replica| {
            let peer = peers.iter().find(|status| status.peer.id == replica.node && status.reachable);
            let name = if replica.node == own { &state.config.name } else { &peer?.peer.name };
            let bytes = (replica.bytes_done, replica.bytes_total);
            Transfer::new(service, name.clone(), bytes, replica.bytes_per_second, replica.newest.is_none())
        }));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_first_and_large_transfers_are_described() {
        let text = |bytes, rate, is_first| {
            Transfer::new(&"mail".parse().unwrap(), "attic".to_owned(), bytes, rate, is_first)
                .map(|it| it.to_string())
        };
        assert_eq!(
            text((1 << 30, 4 << 30), 1 << 20, false).unwrap(),
            "copying mail to attic: 1.0 GiB of 4.0 GiB (25%) at 1.0 MiB/s, about 52 min left"
        );
        assert!(text((0, 1 << 20), 0, true).unwrap().ends_with("(0%), time remaining unknown"));
        assert!(text((0, u64::MAX), 1, false).is_some());
        assert_eq!(
            [text((0, 1 << 20), 1, false), text((9, 9), 1, true), text((9, 0), 1, true)],
            [None, None, None]
        );
    }
}
