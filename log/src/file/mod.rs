//! A replica on disk. Its file has [`segments`], or the earlier layout of [`v1`] until its next change.

mod bad_blocks;
pub(crate) mod frame;
pub(crate) mod packs;
mod parts;
mod renewal;
pub(crate) mod segments;
pub(crate) mod table;
pub(crate) mod v1;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, PackId};
use sustain_store::disk::{Disk, DiskFile};

use self::bad_blocks::{is_bad_block, read_around};
use self::frame::UNREADABLE;
use self::packs::Packs;
use self::segments::Segments;
use self::table::TABLE_BYTES;
use self::v1::Frames;
use crate::chain::Chain;
use crate::entry::{Entry, Position};
use crate::limits::{FILE_SLACK_BYTES, SEGMENT_BYTES};
use crate::protocol::messages::{Reply, Request};
use crate::protocol::replica::{Approach, Record, Replica, UnsavedTail};

/// How the file relates to the replica in memory.
#[derive(Debug)]
enum Storage {
    /// The file is absent or may differ, so it must be written anew.
    Unwritten,
    /// An operation on a file of segments has failed, so that file must be read again. Its frames must reach the
    /// address up to which this process has used them.
    Unread {
        end: u64,
    },
    Frames(Frames),
    Segments(Box<Segments>),
}

/// A synced copy of the file, and the replica that refers to it.
struct Rewritten {
    temporary: PathBuf,
    segments: Segments,
    replica: Replica,
}

/// One service's replica on this node.
#[derive(Debug)]
pub struct LogFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    place: u64,
    storage: Storage,
    pub(crate) replica: Replica,
    /// The incarnation that the replica takes if it finds its file damaged.
    next_incarnation: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) slack_bytes: u64,
    /// False once a smaller file could not be written.
    may_shrink: bool,
    reset: Option<&'static str>,
}

/// Whether a file has segments. Either of its tables may be damaged.
fn is_segmented(file: &dyn DiskFile) -> io::Result<bool> {
    let mut bytes = vec![0; file.bytes()?.min(2 * TABLE_BYTES) as usize];
    read_around(file, 0, &mut bytes)?;
    let has_table = bytes.chunks(TABLE_BYTES as usize).any(|table| table.starts_with(table::MAGIC));
    Ok(has_table && !bytes.starts_with(v1::MAGIC))
}

fn load_all(entries: &[Entry]) -> io::Result<Vec<Entry>> {
    entries.iter().map(Entry::loaded).collect()
}

/// Reads the payloads of a replica's tail.
fn load_tail(tail: Option<UnsavedTail>) -> io::Result<Option<UnsavedTail>> {
    let Some(tail) = tail else { return Ok(None) };
    Ok(Some(UnsavedTail { entries: load_all(&tail.entries)?, ..tail }))
}

impl LogFile {
    /// Opens a replica, whose file is created by its first change.
    ///
    /// `place` identifies the directory, and must differ for a copy of it. A file that is absent, damaged, unreadable
    /// or copied may lack what the replica has acknowledged, so the replica then takes the new `incarnation`.
    ///
    /// # Errors
    /// If the file cannot be read for another reason than its own bad blocks.
    pub fn open(disk: Arc<dyn Disk>, path: &Path, place: u64, incarnation: u64) -> io::Result<Self> {
        let mut log = Self {
            disk,
            path: path.to_owned(),
            place,
            storage: Storage::Unread { end: 0 },
            replica: Replica::new(incarnation),
            next_incarnation: incarnation,
            segment_bytes: SEGMENT_BYTES,
            slack_bytes: FILE_SLACK_BYTES,
            may_shrink: true,
            reset: None,
        };
        log.read(0)?;
        // The first request repeats this step, and reports its error.
        let _ = log.settle();
        Ok(log)
    }

    /// Applies the file to an empty replica, as far as it is intact. The inner error says why the replica cannot keep
    /// its incarnation.
    fn load(&mut self, replica: &mut Replica, end: u64) -> io::Result<Result<Storage, &'static str>> {
        let file = match self.disk.open(&self.path, true) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Ok(Storage::Unwritten)),
            opened => opened?,
        };
        if !is_segmented(&*file)? {
            return Ok(Frames::read(file, replica, self.place)?.map(Storage::Frames));
        }
        Ok(match Segments::read(file, self.packs(), replica, self.place, end)? {
            // An append would fail at such a block.
            Ok(segments) if segments.has_bad_blocks => Ok(Storage::Unwritten),
            Ok(segments) => Ok(Storage::Segments(Box::new(segments))),
            Err(reason) => Err(reason),
        })
    }

    /// Replaces the replica with the contents of its file. Segments whose frames do not reach `end` are damaged.
    fn read(&mut self, end: u64) -> io::Result<()> {
        let empty = Replica { bytes_max: self.replica.bytes_max, ..Replica::new(self.next_incarnation) };
        let mut replica = empty.clone();
        let mut loaded = self.load(&mut replica, end);
        // A disk that fails as a whole may return with the file intact. The file is given up only if it fails again
        // after the disk has taken a write.
        if loaded.as_ref().is_err_and(is_bad_block) {
            self.probe_disk()?;
            replica = empty;
            loaded = self.load(&mut replica, end);
        }
        let storage = match loaded {
            Err(error) if is_bad_block(&error) => Err(UNREADABLE),
            loaded => loaded?,
        };
        self.reset = storage.as_ref().err().copied();
        self.storage = storage.unwrap_or(Storage::Unwritten);
        // The file may still have entries that the replica had already dropped.
        if let Some((chain, before)) = replica.chain.as_mut().zip(self.replica.chain.as_ref()) {
            chain.compact_to(before.start());
        }
        self.replica = replica;
        self.next_incarnation = self.next_incarnation.wrapping_add(1);
        Ok(())
    }

    /// Makes the file that has just been read durable, and its name.
    fn settle(&mut self) -> io::Result<()> {
        let settled = match &mut self.storage {
            Storage::Unwritten | Storage::Unread { .. } => return Ok(()),
            Storage::Frames(frames) => frames.settle(),
            Storage::Segments(segments) => segments.settle(),
        };
        settled.and_then(|()| self.disk.sync_folder(self.folder())).inspect_err(|_| self.distrust())?;
        self.remove_unused_packs();
        Ok(())
    }

    fn packs(&self) -> Packs {
        Packs::new(self.disk.clone(), &self.path)
    }

    fn remove_unused_packs(&self) {
        if let Storage::Segments(segments) = &self.storage {
            segments.remove_unused_packs();
        }
    }

    /// The file that has all pieces of a pack. It is synced and never changes, but may be removed.
    #[must_use]
    pub fn complete_pack(&self, id: PackId) -> Option<PathBuf> {
        match &self.storage {
            Storage::Segments(segments) => segments.complete_pack(id),
            Storage::Unwritten | Storage::Unread { .. } | Storage::Frames(_) => None,
        }
    }

    /// Records that an operation on the file has failed.
    fn distrust(&mut self) {
        self.storage = match &self.storage {
            Storage::Unwritten | Storage::Frames(_) => Storage::Unwritten,
            Storage::Unread { end } => Storage::Unread { end: *end },
            Storage::Segments(segments) => Storage::Unread { end: segments.end() },
        };
    }

    /// Why an existing replica took a new incarnation when it was opened.
    #[must_use]
    pub const fn reset(&self) -> Option<&'static str> {
        self.reset
    }

    /// Finds the shortest replay that yields a snapshot. `held` lists the service's snapshots in this node's store.
    #[must_use]
    pub fn approach(&self, snapshot: Held, held: &[SnapshotSummary]) -> Approach {
        self.replica.approach(snapshot, held)
    }

    /// The position at which a replica's log ends, unless one of the `held` snapshots is later than all of it.
    #[must_use]
    pub fn end(&self, held: &[SnapshotSummary]) -> Option<Position> {
        self.replica.unreplaced_end(held)
    }

    /// The checkpoints of a replica that none of the `held` snapshots has.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn unsaved_tail(&mut self, held: &[SnapshotSummary]) -> io::Result<Option<UnsavedTail>> {
        self.loading(|replica| load_tail(replica.unsaved_tail(held)))
    }

    /// The [`LogFile::unsaved_tail`] of a replica, if a request of a later primary would replace any of it.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn displaced_tail(
        &mut self,
        request: &Request,
        held: &[SnapshotSummary],
    ) -> io::Result<Option<UnsavedTail>> {
        self.recover()?;
        self.loading(|replica| load_tail(replica.displaced_tail(request, held)))
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }

    /// Whether a request would change the replica.
    #[must_use]
    pub fn is_changed_by(&self, request: &Request, held: &[SnapshotSummary]) -> bool {
        self.replica.decide(request, held).is_some()
    }

    /// Handles a request, and returns when its effect is on the disk. `held` lists the service's snapshots in this
    /// node's store.
    pub fn handle(&mut self, request: &Request, held: &[SnapshotSummary]) -> Reply {
        if let Err(error) = self.change(request, held) {
            return Reply::Failed(format!("it cannot write its log: {error}"));
        }
        match self.replica.answer(request, held) {
            Reply::Entries(entries) => self.loading(|_| load_all(&entries)).map_or_else(
                |error| Reply::Failed(format!("it cannot read its log: {error}")),
                Reply::Entries,
            ),
            reply => reply,
        }
    }

    /// Reads payloads. After a failure, the next request reads the whole file, and thus finds any damage.
    pub(crate) fn loading<T>(&mut self, load: impl FnOnce(&Replica) -> io::Result<T>) -> io::Result<T> {
        load(&self.replica).inspect_err(|_| self.distrust())
    }

    /// Reads the file again if an operation on it has failed.
    pub(crate) fn recover(&mut self) -> io::Result<()> {
        if let Storage::Unread { end } = self.storage {
            self.read(end)?;
            self.settle()?;
        }
        Ok(())
    }

    fn change(&mut self, request: &Request, held: &[SnapshotSummary]) -> io::Result<()> {
        self.recover()?;
        let record = self.replica.decide(request, held);
        let is_usable = match &self.storage {
            Storage::Unwritten | Storage::Unread { .. } => false,
            _ if record.is_none() => true,
            Storage::Frames(_) => false,
            Storage::Segments(segments) => !segments.is_cluttered(&self.replica),
        };
        if !is_usable {
            self.storage = Storage::Unwritten;
            let copy = self.write_copy()?;
            self.adopt(copy)?;
        } else if record.is_some() && self.may_shrink && self.wastes_space() {
            match self.write_copy() {
                Ok(copy) => self.adopt(copy)?,
                // The present file is intact, and takes frames without growing.
                Err(_) => self.may_shrink = false,
            }
        }
        record.map_or(Ok(()), |record| self.append(record).inspect_err(|_| self.distrust()))
    }

    /// Whether a nearly full disk needs the slots that a nearly empty file keeps for the next burst, and has room for a
    /// new file.
    fn wastes_space(&self) -> bool {
        let Storage::Segments(segments) = &self.storage else { return false };
        let file_bytes = segments.file_bytes();
        let needed_bytes = self.replica.chain.as_ref().map_or(0, Chain::bytes) as u64 + self.slack_bytes;
        file_bytes > 4 * needed_bytes
            && self
                .disk
                .free_bytes(self.folder())
                .is_some_and(|free| (2 * needed_bytes..4 * file_bytes).contains(&free))
    }

    fn append(&mut self, record: Record) -> io::Result<()> {
        match &mut self.storage {
            Storage::Unwritten | Storage::Unread { .. } | Storage::Frames(_) => {
                Err(io::Error::other("its file is not open"))
            }
            Storage::Segments(segments) => segments.append(record, &mut self.replica),
        }
    }

    /// The path for a temporary file, from which any earlier one is removed.
    fn free_temporary(&self) -> io::Result<PathBuf> {
        let temporary = self.path.with_extension("new");
        match self.disk.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(temporary),
        }
    }

    /// Fails unless the disk can write and sync a new file.
    fn probe_disk(&self) -> io::Result<()> {
        let temporary = self.free_temporary()?;
        let file = self.disk.create(&temporary)?;
        file.write_at(0, &[0])?;
        file.sync()?;
        self.disk.remove(&temporary)
    }

    /// Writes a temporary file that has only the replica's present contents.
    fn write_copy(&self) -> io::Result<Rewritten> {
        let temporary = self.free_temporary()?;
        let file = self.disk.create(&temporary)?;
        let written = Segments::create(file, self.packs(), &self.replica, self.place, self.segment_bytes);
        let (segments, replica) = written.inspect_err(|_| drop(self.disk.remove(&temporary)))?;
        Ok(Rewritten { temporary, segments, replica })
    }

    /// Replaces the file with its copy.
    fn adopt(&mut self, Rewritten { temporary, segments, replica }: Rewritten) -> io::Result<()> {
        self.storage = Storage::Unwritten;
        self.disk.rename(&temporary, &self.path).inspect_err(|_| drop(self.disk.remove(&temporary)))?;
        self.disk.sync_folder(self.folder())?;
        self.storage = Storage::Segments(Box::new(segments));
        self.replica = replica;
        self.remove_unused_packs();
        Ok(())
    }
}
