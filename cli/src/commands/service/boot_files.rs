//! Opens the files of a new service and sends them to the daemon, which may be unable to read them itself.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};
use sustain_base::error_chain;
use sustain_node::admin::services::{CreateCall, upload};
use sustain_node::config::{BootFile, ServiceSpec};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_vmdriver::check_not_in_use;
use sustain_vmdriver::images::{self, ImportError};
use tokio::sync::mpsc;

use super::host::check_kernel;

/// The size of a part of the upload.
const PART_BYTES: u64 = 256 << 10;

/// The parts that are read ahead.
const PARTS_QUEUED: usize = 8;

/// An open boot file.
pub(super) struct Source {
    path: PathBuf,
    /// 0 for a pipe.
    bytes: u64,
    reader: Box<dyn Contents>,
}

/// The bytes of a boot file.
pub(super) trait Contents: Read + Send {
    /// Moves past the hole at the current position, if any, and returns its size.
    fn skip_hole(&mut self) -> io::Result<u64> {
        Ok(0)
    }
}

impl Contents for Cursor<Vec<u8>> {}

impl Contents for File {}

/// A regular file whose holes are not sent.
struct SparseFile(File);

impl Read for SparseFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Source {
    pub(super) fn new(path: PathBuf, bytes: u64, contents: impl Contents + 'static) -> Self {
        Self { path, bytes, reader: Box::new(contents) }
    }

    fn built(path: PathBuf, content: Vec<u8>) -> Self {
        Self::new(path, content.len() as u64, Cursor::new(content))
    }
}

impl Contents for SparseFile {
    fn skip_hole(&mut self) -> io::Result<u64> {
        let file = &self.0;
        let at = seek(file, SeekFrom::Current(0))?;
        Ok(match seek(file, SeekFrom::Data(at)) {
            Ok(data) => data.saturating_sub(at),
            Err(rustix::io::Errno::NXIO) => seek(file, SeekFrom::End(0))?.saturating_sub(at),
            // The file system does not report holes.
            Err(_) => 0,
        })
    }
}

/// Opens and checks the boot files, in the order of the upload. Their paths in `spec` are made text.
pub(super) fn open(spec: &mut ServiceSpec, seed: Option<Vec<u8>>) -> Result<Vec<Source>, Failure> {
    let mut built = BTreeMap::from_iter(seed.map(|seed| (BootFile::Seed, seed)));
    let mut sources = Vec::new();
    for (kind, recorded) in spec.boot_files() {
        let name = recorded.to_string_lossy().into_owned();
        let path = std::mem::replace(recorded, name.into());
        sources.push(match built.remove(&kind) {
            Some(image) => Source::built(path, image),
            None => open_file(kind, path)?,
        });
    }
    Ok(sources)
}

fn open_file(kind: BootFile, path: PathBuf) -> Result<Source, Failure> {
    let unreadable = |why: &dyn std::fmt::Display| {
        Failure::new(exit::USAGE, format!("cannot read the {} {}: {why}", kind.as_str(), path.display()))
            .with_hint("check the path; nothing was changed")
    };
    let file = File::open(&path).map_err(|error| unreadable(&error))?;
    let metadata = file.metadata().map_err(|error| unreadable(&error))?;
    if metadata.is_dir() {
        return Err(unreadable(&"it is a directory"));
    }
    if std::os::unix::fs::FileTypeExt::is_char_device(&metadata.file_type()) {
        return Err(unreadable(&"it is a character device"));
    }
    if kind == BootFile::Disk {
        check_not_in_use(&file, &path).map_err(|error| import_failure(&error))?;
    }
    // The daemon checks what arrives through a pipe.
    if metadata.is_file() {
        match kind {
            BootFile::Disk => drop(images::check_disk(&file, &path).map_err(|error| import_failure(&error))?),
            BootFile::Iso => images::check_iso(&file, &path).map_err(|error| import_failure(&error))?,
            BootFile::Kernel => {
                check_kernel(&path).map_or(Ok(()), |what| Err(Failure::new(exit::USAGE, what)))?
            }
            _ => {}
        }
    }
    if kind == BootFile::Disk && metadata.is_file() {
        return Ok(Source::new(path, metadata.len(), SparseFile(file)));
    }
    Ok(Source::new(path, metadata.len(), file))
}

fn import_failure(error: &ImportError) -> Failure {
    let code = if error.is_refusal() { exit::USAGE } else { exit::FAILURE };
    Failure { hint: error.hint(), ..Failure::new(code, error_chain(error)) }
}

/// An upload that a thread feeds.
pub(super) struct Upload {
    pub(super) bytes_total: u64,
    bytes_sent: AtomicU64,
    error: Mutex<Option<Failure>>,
}

impl Upload {
    /// Starts reading. The thread ends when the receiver is dropped.
    pub(super) fn start(
        call: &CreateCall,
        sources: Vec<Source>,
    ) -> Result<(Arc<Self>, mpsc::Receiver<Vec<u8>>), Failure> {
        let failed = |error: &dyn std::fmt::Display| {
            Failure::new(exit::FAILURE, format!("cannot start the upload: {error}"))
        };
        let call = serde_json::to_vec(call).map_err(|error| failed(&error))?;
        let bytes_total = sources.iter().map(|source| source.bytes).sum();
        let upload = Arc::new(Self { bytes_total, bytes_sent: AtomicU64::new(0), error: Mutex::default() });
        let ((parts, receiver), shared) = (mpsc::channel(PARTS_QUEUED), upload.clone());
        let mut sources = std::iter::once(Source::built(PathBuf::new(), call)).chain(sources);
        let feed = move || sources.all(|source| shared.send(source, &parts));
        std::thread::Builder::new().name("upload".to_owned()).spawn(feed).map_err(|error| failed(&error))?;
        Ok((upload, receiver))
    }

    /// Returns whether the whole file was sent.
    fn send(&self, mut source: Source, parts: &mpsc::Sender<Vec<u8>>) -> bool {
        let mut part = Vec::new();
        loop {
            part.clear();
            let hole = source.reader.skip_hole();
            let read = hole
                .and_then(|hole| (&mut source.reader).take(PART_BYTES).read_to_end(&mut part).map(|_| hole));
            let hole = match read {
                Ok(hole) => hole,
                Err(error) => {
                    *self.error.lock() = Some(Failure::new(
                        exit::FAILURE,
                        format!("cannot read {}: {error}", source.path.display()),
                    ));
                    return false;
                }
            };
            if hole > 0 && parts.blocking_send(upload::hole(hole)).is_err() {
                return false;
            }
            self.bytes_sent.fetch_add(hole, Ordering::Relaxed);
            if parts.blocking_send(upload::part(&part)).is_err() {
                return false;
            }
            if part.is_empty() {
                return true;
            }
            self.bytes_sent.fetch_add(part.len() as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.bytes_sent.load(Ordering::Relaxed).min(self.bytes_total)
    }

    /// The error that cut the upload short, which explains the daemon's.
    pub(super) fn take_error(&self) -> Option<Failure> {
        self.error.lock().take()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_holes_of_a_disk_are_not_sent() {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(1 << 40).unwrap();
        let data = vec![7; PART_BYTES as usize];
        image.as_file().write_all_at(&data, 1 << 30).unwrap();
        let source = open_file(BootFile::Disk, image.path().to_owned()).unwrap();
        let upload = Upload { bytes_total: 1 << 40, bytes_sent: 0.into(), error: Mutex::default() };
        let (parts, mut receiver) = mpsc::channel(1);
        let sender = std::thread::spawn(move || upload.send(source, &parts).then(|| upload.bytes_sent()));
        let rest = (1 << 40) - (1 << 30) - PART_BYTES;
        for expected in [upload::hole(1 << 30), upload::part(&data), upload::hole(rest), upload::part(&[])] {
            assert!(receiver.blocking_recv() == Some(expected));
        }
        assert_eq!(sender.join().unwrap(), Some(1 << 40));
    }
}
