//! The volume and its background threads.
//!
//! One thread creates the next layer in advance. One folds frozen layers once the node has released them. Others
//! zero queued trims, free evicted blocks, read ahead, and on request prefetch the chunks of a restored disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, FairMutex, Mutex};

use crate::disk::control::message::{DiskStatus, Traffic};
use crate::disk::ranges::union;
use crate::disk::storage::base::Base;
use crate::disk::storage::description::{BaseKind, Description};
use crate::disk::storage::fetcher::{Fetcher, Supplier};
use crate::disk::storage::layer::Layer;
use crate::disk::storage::lazy::Lazy;
use crate::disk::storage::read_timeout::ReadTimeout;
use crate::disk::storage::reserve;
use crate::disk::storage::stack::{FreezeError, Stack, copy_down, create_layer};
use crate::disk::storage::volume::Volume;
use crate::disk::stream::client::HoldClient;
use crate::limits::{
    DISK_BLOCK_BYTES, EVICTION_STEP_BYTES, FOLD_RETRY_INTERVAL, PREFETCH_BYTES_MAX, PREFETCH_DELAY,
    READ_AHEAD_THREADS, TRIMMED_BYTES_MAX,
};

/// An open disk and its background work.
pub(crate) struct Engine {
    volume: Arc<Volume>,
    /// Held while a layer is created, so that two threads do not create the same files.
    creating: Mutex<()>,
    work: Mutex<Work>,
    work_added: Condvar,
    /// Held while the data of the lowest layer changes, so that no folded block is freed as an evicted one.
    folding: FairMutex<()>,
    fetcher: Arc<Fetcher>,
    /// Ends the prefetch, which would fill the space again.
    has_evicted: AtomicBool,
    prefetching: AtomicBool,
    syncs: bool,
    timeout: Arc<ReadTimeout>,
}

#[derive(Default)]
struct Work {
    /// A layer was frozen, so the next one must be prepared.
    prepare: bool,
    /// Layers up to this one may be folded.
    fold_to: u64,
    /// The ranges of frozen layers that are evicted instead of being copied.
    uncopied: BTreeMap<u64, Vec<Range<u64>>>,
    /// The ranges in which evicted blocks may still occupy space.
    evicted: Vec<Range<u64>>,
    trouble: Option<String>,
}

impl Engine {
    /// Opens the disk in this directory. A lazy base and evicted blocks are read from `source`.
    pub(crate) fn open(
        dir: &Path,
        description: &Description,
        source: Box<dyn Supplier>,
        timeout: Arc<ReadTimeout>,
    ) -> io::Result<Arc<Self>> {
        let bytes = description.disk_bytes;
        let fetcher = Arc::new(Fetcher::new(source, bytes, Arc::clone(&timeout)));
        let base = match &description.base {
            BaseKind::Image { path, bytes } => {
                Base::Image { file: File::open(dir.join(path))?, bytes: *bytes, map: Arc::default() }
            }
            BaseKind::Lazy => {
                Base::Lazy(Arc::new(Lazy::open(dir, description.base_bytes(), Arc::clone(&fetcher))?))
            }
        };
        let stack = Stack::open(dir, bytes)?;
        let hold = HoldClient::find(dir, stack.active().id())?;
        let mut volume = Volume::new(bytes, stack, base, description.syncs);
        volume.hold = hold;
        volume.fetcher = Some(Arc::clone(&fetcher));
        let evicted = volume.evicted_span()?;
        let work =
            Mutex::new(Work { prepare: true, evicted: evicted.into_iter().collect(), ..Work::default() });
        Ok(Arc::new(Self {
            volume: Arc::new(volume),
            creating: Mutex::new(()),
            work,
            work_added: Condvar::new(),
            folding: FairMutex::new(()),
            fetcher,
            has_evicted: AtomicBool::new(false),
            prefetching: AtomicBool::new(false),
            syncs: description.syncs,
            timeout,
        }))
    }

    /// Starts the background threads.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        // Prepare a layer before any client connects, so that the first freeze need not create one.
        self.prepare()?;
        let spawn = |name: &str, run: fn(&Self)| {
            let engine = Arc::clone(self);
            std::thread::Builder::new().name(name.into()).spawn(move || run(&engine))
        };
        spawn("disk-prepare", Self::run_prepare)?;
        spawn("disk-fold", Self::run_fold)?;
        spawn("disk-trim", Self::run_trims)?;
        spawn("disk-evict", Self::run_freeing)?;
        for _ in 0..READ_AHEAD_THREADS {
            spawn("disk-ahead", Self::run_read_ahead)?;
        }
        Ok(())
    }

    /// Starts prefetching a restored disk, after a delay. Idempotent.
    pub(crate) fn prefetch(self: &Arc<Self>) -> io::Result<()> {
        let Base::Lazy(lazy) = self.volume.base() else { return Ok(()) };
        if self.prefetching.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        let (engine, lazy) = (Arc::clone(self), Arc::clone(lazy));
        let bytes_max = PREFETCH_BYTES_MAX.min(reserve::free_bytes().unwrap_or(u64::MAX) / 4);
        let run = move || {
            std::thread::sleep(PREFETCH_DELAY);
            if let Err(error) = lazy.prefetch(bytes_max, &engine.has_evicted) {
                tracing::warn!(%error, "the prefetch has ended; chunks are fetched on demand");
            }
        };
        let spawned = std::thread::Builder::new().name("disk-prefetch".into()).spawn(run);
        if spawned.is_err() {
            self.prefetching.store(false, Ordering::SeqCst);
        }
        spawned.map(drop)
    }

    pub(crate) fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// Freezes the active layer, which must be the one with this number. With `streams`, the node gets the writes to
    /// the next one. Returns that layer, and the position at which the frozen one's stream has ended.
    ///
    /// # Errors
    /// As for [`Stack::freeze`].
    pub(crate) fn freeze(&self, layer: u64, streams: bool) -> Result<(u64, Option<u64>), FreezeError> {
        self.timeout.relax();
        let hold = &self.volume.hold;
        let freeze = |stack: &mut Stack| -> Result<_, FreezeError> {
            let is_repeated = stack.active().id() != layer;
            stack.freeze(layer)?;
            let active = stack.active().id();
            Ok((active, if is_repeated { None } else { Some(hold.begin_layer(active, streams)) }))
        };
        let (active, last_batch) = {
            let _creating = self.creating.lock();
            self.volume.change(freeze)?
        };
        let stream_end = last_batch.and_then(|batch| hold.deliver(batch));
        self.volume.trims.frozen();
        self.work.lock().prepare = true;
        self.work_added.notify_all();
        Ok((active, stream_end))
    }

    /// Returns whether this layer is active and empty. If so, this counts as a freeze for reads and trims.
    pub(crate) fn skip_freeze(&self, layer: u64) -> bool {
        let active = Arc::clone(self.volume.stack().active());
        let is_empty = active.id() == layer && matches!(active.map().count(), Ok((0, 0)));
        if is_empty {
            self.timeout.relax();
            self.volume.trims.frozen();
        }
        is_empty
    }

    /// Shortens the read timeout after this delay, until the next freeze.
    pub(crate) fn hurry(&self, delay: Duration) {
        self.timeout.shorten(Instant::now() + delay);
    }

    /// Allows folding of all frozen layers up to this one.
    pub(crate) fn fold(&self, layer: u64) {
        let mut work = self.work.lock();
        work.fold_to = work.fold_to.max(layer);
        self.work_added.notify_all();
    }

    /// Like [`Engine::fold`], but evicts these ascending ranges of whole chunks of that layer instead of copying them.
    pub(crate) fn fold_evicting(&self, layer: u64, ranges: Vec<Range<u64>>) {
        self.work.lock().uncopied.insert(layer, ranges);
        self.fold(layer);
    }

    /// Evicts ranges of whole chunks, and frees their space in the background.
    pub(crate) fn evict(&self, ranges: Vec<Range<u64>>) -> io::Result<()> {
        self.has_evicted.store(true, Ordering::SeqCst);
        self.volume.evict(&ranges)?;
        let mut work = self.work.lock();
        work.evicted = union(&work.evicted, &ranges);
        self.work_added.notify_all();
        Ok(())
    }

    /// Renews the quota of large reads and the pacing of trims, and reports what the guest has done.
    pub(crate) fn quota(&self, read_bytes: Option<u64>) -> Traffic {
        let trims = &self.volume.trims;
        trims.pace(Instant::now(), read_bytes);
        let (data, zero) = self.volume.stack().active().map().count().unwrap_or_default();
        Traffic {
            dirty_bytes: data * DISK_BLOCK_BYTES
                + (zero * DISK_BLOCK_BYTES).saturating_sub(TRIMMED_BYTES_MAX),
            wants_reads: self.volume.read_hold.renew(read_bytes),
            has_trims: trims.has_work(),
            trimmed_bytes: trims.changed_bytes(),
            read_bytes: self.volume.reads.lock().bytes,
        }
    }

    /// The bytes written or zeroed since the last freeze.
    fn dirty_bytes(&self) -> u64 {
        let (data, zero) = self.volume.stack().active().map().count().unwrap_or_default();
        (data + zero) * DISK_BLOCK_BYTES
    }

    pub(crate) fn status(&self) -> DiskStatus {
        let dirty_bytes = self.dirty_bytes();
        let folding = self.work.lock().trouble.clone();
        let stack = self.volume.stack();
        let (chunks_here, chunks) = match self.volume.base() {
            Base::Image { .. } => (0, 0),
            Base::Lazy(lazy) => lazy.progress(),
        };
        DiskStatus {
            active: stack.active().id(),
            frozen: stack.frozen(),
            dirty_bytes,
            lower_bytes: stack.lower().map().count().unwrap_or_default().0 * DISK_BLOCK_BYTES,
            chunks_here,
            chunks,
            waiting_ms: self
                .fetcher
                .waiting()
                .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            trouble: self.fetcher.last_error().or(folding),
        }
    }

    fn prepare(&self) -> io::Result<()> {
        let _creating = self.creating.lock();
        let wanted = self.volume.stack().wants_layer();
        if let Some((dir, number, bytes)) = wanted {
            let layer = create_layer(&dir, number, bytes)?;
            self.volume.change(|stack| stack.take_prepared(layer));
        }
        Ok(())
    }

    fn run_trims(&self) {
        loop {
            self.volume.continue_trims();
        }
    }

    fn run_read_ahead(&self) {
        loop {
            self.fetcher.read_ahead();
        }
    }

    fn run_freeing(&self) {
        loop {
            let mut work = self.work.lock();
            self.work_added.wait_while(&mut work, |work| work.evicted.is_empty());
            let ranges = std::mem::take(&mut work.evicted);
            drop(work);
            for range in ranges {
                for start in range.clone().step_by(EVICTION_STEP_BYTES as usize) {
                    let _folding = self.folding.lock();
                    if let Err(error) =
                        self.volume.free_evicted(start..range.end.min(start + EVICTION_STEP_BYTES))
                    {
                        tracing::warn!(%error, "cannot free the space of evicted blocks");
                    }
                }
            }
        }
    }

    fn run_prepare(&self) {
        loop {
            {
                let mut work = self.work.lock();
                self.work_added.wait_while(&mut work, |work| !work.prepare);
                work.prepare = false;
            }
            if let Err(error) = self.prepare() {
                // The next freeze retries and reports the error.
                tracing::warn!(%error, "cannot prepare a disk layer");
            }
        }
    }

    /// Frees the cached chunks of a restored disk that a folded layer has zeroed.
    fn release_zeroed(&self, folded: &Layer) {
        let Base::Lazy(lazy) = self.volume.base() else { return };
        if let Err(error) = lazy.release_zeroed(folded) {
            tracing::warn!(%error, "cannot free the cached chunks that the guest has discarded");
        }
    }

    fn run_fold(&self) {
        loop {
            let oldest = {
                let mut work = self.work.lock();
                loop {
                    let oldest = self.volume.stack().oldest_frozen();
                    match oldest {
                        Some((layer, lower)) if layer.id() <= work.fold_to => break (layer, lower),
                        _ => self.work_added.wait(&mut work),
                    }
                }
            };
            let (layer, lower) = oldest;
            let uncopied = self.work.lock().uncopied.get(&layer.id()).cloned().unwrap_or_default();
            let folding = self.folding.lock();
            // All earlier layers have been folded, so none can overwrite these marks.
            let marked = if uncopied.is_empty() { Ok(()) } else { self.volume.evict(&uncopied) };
            let copied = marked.and_then(|()| copy_down(&layer, &lower, &uncopied));
            drop(folding);
            let folded = copied
                .and_then(|()| if self.syncs { lower.sync() } else { Ok(()) })
                .and_then(|()| self.volume.change(|stack| stack.remove_folded(layer.id())));
            if folded.is_ok() {
                self.release_zeroed(&layer);
                let mut work = self.work.lock();
                work.uncopied.retain(|other, _| *other > layer.id());
                work.evicted = union(&work.evicted, &uncopied);
                self.work_added.notify_all();
            }
            let mut work = self.work.lock();
            work.trouble = folded.as_ref().err().map(|error| format!("folding a layer: {error}"));
            if let Err(error) = folded {
                tracing::warn!(%error, layer = layer.id(), "cannot fold a disk layer; will retry");
                // For example, the disk is full. No data is lost, because the layer stays in place.
                self.work_added.wait_for(&mut work, FOLD_RETRY_INTERVAL);
            }
        }
    }
}
