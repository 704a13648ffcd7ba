//! The node's handle to a disk.

use std::ffi::OsString;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use sustain_store::RegionSource;

use super::base_image::{BaseImage, ImageChecker};
use super::blocks::{BLOCK_SOCKET, Newest, Server};
use super::control::message::{DiskStatus, Reply, Request, Traffic};
use super::eviction::{Bulk, Choice, Sweep, occupied_bytes};
use super::frozen_region::{Loan, lend};
use super::nbd::NBD_SOCKET;
use super::overdue::Overdue;
use super::ranges::union;
use super::storage::description::{BaseKind, Description};
use super::storage::frozen::FrozenSource;
use super::storage::image_map::ImageMap;
use super::storage::layer::Layer;
use super::storage::lazy::{CACHE, cache_geometry};
use super::storage::stack::Stack;
use super::stream::receiver::Receiver;
use super::stream::server::serve;
use super::supervisor::{Plan, Supervisor};
use crate::driver::{BlockSource, FrozenRegion, Writes};
use crate::error::DiskError;
use crate::limits::{
    CONTROL_TIMEOUT, DISK_BLOCK_BYTES, DISK_BYTES_MAX, FREEZE_TIMEOUT, POLL_INTERVAL, SOCKET_PATH_BYTES_MAX,
};
use crate::spec::SharedHold;
use crate::sys::label::Label;
use crate::sys::socket_server::SocketServer;
use crate::sys::unix_socket;

/// The base image in the disk's directory: a link to it, or an empty file for a blank disk. The description names
/// this, because JSON cannot hold every path.
const IMAGE: &str = "image";

/// A guest's disk size must be a multiple of this.
const SECTOR_BYTES: u64 = 512;

/// The initial content of a disk.
#[derive(Clone)]
pub enum DiskOrigin {
    /// A raw image, which is never written to (see [`super::raw_image`]).
    Image(PathBuf),
    /// A snapshot's blocks, fetched as they are needed.
    Blocks(Arc<dyn BlockSource>),
}

impl fmt::Debug for DiskOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(path) => f.debug_tuple("Image").field(path).finish(),
            Self::Blocks(_) => f.write_str("Blocks"),
        }
    }
}

/// Options of the disk server.
#[derive(Debug, Clone)]
pub struct DiskOptions {
    /// The command that runs [`super::serve`]. The disk's directory is appended as the last argument.
    pub server: Vec<OsString>,
    /// Whether guest flushes are synced to stable storage. Without syncing, flushed data survives the death of any
    /// process but not a host crash. That suffices, because the VM dies with its host and resumes elsewhere from a
    /// snapshot, which includes the disk.
    pub syncs: bool,
}

impl Default for DiskOptions {
    /// Runs the current executable with the argument `disk-server`, without syncing.
    fn default() -> Self {
        let program = std::env::current_exe().map_or_else(|_| "snapctl".into(), PathBuf::into_os_string);
        Self { server: vec![program, "disk-server".into()], syncs: false }
    }
}

/// A disk, served by a separate process while this handle exists. Dropping it removes the disk's files, because a
/// restored VM gets its disk from a snapshot.
pub struct Disk {
    socket: PathBuf,
    bytes: u64,
    /// The sizes at the last freeze, and in the last committed snapshot.
    frozen_bytes: u64,
    committed_bytes: u64,
    source: Arc<Newest>,
    /// Set once the disk has evicted anything.
    sweep: Option<Sweep>,
    image: Option<BaseImage>,
    image_map: Arc<ImageMap>,
    active: u64,
    /// Ranges changed up to the last freeze that are not in a committed snapshot. `None` means the entire disk.
    uncommitted: Option<Vec<Range<u64>>>,
    /// The bytes changed in all layers that were frozen.
    frozen_changes_bytes: u64,
    /// What the guest has read, until a snapshot passes that to its sink.
    pub(crate) reads: Vec<Range<u64>>,
    /// A frozen layer that has not been released, possibly because its snapshot failed.
    unreleased: Option<u64>,
    /// Whether the outcome of the last freeze is unknown.
    is_freeze_unanswered: bool,
    pub(crate) overdue: Overdue,
    receiver: Arc<Receiver>,
    admission: Option<SharedHold>,
    /// Whether the next freeze begins a stream of writes.
    streams: bool,
    /// The rest of the last frozen layer's stream, if cuts have taken all writes before that.
    last_writes: Option<Writes>,
    /// Whether the last sink has taken the disk's writes, and has thus not read the uncommitted ranges.
    has_offered_writes: bool,
    /// The frozen states that snapshots may still be reading, oldest first.
    loans: Vec<Loan>,
    /// Set while the last frozen layer is not folded, because its snapshot may make that unnecessary.
    bulk: Option<Bulk>,
    /// The last layer that has been released, and the last one that the server may fold.
    released: u64,
    foldable: u64,
    // Drop order matters: the disk server, then the block server that it uses, then the files.
    supervisor: Supervisor,
    _blocks: Server,
    hold: Option<SocketServer>,
    dir: OwnedDir,
}

/// A directory that is removed on drop.
#[derive(Debug)]
struct OwnedDir(PathBuf);

impl Drop for OwnedDir {
    fn drop(&mut self) {
        if let Err(error) = remove_dir(&self.0) {
            tracing::warn!(dir = %self.0.display(), %error, "cannot remove the disk's files");
        }
    }
}

/// Removes a directory if it exists.
pub(crate) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("dir", &self.dir).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// A disk as it was at the moment of a freeze.
pub struct FrozenDisk {
    source: FrozenSource,
    changed: Option<Vec<Range<u64>>>,
}

impl FrozenDisk {
    /// The complete content.
    #[must_use]
    pub fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    /// The ranges changed since the last [`Disk::committed`] snapshot. `None` means the entire disk.
    #[must_use]
    pub fn changed(&self) -> Option<&[Range<u64>]> {
        self.changed.as_deref()
    }
}

impl fmt::Debug for FrozenDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenDisk").field("changed", &self.changed).finish_non_exhaustive()
    }
}

impl Disk {
    /// Empties this directory, creates a disk in it and starts the disk server.
    ///
    /// # Errors
    /// If the image, the directory or the server program is unusable, or the path of [`Disk::socket`] would be too
    /// long to connect to.
    pub fn create(dir: &Path, origin: DiskOrigin, options: &DiskOptions) -> Result<Self, DiskError> {
        for path in [&dir.join(NBD_SOCKET), &dir.join(BLOCK_SOCKET)] {
            if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
                return Err(DiskError::SocketPath { path: path.clone(), max: SOCKET_PATH_BYTES_MAX });
            }
        }
        Self::create_sized(dir, dir, Some(origin), 0, options, None)
    }

    /// Like [`Disk::create`], in a directory with any path. An image is extended to `bytes_min`, and without an
    /// origin the disk is blank.
    /// The only confined processes that can use it are those of the VM in `vm_dir`.
    pub(crate) fn create_sized(
        vm_dir: &Path,
        dir: &Path,
        origin: Option<DiskOrigin>,
        bytes_min: u64,
        options: &DiskOptions,
        hold: Option<SharedHold>,
    ) -> Result<Self, DiskError> {
        let Described { bytes, kind, source, image } = describe(origin, bytes_min)?;
        check_size(bytes)?;
        let socket = dir.join(NBD_SOCKET);
        let failed = |source| DiskError::Folder { folder: dir.to_owned(), source };
        let kept = OwnedDir(dir.to_owned());
        let description = Description::new(bytes, kind, options.syncs);
        create_files(dir, image.as_ref().map(|image| image.path.as_path()), &description).map_err(failed)?;
        let label = Label::of_directory(vm_dir).map_err(failed)?;
        let listener = unix_socket::bind(&socket).map_err(failed)?;
        // A restored disk starts with no changes relative to its snapshot.
        let uncommitted = source.is_some().then(Vec::new);
        let source = Arc::new(Newest::new(bytes, source));
        let blocks = Server::start(&dir.join(BLOCK_SOCKET), label, source.clone()).map_err(failed)?;
        let receiver = Arc::new(Receiver::default());
        let admission = hold.clone();
        let hold =
            hold.map(|hold| serve(dir, label, hold, Arc::clone(&receiver))).transpose().map_err(failed)?;
        let mut command_line = options.server.clone();
        command_line.push(dir.into());
        let image_path = image.as_ref().map(|image| image.path.clone());
        let plan = Plan { command_line, listener, dir: dir.to_owned(), image: image_path, label };
        let supervisor = Supervisor::start(plan).map_err(|source| DiskError::Start { source })?;
        Ok(Self {
            socket,
            bytes,
            frozen_bytes: bytes,
            committed_bytes: bytes,
            source,
            sweep: None,
            image,
            image_map: Arc::default(),
            active: 1,
            uncommitted,
            frozen_changes_bytes: 0,
            reads: Vec::new(),
            unreleased: None,
            is_freeze_unanswered: false,
            overdue: Overdue::default(),
            receiver,
            admission,
            streams: false,
            last_writes: None,
            has_offered_writes: false,
            loans: Vec::new(),
            bulk: None,
            released: 0,
            foldable: 0,
            supervisor,
            _blocks: blocks,
            hold,
            dir: kept,
        })
    }

    /// The Unix socket that serves the NBD export `disk0`.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The disk's size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Extends the disk with zeros to at least this size, without reading it. No client may be connected. On error
    /// the disk is unchanged.
    pub(crate) fn grow(&mut self, bytes_min: u64) -> Result<(), DiskError> {
        let bytes = whole_sectors(bytes_min);
        if bytes <= self.bytes {
            return Ok(());
        }
        check_size(bytes)?;
        // A snapshot that is being written has the files open.
        while self.loans.iter().any(Loan::is_read) {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.receiver.unfollow(self.active);
        let dir = &self.dir.0;
        let grown = self.supervisor.without_server(|| {
            let description = Description::load(dir)?;
            let grown = Stack::resize(dir, bytes).and_then(|()| description.grown(bytes).save(dir));
            grown.or_else(|error| Stack::resize(dir, self.bytes).and(Err(error)))?;
            self.source.resize(bytes);
            Ok(())
        });
        grown.map_err(|source| DiskError::Control { doing: "grow the disk", source })?;
        self.bytes = bytes;
        Ok(())
    }

    /// Whether it reads from a snapshot, so that a read may have to wait for a chunk.
    pub(crate) fn is_restored(&self) -> bool {
        self.source.has_source()
    }

    /// The number of chunks that reads have got from a snapshot.
    pub(crate) fn served_chunks(&self) -> u64 {
        self.source.served_chunks()
    }

    /// Whether some of its blocks are only in a stored snapshot.
    pub(crate) const fn has_evicted(&self) -> bool {
        self.sweep.is_some()
    }

    /// The space that evictions could free at most.
    #[must_use]
    pub fn cached_bytes(&self) -> u64 {
        let image = self.image.as_ref().filter(|image| image.is_disposable);
        occupied_bytes(&self.dir.0, image.map(|image| image.path.as_path()))
    }

    /// Frees about `bytes` of what a stored snapshot has, and reads that from `stored` from now on. That source must
    /// have the last committed state except in the `unsaved` ranges, and may move only to later snapshots. Returns
    /// the bytes that are then freed in the background.
    ///
    /// # Errors
    /// If the disk's files cannot be read, or its server does not respond.
    pub fn evict(
        &mut self,
        stored: Arc<dyn BlockSource>,
        unsaved: &[Range<u64>],
        bytes: u64,
    ) -> Result<u64, DiskError> {
        self.settle();
        // A frozen state that is being read may already have located its blocks.
        let is_quiet = self.loans.is_empty() && !self.is_freeze_unanswered && stored.bytes() == self.bytes;
        let Some(uncommitted) = &self.uncommitted else { return Ok(0) };
        if !is_quiet {
            return Ok(0);
        }
        let doing = "evict stored blocks";
        let failed = |source| DiskError::Control { doing, source };
        let unsaved = union(uncommitted, unsaved);
        let folded = FrozenSource::open_folded(&self.dir.0, self.source.clone(), self.image_map.clone())
            .map_err(failed)?;
        let counts_image = self.image.as_ref().is_some_and(|image| image.is_disposable);
        let sweep = self.sweep.get_or_insert_default();
        let choice = sweep.choose(self.bytes, &unsaved, bytes, |range| folded.occupied(range, counts_image));
        let Choice { ranges, data_bytes } = choice.map_err(failed)?;
        if !ranges.is_empty() {
            self.source.replace(stored);
            match self.supervisor.request(&Request::Evict { ranges: ranges.clone() }, CONTROL_TIMEOUT) {
                Ok(Reply::Done) => {}
                other => return Err(unexpected(doing, other)),
            }
        }
        if let Some(image) = &mut self.image {
            image.note_zeroed(&ranges);
            image.free_zeroed();
        }
        Ok(data_bytes)
    }

    /// Whether the last frozen layer has bulk data, and its snapshot has been stored.
    pub(crate) fn has_stored_bulk(&mut self) -> bool {
        if self.bulk.is_some() {
            self.review_loans();
        }
        self.loans.is_empty() && self.bulk.as_ref().is_some_and(|bulk| bulk.is_stored)
    }

    /// Lets the server fold that layer. With `stored`, it evicts the bulk data instead of copying it. That source must
    /// be the layer's snapshot, and may move only to later ones.
    pub(crate) fn fold_bulk(&mut self, stored: Option<Arc<dyn BlockSource>>) -> Result<(), DiskError> {
        let is_stored = self.has_stored_bulk();
        let Some(Bulk { layer, ranges, .. }) = self.bulk.take() else { return Ok(()) };
        let Some(stored) = stored.filter(|stored| is_stored && stored.bytes() == self.bytes) else {
            self.review_loans();
            return Ok(());
        };
        self.sweep.get_or_insert_default();
        self.source.replace(stored);
        if let Some(image) = &mut self.image {
            image.note_zeroed(&ranges);
        }
        let reply = self.supervisor.request(&Request::FoldEvicting { layer, ranges }, CONTROL_TIMEOUT);
        // A server that has missed the request, or is restarted, copies the whole layer.
        self.review_loans();
        match reply {
            Ok(Reply::Done) => Ok(()),
            other => Err(unexpected("evict bulk data", other)),
        }
    }

    /// Whether the disk is larger than in the last committed snapshot.
    pub(crate) fn has_grown(&self) -> bool {
        self.bytes > self.committed_bytes
    }

    /// The disk server's process id, if it is running, and its number of restarts.
    #[must_use]
    pub fn process(&self) -> (Option<u32>, u64) {
        self.supervisor.process()
    }

    /// Checks that the base image is unchanged. A modified image would corrupt the guest's disk and its snapshots.
    ///
    /// # Errors
    /// [`DiskError::ImageChanged`], or [`DiskError::Image`] if the image is missing.
    pub fn check_image(&self) -> Result<(), DiskError> {
        self.image.as_ref().map_or(Ok(()), BaseImage::check)
    }

    /// Starts fetching the missing chunks of a restored disk in order, up to 8 GiB. Until then chunks are fetched only
    /// on demand, which leaves resources for the rest of the restore.
    pub fn prefetch(&self) {
        if self.is_restored() {
            self.supervisor.prefetch();
        }
    }

    /// Queries the disk server's status.
    ///
    /// # Errors
    /// If the disk server does not respond.
    pub fn status(&self) -> Result<DiskStatus, DiskError> {
        let doing = "report its status";
        match self.supervisor.request(&Request::Status, CONTROL_TIMEOUT) {
            Ok(Reply::Status(status)) => Ok(status),
            other => Err(unexpected(doing, other)),
        }
    }

    /// The bytes changed in the active layer and in all earlier ones.
    pub(crate) fn written_bytes(&self) -> Result<u64, DiskError> {
        Ok(self.frozen_changes_bytes + self.status()?.dirty_bytes)
    }

    /// Admits large reads until they add up to this size, or without one all.
    pub(crate) fn limit_reads(&self, bytes: Option<u64>) -> Result<Traffic, DiskError> {
        match self.supervisor.request(&Request::LimitReads { bytes }, CONTROL_TIMEOUT) {
            Ok(Reply::Limited(traffic)) => Ok(traffic),
            other => Err(unexpected("limit its reads", other)),
        }
    }

    /// Fetches the list of the guest's reads for the next snapshot. An error is ignored, because the list is a hint.
    pub(crate) fn fetch_reads(&mut self) {
        if let Ok(Reply::Reads(reads)) = self.supervisor.request(&Request::TakeReads, CONTROL_TIMEOUT) {
            self.reads = reads;
        }
    }

    /// See [`OutputHold::set_pausing`](crate::spec::OutputHold::set_pausing).
    pub(crate) fn set_pausing(&self, is_pausing: bool) {
        if let Some(SharedHold(hold)) = &self.admission {
            hold.set_pausing(is_pausing);
        }
    }

    /// Shortens the timeout of reads that wait for a missing chunk, until the next freeze or for one second. Call it
    /// just before pausing the VM, because QEMU waits for reads in flight.
    ///
    /// # Errors
    /// If the disk server does not respond.
    pub fn hurry(&self) -> Result<(), DiskError> {
        let request = if self.overdue.drains() { Request::Drain } else { Request::Hurry };
        match self.supervisor.request(&request, CONTROL_TIMEOUT) {
            Ok(Reply::Done) => Ok(()),
            other => Err(unexpected("shorten its read timeout", other)),
        }
    }

    /// Freezes the disk's current content in constant time; later writes go to a new layer. Returns the frozen
    /// layer's number, for [`Disk::frozen`].
    ///
    /// # Errors
    /// [`DiskError::Busy`] if two layers are already frozen. An error changes nothing, except that an unresponsive
    /// server may have frozen the layer; the next freeze detects that.
    pub fn freeze(&mut self) -> Result<u64, DiskError> {
        if self.is_freeze_unanswered {
            // The server may have frozen that layer at any time since, so it can lack later writes.
            self.request_freeze()?;
            self.settle();
        }
        self.request_freeze()
    }

    /// Like [`Disk::freeze`], but returns `None` and freezes nothing if the disk equals the last committed snapshot.
    /// A write that is in flight may be left to the next freeze.
    pub(crate) fn freeze_changed(&mut self) -> Result<Option<u64>, DiskError> {
        let is_settled = !self.is_freeze_unanswered && self.unreleased.is_none() && !self.has_grown();
        // Only a freeze begins or ends a stream.
        let keeps_stream = self.streams == self.receiver.is_followed();
        if !is_settled || !keeps_stream || self.uncommitted.as_ref().is_none_or(|ranges| !ranges.is_empty()) {
            return self.freeze().map(Some);
        }
        self.send_freeze(&Request::FreezeWritten { layer: self.active, streams: self.streams })
    }

    fn request_freeze(&mut self) -> Result<u64, DiskError> {
        let layer = self.send_freeze(&Request::Freeze { layer: self.active, streams: self.streams })?;
        layer.ok_or_else(|| unexpected("freeze", Ok(Reply::Unwritten)))
    }

    /// Returns the layer that the request has frozen, or `None` if the server has found that empty.
    fn send_freeze(&mut self, request: &Request) -> Result<Option<u64>, DiskError> {
        self.fold_bulk(None)?;
        let layer = self.active;
        let was_followed = self.receiver.unfollow(layer);
        if self.streams {
            self.receiver.expect(layer + 1, self.bytes.div_ceil(DISK_BLOCK_BYTES));
        }
        self.last_writes = None;
        self.has_offered_writes = false;
        let reply = self.supervisor.request(request, FREEZE_TIMEOUT);
        if was_followed && matches!(reply, Ok(Reply::Unwritten | Reply::Busy)) {
            self.receiver.follow(layer);
        }
        self.is_freeze_unanswered =
            !matches!(reply, Ok(Reply::Frozen { .. } | Reply::Unwritten | Reply::Busy));
        match reply {
            Ok(Reply::Frozen { active, stream_end }) => {
                let writes = self.receiver.finish(layer, stream_end);
                self.last_writes = if was_followed { writes } else { None };
                self.active = active;
                self.overdue = Overdue::default();
                self.frozen_bytes = self.bytes;
                self.unreleased = Some(layer);
                Ok(Some(layer))
            }
            Ok(Reply::Unwritten) => {
                self.overdue = Overdue::default();
                Ok(None)
            }
            Ok(Reply::Busy) => Err(DiskError::Busy),
            other => Err(unexpected("freeze", other)),
        }
    }

    /// Sets whether the next freeze begins a stream of writes. A disk without a hold has none.
    pub(crate) const fn set_streaming(&mut self, streams: bool) {
        self.streams = streams && self.hold.is_some();
    }

    pub(crate) fn image_checker(&self) -> Option<ImageChecker> {
        self.image.as_ref().map(BaseImage::checker)
    }

    /// The stream of the writes after the last committed snapshot, unless there is none or it has a gap.
    pub(crate) fn stream(&self) -> Option<Arc<Receiver>> {
        self.receiver.is_followed().then(|| Arc::clone(&self.receiver))
    }

    /// Returns the rest of the stream of the layer that was just frozen, and lends that state of the disk. If cuts
    /// have not taken all writes before those, it returns the state instead.
    pub(crate) fn take_writes(
        &mut self,
        layer: u64,
        frozen: FrozenDisk,
    ) -> Result<(Writes, Box<dyn FrozenRegion>), Box<FrozenDisk>> {
        let (writes, changed) = match (self.last_writes.take(), frozen.changed) {
            (Some(writes), Some(changed)) => (writes, changed),
            (_, changed) => return Err(Box::new(FrozenDisk { source: frozen.source, changed })),
        };
        // Ranges that cannot be listed are folded as usual.
        self.bulk = Bulk::of(layer, &frozen.source.written().unwrap_or_default());
        let (loan, region) = lend(layer, frozen.source, changed, self.image_checker());
        self.loans.push(loan);
        self.has_offered_writes = true;
        Ok((writes, region))
    }

    /// Ends the loans that are no longer read, and lets the server fold the released layers that the others allow.
    fn review_loans(&mut self) {
        let (read, returned): (Vec<_>, Vec<_>) = self.loans.drain(..).partition(Loan::is_read);
        self.loans = read;
        // After a later freeze, the ranges include some that the snapshot lacks. The next snapshot then reads all.
        if returned.iter().any(|loan| loan.is_stored() && loan.layer + 1 == self.active) {
            self.uncommitted = Some(Vec::new());
        }
        let mut foldable = self.loans.iter().map(|loan| loan.layer).fold(self.released, u64::min);
        if let Some(bulk) = &mut self.bulk {
            bulk.is_stored |= returned.iter().any(|loan| loan.is_stored() && loan.layer == bulk.layer);
            // After a failed snapshot, nothing is worth waiting for.
            if bulk.is_stored || self.loans.iter().any(|loan| loan.layer == bulk.layer) {
                foldable = foldable.min(bulk.layer - 1);
            }
        }
        if foldable > self.foldable {
            self.foldable = foldable;
            self.supervisor.fold(foldable);
        }
    }

    /// Opens the layer that was just frozen. Call [`Disk::taken`] after reading it.
    ///
    /// # Errors
    /// If its files cannot be read.
    pub fn frozen(&mut self, layer: u64) -> Result<FrozenDisk, DiskError> {
        let opened = FrozenSource::open(&self.dir.0, layer, self.source.clone(), self.image_map.clone());
        match opened.and_then(|source| Ok((source.changed()?, source))) {
            Ok((changed, source)) => {
                self.frozen_changes_bytes += changed.iter().map(|range| range.end - range.start).sum::<u64>();
                self.uncommitted = self.uncommitted.take().map(|ranges| union(&ranges, &changed));
                if let Some(image) = &mut self.image {
                    // Ranges that cannot be listed only keep their space.
                    image.note_zeroed(&source.zeroed().unwrap_or_default());
                }
                Ok(FrozenDisk { source, changed: self.uncommitted.clone() })
            }
            Err(source) => {
                // The layer's changes are unknown, so the next snapshot includes the entire disk.
                self.uncommitted = None;
                Err(DiskError::Frozen { layer, source })
            }
        }
    }

    /// Releases a frozen layer for folding. Its changed ranges are remembered until [`Disk::committed`].
    pub fn taken(&mut self, layer: u64) {
        self.unreleased = None;
        self.released = layer;
        self.review_loans();
    }

    /// Records the changes of a layer whose snapshot failed, and releases it. Call it before the next freeze.
    pub fn settle(&mut self) {
        self.review_loans();
        if let Some(layer) = self.unreleased {
            if let Err(error) = self.frozen(layer) {
                tracing::warn!(%error, "the next snapshot will include the entire disk");
            }
            self.taken(layer);
        }
    }

    /// Records that the snapshot of the last freeze is stored.
    pub fn committed(&mut self) {
        if !std::mem::take(&mut self.has_offered_writes) {
            self.uncommitted = Some(Vec::new());
        }
        self.committed_bytes = self.frozen_bytes;
        if self.streams {
            self.receiver.follow(self.active);
        }
        // The last frozen layer hides all zeroed parts of the image, but an earlier state may still need some.
        let is_needed = self.loans.iter().any(|loan| loan.is_read() && loan.layer + 1 < self.active);
        if is_needed {
            return;
        }
        if let Some(image) = &mut self.image {
            image.free_zeroed();
        }
    }
}

fn unexpected(doing: &'static str, result: io::Result<Reply>) -> DiskError {
    let source = match result {
        Err(error) => error,
        Ok(Reply::Refused { reason }) => io::Error::other(reason),
        Ok(reply) => io::Error::new(io::ErrorKind::InvalidData, format!("unexpected reply {reply:?}")),
    };
    DiskError::Control { doing, source }
}

struct Described {
    bytes: u64,
    kind: BaseKind,
    source: Option<Arc<dyn BlockSource>>,
    image: Option<BaseImage>,
}

fn check_size(bytes: u64) -> Result<(), DiskError> {
    if bytes == 0 || bytes > DISK_BYTES_MAX {
        Err(DiskError::Size { found: bytes, max: DISK_BYTES_MAX })
    } else {
        Ok(())
    }
}

fn whole_sectors(bytes: u64) -> u64 {
    bytes.div_ceil(SECTOR_BYTES).saturating_mul(SECTOR_BYTES)
}

fn describe(origin: Option<DiskOrigin>, bytes_min: u64) -> Result<Described, DiskError> {
    let of_image = |bytes: u64, image| {
        let kind = BaseKind::Image { path: IMAGE.into(), bytes };
        Described { bytes: whole_sectors(bytes.max(bytes_min)), kind, source: None, image }
    };
    match origin {
        None => Ok(of_image(0, None)),
        Some(DiskOrigin::Blocks(source)) => {
            Ok(Described { bytes: source.bytes(), kind: BaseKind::Lazy, source: Some(source), image: None })
        }
        Some(DiskOrigin::Image(path)) => {
            let image = BaseImage::open(&path).map_err(|source| DiskError::Image { path, source })?;
            Ok(of_image(image.bytes, Some(image)))
        }
    }
}

fn create_files(dir: &Path, image: Option<&Path>, description: &Description) -> io::Result<()> {
    remove_dir(dir)?;
    fs::create_dir_all(dir)?;
    // Access to the socket grants write access to the disk.
    fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    Stack::create(dir, description.disk_bytes)?;
    match (&description.base, image) {
        (BaseKind::Lazy, _) => drop(Layer::create(dir, CACHE, cache_geometry(description.disk_bytes), true)?),
        (BaseKind::Image { .. }, Some(image)) => std::os::unix::fs::symlink(image, dir.join(IMAGE))?,
        (BaseKind::Image { .. }, None) => drop(File::create(dir.join(IMAGE))?),
    }
    description.save(dir)
}
