//! Notices: changes in a service's lifecycle, for the status page.

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;

/// A notice of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Counts up from 1, separately from the numbers of events.
    pub number: u64,
    /// Wall clock in milliseconds since 1970.
    pub time_ms: u64,
    /// The service.
    pub service: ServiceName,
    /// What happened.
    pub kind: NoticeKind,
    /// A one-line description, without the service's name.
    pub what: String,
}

/// The kinds of [`Notice`]. The primary reports them, unless the variant says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NoticeKind {
    /// The service booted from a snapshot's disk, without its memory.
    ColdBoot,
    /// An operator returned the service to an earlier snapshot.
    RolledBack,
    /// The service was stopped, or its guest powered off.
    Stopped,
    /// The service was started or restarted.
    Started,
    /// There is no primary, and only an operator's command can change that. Every node reports this.
    AwaitsOperator,
    /// The guest reboots because it has panicked, or has failed its probe on every node.
    Reboot,
    /// An update was committed.
    Updated,
    /// An update did not become healthy, and was undone.
    UpdateUndone,
}
