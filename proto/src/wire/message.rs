//! Messages that have no response.

use serde::{Deserialize, Serialize};

use super::Heartbeat;
use crate::{Record, ServiceName, Signed};

/// One-way messages on the control lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A liveness probe.
    Probe {
        /// Echoed in the reply.
        nonce: u64,
    },
    /// The reply to a probe.
    ProbeReply {
        /// The probe's nonce.
        nonce: u64,
    },
    /// The primary is alive.
    Heartbeat(Heartbeat),
    /// A digest of the sender's roster. A peer with a different digest requests the facts that it lacks.
    Roster {
        /// The hash of all facts.
        digest: [u8; 32],
        /// Whether this answers another digest, in which case it is not answered.
        is_reply: bool,
        /// The sender's own record, on a new connection: its address may have changed, so peers cannot request it.
        record: Option<Box<Signed<Record>>>,
    },
    /// The sender runs a copy of this service alongside the primary.
    Copy {
        /// The service.
        service: ServiceName,
    },
}
