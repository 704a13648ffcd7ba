//! `snapctl export`: writes the disk of a snapshot as an image file.

mod image;
mod qcow2;
mod staged;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use serde::Serialize;
use sustain_base::finish_file;
use sustain_node::admin::access::{
    ExportCall, ExportDecoder, ExportEvent, ExportSink, Exported, export_from_store,
};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::{RegionName, ServiceName, SnapshotId};
use sustain_store::Progress;
use sustain_vmdriver::{REGION_DISK, REGION_UEFI_VARIABLES};

use self::image::{Format, Image};
use self::staged::Staged;
use crate::commands::archive::source::{ArchiveSource, Located};
use crate::commands::files::opened::{exit_code, is_current};
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::progress::Bar;
use crate::target::{Selection, Target};
use crate::{snapshot_name, text};

/// Write the disk of a snapshot as a qcow2 or raw image
///
/// The service keeps running. The image holds the disk as a power cut at the time of the snapshot would have left it;
/// stop the service first for a cleanly unmounted one. For the latest snapshot, the guest first syncs, and the command
/// exits with 3 if the image may lack recent writes. A node fetches the data that it lacks from the others. Every chunk
/// is verified, and the file appears only when it is complete.
///
/// Example: snapctl export web --to web.qcow2
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ExportArgs {
    #[arg(value_name = "SERVICE[@SNAPSHOT]")]
    #[arg(help = format!("{}. A service alone means its latest snapshot", snapshot_name::HELP))]
    source: String,

    /// Write the image to this file
    #[arg(long, value_name = "FILE")]
    to: PathBuf,

    /// Image format [default: qcow2 for FILE.qcow2, raw for FILE.raw and FILE.img]
    #[arg(long)]
    format: Option<Format>,

    /// Also write the UEFI variables of the same snapshot to this file, in the raw format of OVMF_VARS.fd
    #[arg(long, value_name = "FILE")]
    uefi_vars: Option<PathBuf>,

    /// Export this region of the snapshot
    #[arg(long, value_name = "NAME", default_value = REGION_DISK)]
    region: RegionName,

    #[command(flatten)]
    confirm: Confirm,

    #[command(flatten)]
    archive: ArchiveSource,
}

fn format_of(path: &Path) -> Result<Format, Failure> {
    match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
        Some("qcow2") => Ok(Format::Qcow2),
        Some("raw" | "img") => Ok(Format::Raw),
        _ => Err(Failure::new(
            exit::USAGE,
            format!("the name {} does not show the image format", path.display()),
        )
        .with_hint("end it in .qcow2, .raw or .img, or give --format qcow2 or --format raw")),
    }
}

/// The result.
#[derive(Serialize)]
struct Report {
    service: ServiceName,
    snapshot: SnapshotId,
    seq: u64,
    time_ms: u64,
    /// False if the latest snapshot was asked for, and this one may lack recent writes.
    current: bool,
    path: String,
    format: Format,
    /// The size of the disk.
    bytes: u64,
    /// The bytes that are not holes.
    data_bytes: u64,
    uefi_vars: Option<String>,
    seconds: f64,
}

pub(crate) fn run(args: ExportArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let format = args.format.map_or_else(|| format_of(&args.to), Ok)?;
    let Located { scratch: _scratch, target, service, snapshot } =
        args.archive.locate(&args.source, selection, output)?;
    let mut files = vec![Destination::open(&args.to, args.confirm, output)?];
    let mut regions = vec![args.region];
    if let Some(path) = &args.uefi_vars {
        files.push(Destination::open(path, args.confirm, output)?);
        regions.extend(RegionName::new(REGION_UEFI_VARIABLES));
        if files[0].path == files[1].path {
            return Err(Failure::new(exit::USAGE, "--to and --uefi-vars name the same file")
                .with_hint("name two files"));
        }
    }
    let call = ExportCall::new(service.clone(), snapshot, regions);
    let (started, bar) = (Instant::now(), Bar::new("export", output.is_json()));
    let receiver = Receiver {
        files,
        images: Vec::new(),
        format,
        bar: &bar,
        output,
        exported: None,
        received_bytes: 0,
        is_done: false,
    };
    let exported = receiver.run(&target, &call);
    bar.finish();
    let exported = exported?;
    if exported.other_regions.iter().any(|region| region.as_str() == REGION_UEFI_VARIABLES) {
        output.message("note: the guest boots by UEFI; --uefi-vars FILE also exports its variables");
    }
    let report = Report {
        service,
        snapshot: exported.snapshot,
        seq: exported.seq,
        time_ms: exported.time_ms,
        current: is_current(&exported, &call, &target, selection),
        path: args.to.display().to_string(),
        format,
        bytes: exported.region_bytes.first().copied().unwrap_or(0),
        data_bytes: exported.data_bytes,
        uefi_vars: args.uefi_vars.map(|path| path.display().to_string()),
        seconds: started.elapsed().as_secs_f64(),
    };
    output.result(&report, describe)?;
    Ok(exit_code(report.current))
}

fn describe(report: &Report) -> String {
    let taken = i64::try_from(report.time_ms.div_ceil(1_000))
        .ok()
        .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    format!(
        "exported snapshot {} of {} (number {}{}) to {}: {} with {} of data, every chunk verified, {}",
        report.snapshot.short(),
        report.service,
        report.seq,
        taken.map_or(String::new(), |taken| format!(", taken {taken}")),
        report.path,
        text::bytes(report.bytes),
        text::bytes(report.data_bytes),
        text::seconds(report.seconds),
    )
}

fn interrupted() -> Failure {
    Failure::new(exit::INTERRUPTED, "interrupted; nothing was written")
}

/// A file to write.
struct Destination {
    /// Its directory, and its path there, without symbolic links.
    directory: PathBuf,
    path: PathBuf,
    replaces: bool,
    staged: Staged,
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(exit::FAILURE, format!("cannot write {}: {error}", path.display()))
        .with_hint("name a file in a writable directory with enough free space")
}

impl Destination {
    fn open(given: &Path, confirm: Confirm, output: &Output) -> Result<Self, Failure> {
        let failed = |error: io::Error| write_failure(given, &error);
        let existing = given.metadata().ok();
        let name = given.file_name().filter(|_| !given.as_os_str().as_encoded_bytes().ends_with(b"/"));
        let Some(name) = name.filter(|_| existing.as_ref().is_none_or(std::fs::Metadata::is_file)) else {
            return Err(Failure::new(exit::USAGE, format!("{} is not a regular file", given.display()))
                .with_hint(
                    "name a file; `snapctl cat SERVICE@latest disk0` writes a raw disk to a pipe or a device",
                ));
        };
        let path = match (given.symlink_metadata(), given.parent()) {
            (Ok(_), _) => given.canonicalize(),
            (Err(error), _) if error.kind() != io::ErrorKind::NotFound => Err(error),
            (_, parent) => {
                Path::new(".").join(parent.unwrap_or(given)).canonicalize().map(|it| it.join(name))
            }
        };
        let path = path.map_err(failed)?;
        let directory = path.parent().unwrap_or(&path).to_owned();
        let staged = Staged::create(&directory).map_err(failed)?;
        if existing.is_some() {
            confirm.ask(&format!("{} exists and will be replaced", given.display()), output)?;
        }
        Ok(Self { directory, path, replaces: existing.is_some(), staged })
    }

    /// Fails early instead of filling a file system that a running service may need.
    fn require_space(&self, needed: u64) -> Result<(), Failure> {
        let found = rustix::fs::fstatvfs(&self.staged.file).ok().filter(|found| found.f_blocks > 0);
        match found.map(|found| found.f_bavail.saturating_mul(found.f_frsize)) {
            Some(free) if free < needed => {
                let (directory, free, needed) =
                    (self.directory.display(), text::bytes(free), text::bytes(needed));
                Err(Failure::new(
                    exit::FAILURE,
                    format!("{directory} has {free} free, and the export needs {needed}"),
                )
                .with_hint("free some space, or name a file on another file system"))
            }
            _ => Ok(()),
        }
    }
}

/// Writes the events of an export to files, one per requested region. The first is the image.
struct Receiver<'a> {
    files: Vec<Destination>,
    /// The contents of the files, once their sizes are known.
    images: Vec<Image>,
    format: Format,
    bar: &'a Bar,
    output: &'a Output,
    exported: Option<Exported>,
    received_bytes: u64,
    is_done: bool,
}

impl Receiver<'_> {
    fn run(mut self, target: &Target, call: &ExportCall) -> Result<Exported, Failure> {
        let sink: &mut ExportSink<'_> = &mut |event, data| self.receive(event, data);
        match target {
            Target::Store(store) => export_from_store(store, call, sink)?,
            Target::Daemon(client) => {
                let mut decoder = ExportDecoder::default();
                client.post_streamed(routes::EXPORT, call, |part| decoder.push(part, sink))?;
            }
        }
        let exported = self.exported.filter(|it| self.is_done && it.data_bytes == self.received_bytes);
        let exported = exported.ok_or_else(|| {
            Failure::new(exit::UNREACHABLE, "the daemon ended the export early; nothing was written")
                .with_hint("check that it is running, and run the command again")
        })?;
        for (file, image) in self.files.iter().zip(&mut self.images) {
            let finished = image.finish().and_then(|()| finish_file(&file.staged.file));
            finished.map_err(|error| write_failure(&file.path, &error))?;
        }
        if self.bar.cancelled() {
            return Err(interrupted());
        }
        // The image comes last, so that its presence implies that of the variables.
        for Destination { path, replaces, staged, .. } in self.files.into_iter().rev() {
            staged.publish(&path, replaces).map_err(|error| write_failure(&path, &error))?;
        }
        Ok(exported)
    }

    fn receive(&mut self, event: ExportEvent, data: &[u8]) -> Result<(), Failure> {
        if self.bar.cancelled() {
            return Err(interrupted());
        }
        match event {
            ExportEvent::Fetching { bytes, bytes_total } => self.bar.show("fetch", bytes, bytes_total),
            ExportEvent::Skipped { snapshot, reason } => {
                self.output
                    .message(&format!("warning: skipped the newer snapshot {}: {reason}", snapshot.short()));
            }
            ExportEvent::Opened(exported) => {
                if let Some(warning) = &exported.warning {
                    self.output.message(&format!("warning: {warning}"));
                }
                self.files.iter().take(1).try_for_each(|image| image.require_space(exported.data_bytes))?;
                let formats = [self.format, Format::Raw];
                for ((file, bytes), format) in self.files.iter().zip(&exported.region_bytes).zip(formats) {
                    let image = Image::new(format, &file.staged.file, *bytes);
                    self.images.push(image.map_err(|error| write_failure(&file.path, &error))?);
                }
                self.exported = Some(exported);
            }
            ExportEvent::Data { region, offset, .. } => {
                // Data that fits nowhere is not counted, which fails the export.
                if let Some(image) = self.images.get_mut(region)
                    && let Some(exported) = &self.exported
                {
                    image
                        .write(offset, data)
                        .map_err(|error| write_failure(&self.files[region].path, &error))?;
                    self.received_bytes += data.len() as u64;
                    self.bar.show("write", self.received_bytes, exported.data_bytes);
                }
            }
            ExportEvent::Done => self.is_done = true,
            ExportEvent::Failed(failure) => return Err(failure),
        }
        Ok(())
    }
}
