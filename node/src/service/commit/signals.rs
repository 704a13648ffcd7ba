//! What the proxy and the driver tell the VM thread's pacer. They share flags instead of sending commands, because
//! the thread may be busy with a snapshot for a long time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use sustain_failover::pacing::Observation;

use super::shared_log::SharedLog;

#[derive(Debug, Default)]
pub(crate) struct Signals {
    is_active: AtomicBool,
    /// The connections whose last bytes went to the guest.
    unanswered: AtomicUsize,
    is_unsettled: AtomicBool,
    wants_sync: AtomicBool,
    has_operator: AtomicBool,
    is_only_store: AtomicBool,
    unsynced_seq: Mutex<Option<u64>>,
    durable_seq: Mutex<Option<u64>>,
    replica_free_bytes: Mutex<Vec<u64>>,
    pub(crate) log: Arc<SharedLog>,
}

impl Signals {
    /// Something has happened that the next snapshot must save, or that waits for it.
    pub(crate) fn note_activity(&self) {
        self.is_active.store(true, Ordering::SeqCst);
    }

    /// Bytes have passed on a client's connection, or it has ended. `is_unanswered` belongs to that connection.
    pub(super) fn note_traffic(&self, is_unanswered: &mut bool, is_input: bool) {
        match (std::mem::replace(is_unanswered, is_input), is_input) {
            (false, true) => {
                self.unanswered.fetch_add(1, Ordering::SeqCst);
                self.note_activity();
            }
            (true, false) => {
                // In this order, an observation in between still finds a reason for a snapshot.
                self.note_activity();
                self.unanswered.fetch_sub(1, Ordering::SeqCst);
            }
            _ => self.note_activity(),
        }
    }

    /// Whether there has been activity that the pacer has not seen yet.
    pub(crate) fn has_activity(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    /// Whether the last bytes of some connection went to the guest.
    pub(crate) fn has_unanswered(&self) -> bool {
        self.unanswered.load(Ordering::SeqCst) > 0 || self.log.gateway().is_some_and(|it| it.has_unanswered())
    }

    /// Asks that the guest syncs before its next snapshot, if that will lack its memory.
    pub(crate) fn request_sync(&self) {
        self.wants_sync.store(true, Ordering::SeqCst);
    }

    pub(crate) fn wants_sync(&self) -> bool {
        self.wants_sync.load(Ordering::SeqCst)
    }

    /// Records the snapshot before which the guest did not sync on request, or with `None` that the last one has its
    /// cached writes.
    pub(crate) fn set_unsynced_seq(&self, seq: Option<u64>) {
        *self.unsynced_seq.lock() = seq;
    }

    pub(crate) fn unsynced_seq(&self) -> Option<u64> {
        *self.unsynced_seq.lock()
    }

    pub(crate) fn take_sync_request(&self) -> bool {
        self.wants_sync.swap(false, Ordering::SeqCst)
    }

    /// An operator runs a command in the guest.
    pub(crate) fn note_operator(&self) {
        self.has_operator.store(true, Ordering::SeqCst);
    }

    pub(crate) fn take_operator(&self) -> bool {
        self.has_operator.swap(false, Ordering::SeqCst)
    }

    /// Peers have come or gone.
    pub(crate) fn note_unsettled(&self) {
        self.is_unsettled.store(true, Ordering::SeqCst);
    }

    /// See [`Observation::durable_seq`].
    pub(crate) fn set_durable_seq(&self, seq: Option<u64>) {
        *self.durable_seq.lock() = seq;
    }

    pub(crate) fn set_only_store(&self, is_only: bool) {
        self.is_only_store.store(is_only, Ordering::SeqCst);
    }

    /// Whether no other member of the cluster, reachable or not, stores snapshots.
    pub(crate) fn is_only_store(&self) -> bool {
        self.is_only_store.load(Ordering::SeqCst)
    }

    pub(crate) fn set_replica_free_bytes(&self, bytes: Vec<u64>) {
        *self.replica_free_bytes.lock() = bytes;
    }

    /// The free space of each reachable standby.
    pub(crate) fn replica_free_bytes(&self) -> Vec<u64> {
        self.replica_free_bytes.lock().clone()
    }

    /// Whether enough peers can store snapshots for new ones to become durable.
    pub(crate) fn has_peers(&self) -> bool {
        self.durable_seq.lock().is_some()
    }

    /// Returns what has happened since the last call.
    pub(crate) fn take(&self, disk_written_bytes: Option<u64>) -> Observation {
        Observation {
            is_active: self.is_active.swap(false, Ordering::SeqCst),
            has_unanswered: self.has_unanswered(),
            is_logged: self.log.backlog().is_some(),
            is_unsettled: self.is_unsettled.swap(false, Ordering::SeqCst),
            disk_written_bytes,
            durable_seq: *self.durable_seq.lock(),
        }
    }
}
