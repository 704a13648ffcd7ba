//! Sources of a region's bytes: files, memory files, and anything else that can be read at an offset.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;
use std::time::SystemTime;

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{ChunkId, RegionName, is_zero};

use super::error::PushError;
use crate::format::service_key::ServiceKey;
use crate::read::chunk_reader::{ChunkReader, Chunks};
use crate::read::view::View;
use crate::sys::progress::Progress;

/// The bytes of one region, readable at any offset from several threads.
pub trait RegionSource: Sync {
    /// The size in bytes. It must not change during a push.
    fn bytes(&self) -> u64;

    /// Fills the buffer from this offset.
    ///
    /// # Errors
    /// If the buffer cannot be filled.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// The ranges that may contain non-zero bytes, in any order. Everything else is assumed to be zero and is not
    /// read. The default is the entire region.
    ///
    /// # Errors
    /// If the holes cannot be queried.
    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(std::iter::once(0..self.bytes()).collect())
    }
}

/// The chunks of one region, as a writer reads them.
pub(crate) trait ChunkSource: Sync {
    /// Fills `plain` with the chunk at a position and returns its id under `key`, or returns `None` if it is zero.
    fn read(
        &self,
        key: &ServiceKey,
        reader: &mut ChunkReader,
        position: u64,
        plain: &mut [u8],
    ) -> Result<Option<ChunkId>, PushError>;
}

/// The chunks of a caller's region.
pub(crate) struct Given<'a> {
    pub(crate) region: &'a RegionName,
    pub(crate) source: &'a dyn RegionSource,
}

impl ChunkSource for Given<'_> {
    fn read(
        &self,
        key: &ServiceKey,
        _: &mut ChunkReader,
        position: u64,
        plain: &mut [u8],
    ) -> Result<Option<ChunkId>, PushError> {
        let read = self.source.read_at(position * CHUNK_BYTES as u64, plain);
        read.map_err(|source| PushError::Source { region: self.region.clone(), source })?;
        Ok((!is_zero(plain)).then(|| key.chunk_id(plain)))
    }
}

/// The verified chunks of a stored snapshot's region.
pub(crate) struct Stored<'a> {
    pub(crate) view: &'a View,
    pub(crate) from: Chunks<'a>,
    pub(crate) region: &'a RegionName,
    pub(crate) progress: &'a dyn Progress,
}

impl ChunkSource for Stored<'_> {
    fn read(
        &self,
        key: &ServiceKey,
        reader: &mut ChunkReader,
        position: u64,
        plain: &mut [u8],
    ) -> Result<Option<ChunkId>, PushError> {
        check_cancelled(self.progress, self.region)?;
        let Some(at) = self.view.locate(self.region, position)? else { return Ok(None) };
        let read = reader.chunk(self.from, at)?;
        self.view.check_length(self.region, position, read.len())?;
        plain.copy_from_slice(read);
        Ok(Some(self.from.id_under(key, at, plain)))
    }
}

/// Fails if the operation was cancelled. Reading stored chunks yields no other [`PushError::Source`].
pub(crate) fn check_cancelled(progress: &dyn Progress, region: &RegionName) -> Result<(), PushError> {
    match progress.cancelled() {
        true => Err(PushError::Source { region: region.clone(), source: io::ErrorKind::Interrupted.into() }),
        false => Ok(()),
    }
}

/// A region in a file. Holes are skipped, so a sparse file costs only as much as its data.
#[derive(Debug)]
pub struct FileSource {
    file: File,
    bytes: u64,
    /// The modification time and size when it was opened; `None` unless it is a regular file.
    written: Option<(SystemTime, u64)>,
}

impl FileSource {
    /// Opens the file at this path.
    ///
    /// # Errors
    /// If it cannot be opened, has no fixed size (such as a directory), or reports size 0 but has contents.
    pub fn open(path: &Path) -> io::Result<Self> {
        // Check before opening, because opening a pipe would wait for a writer.
        let kind = std::fs::metadata(path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            let reason = "it is neither a regular file nor a block device, so it has no fixed size";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let source = Self::from_file(File::open(path)?)?;
        if source.bytes == 0 && source.file.read_at(&mut [0], 0)? > 0 {
            let reason = "its size is given as 0 but it has contents, like the files in /proc and /sys";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        Ok(source)
    }

    /// Wraps an open file, which may be an anonymous memory file.
    ///
    /// # Errors
    /// If its size cannot be determined, or it is a directory.
    pub fn from_file(file: File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        // A block device reports size 0, so seek to its end instead.
        let bytes =
            if metadata.is_file() { metadata.len() } else { rustix::fs::seek(&file, SeekFrom::End(0))? };
        Ok(Self { file, bytes, written: written(&metadata) })
    }

    /// Whether the file has been modified since it was opened. Always `false` for a block device.
    ///
    /// # Errors
    /// If the file's metadata cannot be read.
    pub fn has_changed(&self) -> io::Result<bool> {
        Ok(written(&self.file.metadata()?) != self.written)
    }
}

fn written(metadata: &Metadata) -> Option<(SystemTime, u64)> {
    metadata.is_file().then(|| Some((metadata.modified().ok()?, metadata.len())))?
}

impl RegionSource for FileSource {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buf, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                io::Error::new(error.kind(), "the file has become shorter while it was read")
            }
            _ => error,
        })
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        let mut at = 0;
        while at < self.bytes {
            let start = match rustix::fs::seek(&self.file, SeekFrom::Data(at)) {
                Ok(start) => start,
                // There is no data beyond this offset.
                Err(Errno::NXIO) => break,
                // The file system does not support holes.
                Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(std::iter::once(0..self.bytes).collect()),
                Err(error) => return Err(error.into()),
            };
            if start >= self.bytes {
                break;
            }
            let end = match rustix::fs::seek(&self.file, SeekFrom::Hole(start)) {
                Ok(end) => end.min(self.bytes),
                Err(_) => self.bytes,
            };
            // An empty range from the file system would make this loop forever.
            let end = end.max(start + 1);
            ranges.push(start..end);
            at = end;
        }
        Ok(ranges)
    }
}
