//! The journal of commits. It is read in full when the store is opened; after that, each process reads what the
//! others append.
//!
//! Except for the durable marks, everything in it can be rebuilt from packs and manifests. Only the holder of the
//! commit lock writes. Commits are appended, and a journal that has grown far beyond its contents is replaced by a
//! compact one.

pub(crate) mod contents;
pub(crate) mod load;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_proto::StoreFormat;

use crate::error::{DiskContext, ErrorKind, Fault};
use crate::format::frames::{self, HEADER_BYTES, Salt};
use crate::limits;
use crate::sys::disk::{Disk, DiskFile};
use crate::sys::layout::Layout;
use crate::sys::random;
use crate::sys::reserve::with_reserve;
use crate::sys::temporary::TemporaryFile;
use crate::v1::ASSUMED_FORMAT;
use contents::{Changes, Contents};
use load::{Loaded, load, read};

/// The condition in which the journal was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    /// It is intact.
    Intact,
    /// It does not exist.
    Fresh,
    /// It is damaged, for this reason.
    Rebuilt(String),
}

/// Other processes' commits since the last check.
#[derive(Debug, Default)]
pub(crate) enum Updates {
    /// Nothing.
    #[default]
    None,
    /// These changes, in this order.
    Changes(Vec<Changes>),
    /// The journal was replaced, so anything may have changed.
    All,
}

/// An open journal file.
#[derive(Debug)]
struct JournalFile {
    file: Box<dyn DiskFile>,
    /// The same file opened for writing, after the first write.
    writer: Option<Box<dyn DiskFile>>,
    number: u64,
    header: (StoreFormat, Salt),
    /// The offset of the next frame.
    end: u64,
    /// The size at which the journal is compacted.
    compact_at: u64,
}

impl JournalFile {
    /// `first` and `end` are the offsets at which the first and the last frame end.
    fn new(
        file: Box<dyn DiskFile>,
        path: &Path,
        header: (StoreFormat, Salt),
        (first, end): (u64, u64),
    ) -> Result<Self, Fault> {
        let number = file.number().during("stat", path)?;
        let compact_at = first * limits::DATABASE_GROWTH + limits::DATABASE_BYTES_MIN;
        Ok(Self { file, writer: None, number, header, end, compact_at })
    }
}

/// A frame whose write failed in this process. It may or may not be in the file.
#[derive(Debug)]
struct Failed {
    number: u64,
    to: u64,
}

/// The journal and its decoded contents.
///
/// After a failed write the file's contents are unknown, and a later sync does not reveal what an earlier one lost.
/// The file is therefore rewritten from the acknowledged contents before anything more is appended.
#[derive(Debug)]
pub(crate) struct Journal {
    disk: Arc<dyn Disk>,
    layout: Layout,
    path: PathBuf,
    current: Option<JournalFile>,
    /// The format in which the file is rewritten. It never falls.
    format: StoreFormat,
    /// The acknowledged contents.
    contents: Contents,
    /// Set if the file must be rewritten before the next append.
    needs_rewrite: bool,
    failed: Option<Failed>,
    /// Updates that have been read but not yet applied to the visible state.
    updates: Updates,
}

impl Journal {
    /// Reads the journal. If it is missing or damaged, the first change creates a new one.
    pub(crate) fn open(disk: &Arc<dyn Disk>, layout: &Layout) -> Result<(Self, Condition), Fault> {
        let path = layout.journal();
        let (found, condition) = match load(disk.as_ref(), &path)? {
            Loaded::Intact(current, contents) => (Some((current, *contents)), Condition::Intact),
            Loaded::Missing => (None, Condition::Fresh),
            Loaded::Damaged(reason) => (None, Condition::Rebuilt(reason)),
        };
        let needs_rewrite = found.is_none();
        let (current, contents) = found.unzip();
        let (disk, layout) = (disk.clone(), layout.clone());
        let contents = contents.unwrap_or_default();
        let updates = Updates::None;
        let format = current.as_ref().map_or(ASSUMED_FORMAT, |current| current.header.0);
        let journal =
            Self { disk, layout, path, current, format, contents, needs_rewrite, failed: None, updates };
        Ok((journal, condition))
    }

    /// The format of the store.
    pub(crate) fn format(&self) -> StoreFormat {
        self.format
    }

    /// Raises the format, and returns whether it was lower. The next change rewrites the file in the new one.
    pub(crate) fn raise_format(&mut self, format: StoreFormat) -> bool {
        let is_lower = self.format < format;
        self.format = self.format.max(format);
        self.needs_rewrite |= is_lower;
        is_lower
    }

    /// The acknowledged contents, as of the last read.
    pub(crate) fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Reads what other processes have appended. The updates remain until [`clear_updates`](Self::clear_updates).
    pub(crate) fn follow(&mut self) -> Result<&Updates, Fault> {
        // A read comes up short if another process is truncating a torn frame at that moment.
        for _ in 0..limits::FOLLOW_TRIES {
            match self.try_follow() {
                Err(Fault::Disk { source, .. }) if source.kind() == io::ErrorKind::UnexpectedEof => {}
                other => return other.map(|()| &self.updates),
            }
        }
        self.try_follow().map(|()| &self.updates)
    }

    /// The updates that [`follow`](Self::follow) has found.
    pub(crate) fn updates(&self) -> &Updates {
        &self.updates
    }

    /// Marks the updates as applied.
    pub(crate) fn clear_updates(&mut self) {
        self.updates = Updates::None;
    }

    fn try_follow(&mut self) -> Result<(), Fault> {
        let stamp = match self.disk.stamp(&self.path) {
            Ok(stamp) => stamp,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The next change rewrites the journal from this process's contents.
                (self.current, self.needs_rewrite) = (None, true);
                return Ok(());
            }
            Err(error) => return Err(error).during("stat", &self.path),
        };
        match &self.current {
            Some(current) if current.number == stamp.number => self.read_appended(stamp.bytes),
            _ => self.reload(),
        }
    }

    fn read_appended(&mut self, bytes: u64) -> Result<(), Fault> {
        let Some(current) = &mut self.current else { return Ok(()) };
        if bytes < current.end {
            // The file is damaged, and will be rewritten from this process's contents.
            self.needs_rewrite = true;
            return Ok(());
        }
        let tail = read(current.file.as_ref(), &self.path, current.end..bytes)?;
        let (mut at, mut found) = (0, Vec::new());
        while let Some((changes, length)) =
            Changes::read(current.header, current.end + at as u64, &tail[at..])
        {
            found.push(changes);
            at += length;
        }
        let end = current.end + at as u64;
        let own = |failed: &Failed| failed.number == current.number && failed.to == end;
        if found.is_empty() || self.failed.as_ref().is_some_and(own) {
            return Ok(());
        }
        current.end = end;
        // Other processes have appended after the failed frame, so it counts.
        self.failed = None;
        found.iter().for_each(|changes| self.contents.change(changes));
        let snapshots = &self.contents.snapshots;
        self.contents.gone.retain(|id, ()| !snapshots.contains_key(id));
        match &mut self.updates {
            Updates::Changes(known) => known.append(&mut found),
            Updates::None => self.updates = Updates::Changes(found),
            Updates::All => {}
        }
        Ok(())
    }

    fn reload(&mut self) -> Result<(), Fault> {
        match load(self.disk.as_ref(), &self.path)? {
            Loaded::Intact(current, contents) => {
                self.needs_rewrite |= current.header.0 < self.format;
                self.format = self.format.max(current.header.0);
                (self.current, self.contents, self.failed) = (Some(current), *contents, None);
                self.updates = Updates::All;
            }
            Loaded::Missing => (self.current, self.needs_rewrite) = (None, true),
            Loaded::Damaged(reason) => {
                tracing::warn!(path = %self.path.display(), reason, "the journal is damaged and will be rewritten");
                (self.current, self.needs_rewrite) = (None, true);
            }
        }
        Ok(())
    }

    /// Writes the file of a new store whose open has found no space for it. The caller holds the commit lock.
    pub(crate) fn write_if_new(&mut self) -> Result<(), Fault> {
        if self.current.is_some() || self.contents != Contents::default() {
            return Ok(());
        }
        self.rewrite().map_err(|(fault, _)| fault)
    }

    /// Appends changes and syncs them. The caller holds the commit lock and has called [`follow`](Self::follow).
    pub(crate) fn apply(&mut self, changes: &Changes) -> Result<(), Fault> {
        let (disk, layout) = (self.disk.clone(), self.layout.clone());
        let mut write = || {
            if self.needs_rewrite {
                self.rewrite().map_err(|(fault, _)| fault)?;
            }
            let outcome = self.append(changes);
            self.needs_rewrite |= outcome.is_err();
            outcome
        };
        // A change that frees space may use the reserve.
        let outcome =
            if changes.frees_files() { with_reserve(disk.as_ref(), &layout, write) } else { write() };
        let fault = match outcome {
            Ok(()) => {
                self.contents.change(changes);
                self.compact();
                return Ok(());
            }
            Err(fault) => fault,
        };
        // The new snapshots count as dropped, whatever the journal file says and whichever of their files remain.
        let new = changes.add.snapshots.keys().filter(|id| !self.contents.snapshots.contains_key(id));
        self.contents.gone.extend(new.map(|id| (*id, ())));
        // Other processes must not see the change either. If the rewrite fails too, the next change retries it.
        if let Err((again, _)) = self.rewrite() {
            tracing::debug!(%again, "cannot rewrite the journal");
        }
        Err(fault)
    }

    /// Records the changes that recovery found when the store was opened.
    ///
    /// These describe existing files, so a failure drops nothing, and a rewritten journal always includes them. On a
    /// full disk they are kept in memory until a later change finds space.
    pub(crate) fn record_recovery(&mut self, changes: &Changes) -> Result<(), Fault> {
        let outcome = if self.needs_rewrite {
            self.contents.change(changes);
            self.rewrite().map_err(|(fault, _)| fault)
        } else {
            let outcome = self.append(changes);
            self.needs_rewrite = outcome.is_err();
            self.contents.change(changes);
            outcome
        };
        match outcome {
            Err(fault) if fault.kind() == ErrorKind::NoSpace => {
                tracing::warn!(path = %self.path.display(), "cannot repair the journal because the disk is full");
                Ok(())
            }
            other => other,
        }
    }

    fn append(&mut self, changes: &Changes) -> Result<(), Fault> {
        let path = &self.path;
        let missing = || Fault::damaged(path, "the file is missing");
        let current = self.current.as_mut().ok_or_else(missing)?;
        let frame = changes.frame(current.header, current.end);
        let frame = frame.ok_or_else(|| Fault::damaged(path, "a change is too large for a journal frame"))?;
        let to = current.end + frame.len() as u64;
        let mut write = || {
            let writer = match &mut current.writer {
                Some(writer) => writer,
                None => current.writer.insert(self.disk.open(path, true)?),
            };
            // A process may have died in the middle of a write.
            if writer.bytes()? > current.end {
                writer.set_bytes(current.end)?;
            }
            writer.write_at(current.end, &frame)?;
            writer.sync()
        };
        match write() {
            Ok(()) => {
                current.end = to;
                // A large change may have removed most of the contents, which every open would go on reading.
                if frame.len() as u64 > limits::DATABASE_BYTES_MIN {
                    current.compact_at = to;
                }
                Ok(())
            }
            Err(error) => {
                self.failed = Some(Failed { number: current.number, to });
                Err(error).during("write", path)
            }
        }
    }

    /// Compacts the journal if it has grown too large.
    fn compact(&mut self) {
        if self.current.as_ref().is_none_or(|current| current.end < current.compact_at) {
            return;
        }
        if let Err((error, replaced)) = self.rewrite() {
            tracing::warn!(%error, "cannot compact the journal");
            match &mut self.current {
                // The old file is still valid.
                Some(current) if !replaced => current.compact_at = current.end * 2,
                _ => self.needs_rewrite = true,
            }
        }
    }

    /// Replaces the file with one that holds the acknowledged contents. On error, the flag says whether the new file
    /// is in place, though possibly not durably.
    fn rewrite(&mut self) -> Result<(), (Fault, bool)> {
        let prepare = || {
            let header = (self.format, Salt(random()?));
            let all = Changes { add: self.contents.clone(), ..Changes::default() };
            let frame = all.frame(header, HEADER_BYTES as u64);
            let mut bytes = frames::header(header.0, header.1);
            bytes.extend(frame.ok_or_else(|| Fault::damaged(&self.path, "it is too large"))?);
            let file = TemporaryFile::write(&self.disk, &self.layout, "journal", &bytes)?;
            Ok((header, file, bytes.len() as u64))
        };
        let (header, file, end) = prepare().map_err(|fault| (fault, false))?;
        file.rename(&self.path).map_err(|fault| (fault, false))?;
        self.current = None;
        let mut finish = || {
            if let Some(dir) = self.path.parent() {
                self.disk.sync_dir(dir)?;
            }
            let file = self.disk.open(&self.path, false).during("open", &self.path)?;
            self.current = Some(JournalFile::new(file, &self.path, header, (end, end))?);
            (self.needs_rewrite, self.failed) = (false, None);
            Ok(())
        };
        finish().map_err(|fault| (fault, true))
    }

    /// Reads the file again for verification. The caller holds the commit lock.
    pub(crate) fn load(&self) -> Result<Contents, String> {
        match load(self.disk.as_ref(), &self.path) {
            Ok(Loaded::Intact(_, contents)) => Ok(*contents),
            Ok(Loaded::Missing) => Err("the file is missing".to_owned()),
            Ok(Loaded::Damaged(reason)) => Err(reason),
            Err(fault) => Err(sustain_base::error_chain(&fault)),
        }
    }
}
