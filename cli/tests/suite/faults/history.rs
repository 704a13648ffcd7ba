//! Logic: the record of what the clients and the nemesis did. Times are milliseconds since the cluster's start.

use std::ops::Range;

/// One attempt to write. Its index in the history is the value written, so values are unique.
#[derive(Debug, Clone, Copy)]
pub(super) struct Write {
    /// The node that the client was connected to.
    pub(super) node: u8,
    pub(super) sent_ms: u64,
    pub(super) acknowledged_ms: Option<u64>,
    /// Whether a mark that covers the write was reported durable.
    pub(super) durable: bool,
}

/// One fault as it was carried out.
#[derive(Debug, Clone, Default)]
pub(super) struct Injection {
    /// The primary before the fault.
    pub(super) primary: u8,
    /// The nodes that had clients.
    pub(super) clients: Vec<u8>,
    /// When the fault was fully in effect.
    pub(super) at_ms: u64,
    /// One side of the partition; empty for other faults.
    pub(super) side: Vec<u8>,
    /// The periods in which that side was cut off.
    pub(super) cuts_ms: Vec<Range<u64>>,
    /// Nodes that were killed and down at the same time.
    pub(super) killed: Vec<u8>,
    pub(super) frozen: Option<u8>,
}

/// The state of the cluster after it has recovered from a fault.
#[derive(Debug, Clone, Default)]
pub(super) struct Observation {
    /// The values in the running service.
    pub(super) running: Vec<usize>,
    /// The values in each retained branch that was read.
    pub(super) retained: Vec<Vec<usize>>,
    /// One for each node.
    pub(super) reports: Vec<Report>,
}

/// How a node reports conflicts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// The length of `conflicts` in its status.
    pub(super) conflicts: usize,
    /// Whether `problem`, the metric and `status --check` all show a conflict.
    pub(super) alerts: bool,
}

impl Observation {
    pub(super) fn conflicts(&self) -> usize {
        self.reports.iter().map(|report| report.conflicts).max().unwrap_or(0)
    }

    pub(super) fn is_reported_everywhere(&self) -> bool {
        self.conflicts() > 0 && self.reports.iter().all(|report| report.conflicts > 0 && report.alerts)
    }
}
