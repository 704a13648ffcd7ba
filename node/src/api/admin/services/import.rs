//! Receives the boot files of a new service, and derives its firmware and disk size from them. Everything here blocks.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use axum::body::{Body, Bytes};
use http_body_util::BodyExt;
use sustain_base::error_chain;
use sustain_proto::human::Size;
use sustain_store::Progress;
use sustain_vmdriver::Firmware;
use sustain_vmdriver::images::{self, BootSupport, Import, Source, SparseRead};
use tokio::runtime::Handle;

use super::types::CreateCall;
use super::upload::NextFile;
use crate::api::boot_files::Creation;
use crate::config::{self, BootFile, ServiceSpec};
use crate::failure::Failure;
use crate::{exit, limits};

/// The space that an upload must leave free, so that the running services can still take snapshots. A guess.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// A file is copied in steps of this size, with a check of the free space before each.
const COPY_STEP_BYTES: u64 = 4 << 20;

/// A request body for a blocking thread.
pub(super) struct BodyReader {
    body: Body,
    unread: Bytes,
    runtime: Handle,
}

impl BodyReader {
    pub(super) fn new(body: Body) -> Self {
        Self { body, unread: Bytes::new(), runtime: Handle::current() }
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(frame) = self.runtime.block_on(self.body.frame()) else { return Ok(0) };
            self.unread = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        let part = self.unread.split_to(buffer.len().min(self.unread.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}

impl Drop for BodyReader {
    /// Discards the rest until the caller hangs up. A caller that could not finish writing would miss the error.
    fn drop(&mut self) {
        let mut body = std::mem::take(&mut self.body);
        self.runtime.spawn(async move { while let Some(Ok(_)) = body.frame().await {} });
    }
}

/// Reads the call at the start of an upload.
pub(super) fn read_call(upload: &mut BodyReader) -> Result<CreateCall, Failure> {
    let text = NextFile::new(upload).take(limits::ADMIN_BODY_BYTES_MAX as u64);
    serde_json::from_reader(text)
        .map_err(|error| Failure::new(exit::USAGE, format!("invalid request: {error}")))
}

/// Stores the files of the upload, and completes `spec` from them.
pub(super) fn receive(
    upload: &mut BodyReader,
    spec: &mut ServiceSpec,
    creation: &Creation,
) -> Result<(), Failure> {
    let files: Vec<_> = spec.boot_files().into_iter().map(|(file, name)| (file, name.clone())).collect();
    if files.is_empty() {
        return Ok(());
    }
    let directory = creation.directory();
    let cannot_write =
        |error| Failure::new(exit::FAILURE, format!("cannot write to {}: {error}", directory.display()));
    creation.prepare().map_err(cannot_write)?;
    let mut boots = Vec::new();
    for (file, name) in files {
        creation.watch.begin_import(&name);
        let (mut source, target) = (NextFile::new(upload), directory.join(file.as_str()));
        let failed = |error: io::Error| {
            Failure::new(exit::FAILURE, format!("cannot import {}: {error}", name.display()))
        };
        if file == BootFile::Disk {
            boots.push(import_disk(&mut source, (&name, &target), spec, creation)?);
            sustain_vmdriver::mark_disposable(&target).map_err(cannot_write)?;
            continue;
        }
        let stored = copy(&mut source, &target, creation).map_err(failed)?;
        if file == BootFile::Iso {
            boots.push(images::boot_support(&stored).map_err(failed)?);
        }
    }
    creation.sync().map_err(cannot_write)?;
    choose_firmware(spec, &boots)
}

fn copy(source: &mut impl Read, target: &Path, creation: &Creation) -> io::Result<File> {
    let mut file = File::options().read(true).write(true).create_new(true).open(target)?;
    loop {
        let space = rustix::fs::fstatvfs(&file)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the node's disk has too little free space",
            ));
        }
        match io::copy(&mut source.take(COPY_STEP_BYTES), &mut file)? {
            0 => return file.sync_all().map(|()| file),
            bytes => creation.watch.advance(bytes),
        }
    }
}

fn import_disk(
    source: &mut impl SparseRead,
    (name, target): (&Path, &Path),
    spec: &mut ServiceSpec,
    creation: &Creation,
) -> Result<BootSupport, Failure> {
    let mut options = Import::new(name, target);
    options.progress = &*creation.watch;
    let imported = images::import(Source::SparseStream(source), &options).map_err(|error| Failure {
        hint: error.hint(),
        ..Failure::new(if error.is_refusal() { exit::USAGE } else { exit::FAILURE }, error_chain(&error))
    })?;
    let size = spec.hardware.disk_size.get_or_insert(config::Bytes::new(imported.disk_bytes)).get();
    if size < imported.disk_bytes {
        let (name, has, size) = (name.display(), Size(imported.disk_bytes), Size(size));
        return Err(Failure::new(
            exit::USAGE,
            format!("the disk in {name} has {has}, and cannot shrink to {size}"),
        )
        .with_hint("omit --disk-size, or give a larger one"));
    }
    Ok(imported.boot)
}

/// Chooses the firmware for the first bootable medium, the disk before the ISO, unless the caller has chosen.
fn choose_firmware(spec: &mut ServiceSpec, boots: &[BootSupport]) -> Result<(), Failure> {
    let has_kernel = spec.service.vm.as_ref().is_some_and(|vm| vm.kernel.is_some());
    let firmware = match (spec.hardware.firmware, boots.iter().rfind(|boot| boot.bios || boot.uefi)) {
        (Some(chosen), _) => chosen,
        (None, _) if has_kernel => Firmware::Bios,
        (None, Some(boot)) if boot.bios => Firmware::Bios,
        (None, Some(_)) => Firmware::Uefi,
        (None, None) => {
            return Err(Failure::new(exit::USAGE, "the image has no boot loader for BIOS or UEFI").with_hint(
                "give a kernel with --kernel or an installer with --iso; --firmware boots the image regardless",
            ));
        }
    };
    spec.hardware.firmware = Some(firmware);
    Ok(())
}
