//! Imports a disk image as a sparse raw file.
//!
//! ```text
//! stream ── spool ──┐
//!            file ──┴─ decompress ── check ── convert or copy ── rename
//! ```
//! Each step that applies writes a temporary file beside the target, and removes its input if that was temporary too.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use sustain_store::{NoProgress, Progress};

use super::boot::{BootSupport, boot_support};
use super::check::{check_content, check_importable, check_sectors};
use super::decompress::Decompressor;
use super::error::ImportError;
use super::scratch::{Budget, COPY_BYTES, Scratch};
use crate::disk::image::convert::{convert, run_watched};
use crate::disk::image::inspect::{limited_qemu_img, virtual_bytes};
use crate::disk::image::kind::{FileKind, length};
use crate::error::ImageError;
use crate::limits::{CONVERT_SILENCE_MAX, CONVERT_TIMEOUT, DISK_BYTES_MAX};
use crate::stamp::Stamp;

/// The default of [`Import::free_bytes_min`]: room for other services' snapshots. A guess.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The exit code of `qemu-img check` for an image that only wastes space.
const CHECK_FOUND_LEAKS: i32 = 3;

/// Where an image comes from.
pub enum Source<'a> {
    /// A regular file or block device. The import changes its position.
    File(&'a File),
    /// A stream, which is read to its end. A read must fail if the stream stalls or breaks off.
    Stream(&'a mut dyn Read),
    /// The same, with holes that need not be read.
    SparseStream(&'a mut dyn SparseRead),
}

/// A stream that knows its holes, which read as zeros.
pub trait SparseRead: Read {
    /// Skips the rest of the hole that the last read has ended in, if any, and returns its size.
    fn skip_hole(&mut self) -> u64;
}

/// The settings of an import.
pub struct Import<'a> {
    /// The source's name in messages.
    pub name: &'a Path,
    /// The raw image to create. It must not exist.
    pub target: &'a Path,
    /// Maximum size of the disk, and of each temporary file.
    pub disk_bytes_max: u64,
    /// The import fails once the target's file system has less free space than this.
    pub free_bytes_min: u64,
    /// Counts bytes of the source, and can cancel. A stream has no total.
    pub progress: &'a dyn Progress,
}

impl<'a> Import<'a> {
    /// The default settings: any disk that the driver supports, and no progress reports.
    #[must_use]
    pub const fn new(name: &'a Path, target: &'a Path) -> Self {
        Self {
            name,
            target,
            disk_bytes_max: DISK_BYTES_MAX,
            free_bytes_min: FREE_BYTES_MIN,
            progress: &NoProgress,
        }
    }
}

/// The result of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Imported {
    /// The format of the source, after decompression.
    pub kind: FileKind,
    /// The compression of the source.
    pub compression: Option<FileKind>,
    /// The size of the disk, a multiple of 512.
    pub disk_bytes: u64,
    /// The firmware that can boot it.
    pub boot: BootSupport,
}

/// Imports a raw, qcow2, vmdk, vdi, vhdx or vhd image, which may be compressed with gzip, xz, zstd or bzip2. The
/// target is sparse, private to this user, and synced.
///
/// # Errors
/// If the source is something else, is damaged or refers to other files, if a limit is reached, or if the import is
/// cancelled. No file is left.
pub fn import(source: Source<'_>, options: &Import<'_>) -> Result<Imported, ImportError> {
    let dir = options.target.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let budget = Budget {
        name: options.name,
        dir,
        bytes_max: options.disk_bytes_max,
        free_bytes_min: options.free_bytes_min,
        deadline: Instant::now() + CONVERT_TIMEOUT,
        progress: options.progress,
    };
    let failed = |error| budget.failed(error);
    if options.target.symlink_metadata().is_ok() {
        let exists = format!("{} exists already", options.target.display());
        return Err(failed(io::Error::new(io::ErrorKind::AlreadyExists, exists)));
    }
    let meter = Meter { progress: options.progress, reported: Cell::new(0) };
    let input = match source {
        Source::File(file) => {
            options.progress.total(length(file).unwrap_or(0));
            Input::Given(file)
        }
        Source::Stream(mut stream) => {
            Input::Temporary(spool(&mut stream, None, &budget, |_| 0, |_, bytes| meter.reach(bytes))?)
        }
        Source::SparseStream(mut stream) => {
            let spooled =
                spool(&mut stream, None, &budget, |it| it.skip_hole(), |_, bytes| meter.reach(bytes));
            Input::Temporary(spooled?)
        }
    };
    let (raw, kind, compression) = to_raw(input, &budget, &meter)?;
    check_sectors(&raw.file, options.name)?;
    let disk_bytes = length(&raw.file).map_err(failed)?;
    let boot = boot_support(&raw.file).map_err(failed)?;
    budget.check(disk_bytes)?;
    raw.keep_as(options.target, dir).map_err(failed)?;
    Ok(Imported { kind, compression, disk_bytes, boot })
}

/// The input of a step.
enum Input<'a> {
    Given(&'a File),
    Temporary(Scratch),
}

impl Input<'_> {
    const fn file(&self) -> &File {
        match self {
            Self::Given(file) => file,
            Self::Temporary(scratch) => &scratch.file,
        }
    }
}

/// Reports the furthest position reached in the source.
struct Meter<'a> {
    progress: &'a dyn Progress,
    reported: Cell<u64>,
}

impl Meter<'_> {
    fn reach(&self, position: u64) {
        if position > self.reported.get() {
            self.progress.advance(position - self.reported.replace(position));
        }
    }
}

/// Returns the raw disk, with the format and compression that it had.
fn to_raw(
    mut input: Input<'_>,
    budget: &Budget<'_>,
    meter: &Meter<'_>,
) -> Result<(Scratch, FileKind, Option<FileKind>), ImportError> {
    let mut kind = check_content(input.file(), budget.name, None)?;
    let source_bytes = length(input.file()).map_err(|error| budget.failed(error))?;
    let compression = kind.is_compressed().then_some(kind);
    if compression.is_some() {
        let mut output =
            Decompressor::start(input.file(), kind, budget).map_err(|error| budget.failed(error))?;
        let plain =
            spool(&mut output, compression, budget, |_| 0, |output, _| meter.reach(output.consumed()))?;
        drop(output);
        input = Input::Temporary(plain);
        kind = check_content(input.file(), budget.name, compression)?;
    }
    let raw = match (kind.driver(), input) {
        (None, Input::Temporary(raw)) => raw,
        (None, Input::Given(file)) => unchanged(file, budget, || copy(file, budget, meter))?,
        (Some(driver), input) => unchanged(input.file(), budget, || {
            // The header is checked again, now that a change would be noticed.
            check_content(input.file(), budget.name, compression)?;
            let reach = |percent: f64| meter.reach((source_bytes as f64 * percent / 100.0) as u64);
            converted(input.file(), driver, budget, &reach)
        })?,
    };
    meter.reach(source_bytes);
    Ok((raw, kind, compression))
}

/// Fails if the file is written to while `read` runs, for example by a running VM.
fn unchanged(
    file: &File,
    budget: &Budget<'_>,
    read: impl FnOnce() -> Result<Scratch, ImportError>,
) -> Result<Scratch, ImportError> {
    let stamp = || file.metadata().map(|metadata| Stamp::of(&metadata)).map_err(|error| budget.failed(error));
    let before = stamp()?;
    let raw = read()?;
    if stamp()? != before {
        return Err(budget.failed(io::Error::other("it was changed during the import")));
    }
    Ok(raw)
}

/// Writes a stream to a temporary file. An unsupported format is refused after the first read.
fn spool<R: Read>(
    stream: &mut R,
    compression: Option<FileKind>,
    budget: &Budget<'_>,
    skip_hole: impl Fn(&mut R) -> u64,
    mut report: impl FnMut(&mut R, u64),
) -> Result<Scratch, ImportError> {
    let scratch = Scratch::create(budget)?;
    let mut buffer = Vec::with_capacity(COPY_BYTES);
    let mut offset = 0;
    loop {
        buffer.clear();
        let read = stream.by_ref().take(COPY_BYTES as u64).read_to_end(&mut buffer);
        if offset == 0 {
            check_importable(FileKind::of_head(&buffer), budget.name, compression)?;
        }
        read.map_err(|error| budget.failed(error))?;
        scratch.write(offset, &buffer, budget)?;
        offset = (offset + buffer.len() as u64).saturating_add(skip_hole(stream));
        budget.check(offset)?;
        report(stream, offset);
        if buffer.len() < COPY_BYTES {
            scratch.file.set_len(offset).map_err(|error| budget.failed(error))?;
            return Ok(scratch);
        }
    }
}

/// Copies a raw disk without reading its holes.
fn copy(file: &File, budget: &Budget<'_>, meter: &Meter<'_>) -> Result<Scratch, ImportError> {
    let failed = |error| budget.failed(error);
    let bytes = length(file).map_err(failed)?;
    budget.check(bytes)?;
    let scratch = Scratch::create(budget)?;
    scratch.file.set_len(bytes).map_err(failed)?;
    let mut buffer = vec![0; COPY_BYTES];
    let mut offset = 0;
    loop {
        offset = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Ok(data) => data,
            Err(Errno::NXIO) => bytes,
            // Block devices do not report holes.
            Err(_) => offset,
        };
        if offset >= bytes {
            return Ok(scratch);
        }
        let block = &mut buffer[..(bytes - offset).min(COPY_BYTES as u64) as usize];
        file.read_exact_at(block, offset).map_err(failed)?;
        scratch.write(offset, block, budget)?;
        offset += block.len() as u64;
        meter.reach(offset);
    }
}

fn converted(
    image: &File,
    driver: &str,
    budget: &Budget<'_>,
    report: &dyn Fn(f64),
) -> Result<Scratch, ImportError> {
    let bytes = virtual_bytes(image, driver, budget.name)?;
    if bytes == 0 || bytes % 512 != 0 {
        return Err(ImageError::Size { path: budget.name.to_owned(), bytes }.into());
    }
    budget.check(bytes)?;
    let mut watch = |percent: Option<f64>| {
        percent.into_iter().for_each(report);
        budget.check(bytes).map_err(io::Error::other)
    };
    // A conversion reads the missing end of these formats as zeros.
    if matches!(driver, "qcow2" | "vmdk") {
        let line = limited_qemu_img(CONVERT_SILENCE_MAX, &["check", "-q", "--force-share"], driver);
        let exit = run_watched(line, image, None, &mut watch).map_err(|error| budget.failed(error))?;
        if !matches!(exit.code, Some(0 | CHECK_FOUND_LEAKS)) {
            // A truncated image gives a line for each missing cluster.
            let report = exit.to_string();
            let reason = format!("qemu-img check: {}", report.split(" | ").next().unwrap_or_default());
            return Err(ImportError::Damaged { path: budget.name.to_owned(), reason });
        }
    }
    let raw = Scratch::create(budget)?;
    convert(image, driver, &raw.path, &mut watch).map_err(|error| budget.failed(error))?;
    Ok(raw)
}
