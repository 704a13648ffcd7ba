//! Takes a VM's checkpoints, and appends them to the log.
//!
//! The VM tracks its changes since the last checkpoint. Those between the last snapshot and that checkpoint are in
//! the overlay, so every snapshot must include them. Writes from a disk's stream are the exception: the disk remembers
//! their ranges, and a snapshot reads them from there.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use sustain_log::{Capture, CaptureError, CheckpointKey, Overlay, Sealer};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Held, RegionName};
use sustain_store::RegionSource;
use sustain_vmdriver::{
    FrozenRegion, REGION_DISK, SnapshotError, SnapshotScope, SnapshotSink, SnapshotTimings, Vm, WriteSource,
    Writes,
};

use super::shared_log::{Epoch, SharedLog};
use crate::limits;

pub(crate) type Failure = Box<dyn Error + Send + Sync>;

/// How much of a VM a checkpoint or a snapshot captures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// The VM as it is. With `has_copies`, a checkpoint may encode pages as copies of others.
    Whole { has_copies: bool },
    /// See [`Vm::cut`].
    Cut { memory_bytes: Option<u64> },
}

impl Extent {
    pub(crate) fn capture(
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

pub(crate) struct Recorder {
    pub(crate) overlay: Overlay,
    /// The leader whose log ends in the overlay's state, and the key of its checkpoints. Without them the log can
    /// continue only at a snapshot.
    pub(crate) log: Option<(Epoch, CheckpointKey)>,
    /// The VM's changes since the last checkpoint, if that was a cut and they consist of its disk's writes.
    pub(crate) writes: Option<Arc<dyn WriteSource>>,
    pub(crate) sealer: Sealer,
    /// Whether the last large checkpoint had whole chunks for the most part.
    pub(crate) is_bulk: bool,
}

/// A frozen disk, whose changes a snapshot needs besides those in the overlay.
pub(crate) type FrozenDisk = (RegionName, Box<dyn FrozenRegion>);

/// A checkpoint that has been appended to the log.
pub(crate) struct Checkpoint {
    pub(crate) timings: SnapshotTimings,
    pub(crate) disk: Option<FrozenDisk>,
}

/// A checkpoint that has begun.
#[derive(Clone, Copy)]
struct Begun {
    at: Instant,
    ticket: u64,
    /// For a cut, the unsaved chunks before it.
    unsaved_chunks: Option<usize>,
}

struct Sink<'a> {
    overlay: &'a Overlay,
    capture: Capture,
    has_copies: bool,
    needs_snapshot: bool,
    disk: Option<FrozenDisk>,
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
            self.capture.add_reads(name, source, ranges);
        }
    }

    fn takes_writes(&self) -> bool {
        true
    }

    fn writes(
        &mut self,
        name: &RegionName,
        writes: &Writes,
        frozen: Box<dyn FrozenRegion>,
    ) -> Result<(), Failure> {
        self.disk = Some((name.clone(), frozen));
        let added = self.capture.add_writes(self.overlay, name, &writes.blocks, &writes.zeroed);
        self.needs_snapshot |= added.is_err();
        Ok(added?)
    }
}

impl Recorder {
    pub(crate) fn new(overlay: Overlay, log: Option<(Epoch, CheckpointKey)>) -> Self {
        Self { overlay, log, writes: None, sealer: Sealer::new(rand::random()), is_bulk: false }
    }

    /// Records that the log has the state of the VM's last snapshot, which had this extent.
    pub(crate) fn follow(&mut self, vm: &dyn Vm, extent: Extent) {
        self.writes = if extent == (Extent::Cut { memory_bytes: None }) { vm.write_source() } else { None };
    }

    /// Takes a checkpoint and appends it to the log. Returns none if only a snapshot can commit the VM's changes.
    pub(crate) fn checkpoint(
        &mut self,
        vm: &mut dyn Vm,
        log: &SharedLog,
        snapshot: Option<Held>,
        extent: Extent,
    ) -> Result<Option<Checkpoint>, Failure> {
        if self.log.is_none() {
            return Ok(None);
        }
        let unsaved_chunks = matches!(extent, Extent::Cut { .. }).then(|| self.overlay.unsaved_chunks());
        let begun = Begun { at: Instant::now(), ticket: log.begin(), unsaved_chunks };
        let has_copies = extent == Extent::Whole { has_copies: true };
        self.overlay.allow_copies(has_copies);
        let mut sink = Sink {
            overlay: &self.overlay,
            capture: Capture::default(),
            has_copies,
            needs_snapshot: false,
            disk: None,
        };
        let timings = extent.capture(vm, SnapshotScope::Changes, &mut sink);
        let Sink { capture, needs_snapshot, disk, .. } = sink;
        if needs_snapshot {
            self.log = None;
            return Ok(None);
        }
        let timings = timings?;
        if !self.append(capture, log, begun, snapshot, timings.pause_ms) {
            return Ok(None);
        }
        vm.committed();
        self.follow(vm, extent);
        Ok(Some(Checkpoint { timings, disk }))
    }

    /// Appends a cut with the disk's writes so far, if one is due. If the stream cannot tell the VM's changes, or they
    /// do not fit, it leaves further checkpoints to the VM's thread.
    pub(crate) fn cut_stream(&mut self, log: &SharedLog) {
        let Some((ticket, renews_quota)) = log.begin_streamed() else { return };
        let begun = Begun { at: Instant::now(), ticket, unsaved_chunks: Some(self.overlay.unsaved_chunks()) };
        if !self.capture_stream().is_some_and(|capture| self.append(capture, log, begun, None, 0.0)) {
            self.writes = None;
            log.disk.set_cutter(None);
            log.wake_vm();
        } else if renews_quota {
            log.wake_vm();
        }
    }

    fn capture_stream(&mut self) -> Option<Capture> {
        let name = RegionName::new(REGION_DISK).ok()?;
        let writes = self.writes.as_ref()?.take()?;
        let mut capture = Capture::unchanged(&self.overlay);
        if capture.add_writes(&self.overlay, &name, &writes.blocks, &writes.zeroed).is_err() {
            self.log = None;
            return None;
        }
        Some(capture)
    }

    /// Encodes a capture and appends it to the log. Returns false if the log can continue only at a snapshot.
    fn append(
        &mut self,
        capture: Capture,
        log: &SharedLog,
        begun: Begun,
        snapshot: Option<Held>,
        pause_ms: f64,
    ) -> bool {
        let Some((epoch, key)) = &self.log else { return false };
        let new_chunks = if begun.unsaved_chunks.is_some() { capture.added_chunks() } else { 0 };
        self.overlay.count_pages(!log.has_narrow_link());
        let payload = self.overlay.commit_sealing(capture, key, Some((&mut self.sealer, snapshot.is_some())));
        let Ok(payload) = payload else {
            self.log = None;
            return false;
        };
        let bytes = payload.len() as u64;
        // Like copies, the discards and scattered writes of a cut cost a replay far more memory than the log shows.
        let added_chunks =
            begun.unsaved_chunks.map_or(0, |before| self.overlay.unsaved_chunks().saturating_sub(before));
        if new_chunks >= limits::BULK_CHUNKS_MIN {
            self.is_bulk = 2 * self.sealer.last_count() >= new_chunks;
        }
        log.count_copies(self.overlay.copied_bytes() + (added_chunks * CHUNK_BYTES) as u64);
        log.append(*epoch, begun.ticket, payload, snapshot);
        snapshot.into_iter().for_each(|snapshot| self.overlay.mark(snapshot));
        let mut meter = log.meter.lock();
        meter.checkpoints += 1;
        meter.checkpoint_bytes += bytes;
        meter.pause_ms.add(pause_ms);
        meter.capture_ms.add(begun.at.elapsed().as_secs_f64() * 1e3);
        true
    }
}
