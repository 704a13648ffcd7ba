//! A replica without a file, for simulators.

use sustain_proto::wire::SnapshotSummary;

use crate::protocol::messages::{Reply, Request};
use crate::protocol::replica::Replica;

/// A replica that keeps its entries in memory.
#[derive(Debug)]
pub struct MemoryReplica(Replica);

impl MemoryReplica {
    /// Creates an empty replica. Another incarnation is another voter.
    #[must_use]
    pub const fn new(incarnation: u64) -> Self {
        Self(Replica::new(incarnation))
    }

    /// Answers a request as [`LogFile::handle`](crate::LogFile::handle) does.
    pub fn handle(&mut self, request: &Request, held: &[SnapshotSummary]) -> Reply {
        if let Some(record) = self.0.decide(request, held) {
            self.0.apply(record);
        }
        self.0.answer(request, held)
    }
}

impl Default for MemoryReplica {
    fn default() -> Self {
        Self::new(0)
    }
}
