//! Takes a VM's checkpoints, and writes snapshots from them in the background.
//!
//! The VM tracks its changes since the last checkpoint. Those between the last snapshot and that checkpoint are in
//! the overlay, so every snapshot must include them.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sustain_log::internal::{add_reads, allow_copies, copied_bytes, unsaved_chunks};
use sustain_log::{Capture, CaptureError, Changes, CheckpointKey, Overlay};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Held, RegionName};
use sustain_store::{Push, PushError, PushReport, PushRequest, RegionSource, Store};
use sustain_vmdriver::{SnapshotError, SnapshotScope, SnapshotSink, SnapshotTimings, Vm};

use super::ingest::ingest_unsaved;
use crate::limits;
use crate::service::output::{Epoch, SharedLog};

pub(super) type Failure = Box<dyn Error + Send + Sync>;

/// How much of a VM a checkpoint or a snapshot captures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// The VM as it is. With `has_copies`, a checkpoint may have log format 2.
    Whole { has_copies: bool },
    /// See [`Vm::cut`].
    Cut { memory_bytes: Option<u64> },
}

impl Extent {
    pub(super) fn capture(
        self,
        vm: &mut dyn Vm,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<SnapshotTimings, SnapshotError> {
        match self {
            Self::Whole { .. } => vm.snapshot(scope, sink),
            Self::Cut { memory_bytes } => vm.cut(scope, memory_bytes, sink),
        }
    }
}

pub(super) struct Recorder {
    pub(super) overlay: Overlay,
    /// The leader whose log ends in the overlay's state, and the key of its checkpoints. Without them the log can
    /// continue only at a snapshot.
    pub(super) log: Option<(Epoch, CheckpointKey)>,
}

struct Sink<'a> {
    overlay: &'a Overlay,
    capture: Capture,
    has_copies: bool,
    needs_snapshot: bool,
}

impl SnapshotSink for Sink<'_> {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Failure> {
        let added = self.capture.add(self.overlay, name, source, changed);
        self.needs_snapshot |= matches!(added, Err(CaptureError::NeedsSnapshot));
        Ok(added?)
    }

    fn guest_reads(&mut self, name: &RegionName, source: &dyn RegionSource, ranges: &[Range<u64>]) {
        if self.has_copies && !ranges.is_empty() {
            add_reads(&mut self.capture, name, source, ranges);
        }
    }
}

impl Recorder {
    /// Takes a checkpoint and appends it to the log. Returns none if only a snapshot can commit the VM's changes.
    pub(super) fn checkpoint(
        &mut self,
        vm: &mut dyn Vm,
        log: &SharedLog,
        snapshot: Option<Held>,
        extent: Extent,
    ) -> Result<Option<SnapshotTimings>, Failure> {
        let Some((epoch, key)) = &self.log else { return Ok(None) };
        let (began, ticket) = (Instant::now(), log.begin());
        let has_copies = extent == Extent::Whole { has_copies: true };
        let unsaved_before = matches!(extent, Extent::Cut { .. }).then(|| unsaved_chunks(&self.overlay));
        allow_copies(&mut self.overlay, has_copies);
        let mut sink =
            Sink { overlay: &self.overlay, capture: Capture::default(), has_copies, needs_snapshot: false };
        let timings = extent.capture(vm, SnapshotScope::Changes, &mut sink);
        let taken = match (timings, sink.needs_snapshot) {
            (_, true) => None,
            (timings, false) => Some((timings?, sink.capture)),
        };
        let encoded =
            taken.and_then(|(timings, capture)| Some((timings, self.overlay.commit(capture, key).ok()?)));
        let Some((timings, payload)) = encoded else {
            self.log = None;
            return Ok(None);
        };
        let bytes = payload.len() as u64;
        // Like copies, the discards and scattered writes of a cut cost a replay far more memory than the log shows.
        let added_chunks =
            unsaved_before.map_or(0, |before| unsaved_chunks(&self.overlay).saturating_sub(before));
        log.count_copies(copied_bytes(&self.overlay) + (added_chunks * CHUNK_BYTES) as u64);
        log.append(*epoch, ticket, payload, snapshot);
        snapshot.into_iter().for_each(|snapshot| self.overlay.mark(snapshot));
        let mut meter = log.meter.lock();
        (meter.checkpoints, meter.checkpoint_bytes) = (meter.checkpoints + 1, meter.checkpoint_bytes + bytes);
        meter.pause_ms.add(timings.pause_ms);
        meter.capture_ms.add(began.elapsed().as_secs_f64() * 1e3);
        drop(meter);
        vm.committed();
        Ok(Some(timings))
    }
}

/// The parent of a snapshot is gone or damaged, so the snapshot must be read from the VM.
#[derive(Debug, thiserror::Error)]
#[error("the previous snapshot cannot be continued")]
pub(super) struct NoParent;

/// A snapshot that is being written from an overlay. Dropping it waits for the end.
pub(super) struct BackgroundPush(Option<JoinHandle<()>>, Receiver<Pushed>);

pub(super) type Pushed = Result<(PushReport, Changes), Failure>;

/// Begins a push. Waits up to `patience` while other work, such as the pruning of an older generation, holds the
/// service's snapshots.
pub(crate) fn begin_push(
    store: &Store,
    request: &PushRequest,
    patience: Duration,
) -> Result<Push, PushError> {
    let began = Instant::now();
    loop {
        match store.begin_push(request.clone()) {
            Err(PushError::Busy { .. }) if began.elapsed() < patience => thread::sleep(limits::BUSY_PAUSE),
            outcome => return outcome,
        }
    }
}

fn push(store: &Store, request: &PushRequest, changes: Changes) -> Pushed {
    let mut push = begin_push(store, request, limits::BUSY_PATIENCE)?;
    if !push.continues() {
        return Err(NoParent.into());
    }
    push.leave_half_the_cores();
    changes.regions.iter().try_for_each(|(name, region)| ingest_unsaved(&mut push, name, region))?;
    Ok((push.commit()?, changes))
}

impl BackgroundPush {
    pub(super) fn start(
        store: Store,
        request: PushRequest,
        changes: Changes,
        log: Arc<SharedLog>,
    ) -> std::io::Result<Self> {
        let (sender, outcome) = sync_channel(1);
        let thread = thread::Builder::new().name("snapshot".to_owned()).spawn(move || {
            // The receiver outlives the thread.
            let _ = sender.send(push(&store, &request, changes));
            log.wake_vm();
        })?;
        Ok(Self(Some(thread), outcome))
    }

    /// The outcome, if there is one within `wait`.
    pub(super) fn outcome(&self, wait: Duration) -> Option<Pushed> {
        match self.1.recv_timeout(wait) {
            Err(RecvTimeoutError::Timeout) => None,
            outcome => Some(outcome.unwrap_or_else(|_| Err("the snapshot's thread has failed".into()))),
        }
    }
}

impl Drop for BackgroundPush {
    fn drop(&mut self) {
        // A panic has been reported as the outcome.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
