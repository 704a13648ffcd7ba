//! The interface through which a node delays a guest's outbound traffic, and its writes to the disk.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use sustain_proto::DiskChange;

/// Delays a guest's output until a checkpoint that includes it is committed.
pub trait OutputHold: Send + Sync + Debug {
    /// Returns the ticket of the checkpoint that the guest's output so far must wait for, and requests that checkpoint.
    /// Tickets never decrease. Cheap.
    fn ticket(&self) -> u64;
    /// Output with a ticket up to this one may leave. Never decreases. Cheap.
    fn released(&self) -> u64;
    /// Calls `wake` whenever `released` has grown, as long as it can be upgraded.
    fn watch(&self, wake: Weak<dyn Fn() + Send + Sync>);

    /// Describes the update that runs now, some of whose connections need no ticket.
    fn passage(&self) -> Option<Passage> {
        None
    }

    /// Is called when a guest on the LAN has sent data to another machine.
    fn note_lan_traffic(&self) {}

    /// Is called before a flush of the disk completes. On return, the earlier writes are committed, or all later
    /// tickets cover them.
    fn flush(&self) {}

    /// Waits until the guest may change more of its disk, and returns the number of bytes. During a pause, zero
    /// postpones the write until the guest resumes.
    fn admit(&self, _change: DiskChange) -> u64 {
        u64::MAX
    }

    /// Is called before and after QEMU stops the guest, which it completes only after the writes in flight.
    fn set_pausing(&self, _is_pausing: bool) {}

    /// The size into which a QEMU that connects now should divide its disk requests.
    fn request_bytes_max(&self) -> u64 {
        u64::MAX
    }
}

/// An [`OutputHold`] in a spec. Two are equal if they are the same object.
#[derive(Debug, Clone)]
pub struct SharedHold(pub Arc<dyn OutputHold>);

impl PartialEq for SharedHold {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedHold {}

/// The connections that may pass while an update is on trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Passage {
    /// Identifies the update.
    pub update: u64,
    /// Whether all connections pass that the guest opens during the update.
    pub may_download: bool,
    /// Whether the connections of the guest's kernel to NFS and SMB servers pass, including earlier ones.
    pub has_shares: bool,
}
