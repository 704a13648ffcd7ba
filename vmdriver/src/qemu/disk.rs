//! The disk of a QEMU VM: created for a boot or restore, and frozen and passed to the sink for a snapshot.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use sustain_proto::{NameError, RegionName};
use sustain_store::RegionSource;

use crate::disk::image::inspect::inspect_image;
use crate::disk::{Disk, DiskOptions, DiskOrigin, DiskStatus, NBD_SOCKET, raw_image, remove_dir};
use crate::driver::{BlockSource, REGION_DISK, SnapshotScope, SnapshotSink};
use crate::error::{DiskError, SnapshotError, StartError};
use crate::limits::{
    DISK_FOLD_PATIENCE, DISK_STILL_PATIENCE, DISK_WAIT_MAX, FROZEN_LAYERS_MAX, POLL_INTERVAL,
};
use crate::memory::precopy;
use crate::spec::MachineSpec;

/// The disk's directory, inside the VM's.
pub(super) const DISK_DIR: &str = "disk";
/// The directory for converted images.
const IMAGES: &str = "images";

/// The disk's socket, from the VM's directory.
pub(crate) fn socket_path() -> String {
    format!("{DISK_DIR}/{NBD_SOCKET}")
}

/// Creates the disk for a first boot, if the VM has one.
pub(crate) fn for_boot(
    spec: &MachineSpec,
    run_dir: &Path,
    options: &DiskOptions,
) -> Result<Option<Disk>, StartError> {
    let Some(disk) = &spec.disk else {
        return spec.disk_bytes.map(|bytes| create(spec, None, bytes, run_dir, options)).transpose();
    };
    let failed = |source| StartError::Disk { source };
    let service = &spec.service;
    let mut logged = 0.0;
    let mut progress = |percent: f64| {
        if percent >= logged + 10.0 {
            logged = percent;
            tracing::info!(%service, percent, "converting the disk image");
        }
    };
    let image = raw_image(&disk.image, &run_dir.join(IMAGES), &mut progress).map_err(failed)?;
    create(spec, Some(DiskOrigin::Image(image)), spec.disk_bytes.unwrap_or(0), run_dir, options).map(Some)
}

/// Gives a VM that is powered off a disk of at least the spec's size.
pub(crate) fn enlarge(
    disk: &mut Option<Disk>,
    spec: &MachineSpec,
    run_dir: &Path,
    options: &DiskOptions,
) -> Result<(), StartError> {
    match (disk, spec.disk_bytes) {
        (_, None) => {}
        (Some(disk), Some(bytes)) => disk.grow(bytes).map_err(|source| StartError::Disk { source })?,
        (none, Some(bytes)) => *none = Some(create(spec, None, bytes, run_dir, options)?),
    }
    Ok(())
}

fn create(
    spec: &MachineSpec,
    origin: Option<DiskOrigin>,
    bytes_min: u64,
    run_dir: &Path,
    options: &DiskOptions,
) -> Result<Disk, StartError> {
    Disk::create_sized(run_dir, &run_dir.join(DISK_DIR), origin, bytes_min, options, spec.hold.clone())
        .map_err(|source| StartError::Disk { source })
}

/// Why the VM cannot currently boot from its image. A restore does not need the image.
pub(crate) fn boot_problem(spec: &MachineSpec) -> Option<String> {
    let disk = spec.disk.as_ref()?;
    inspect_image(&disk.image).err().map(|error| sustain_base::error_chain(&error))
}

/// Creates the disk of a restored VM.
pub(crate) fn for_restore(
    spec: &MachineSpec,
    source: Arc<dyn BlockSource>,
    run_dir: &Path,
    options: &DiskOptions,
) -> Result<Disk, StartError> {
    create(spec, Some(DiskOrigin::Blocks(source)), 0, run_dir, options)
}

/// Removes the disk that a killed node left in `run_dir`.
pub(crate) fn remove_left_behind(run_dir: &Path) -> io::Result<()> {
    remove_dir(&run_dir.join(DISK_DIR))
}

/// Waits briefly until the disk has room for another frozen layer, and returns its status.
pub(crate) fn await_folding(disk: &mut Disk) -> Result<DiskStatus, SnapshotError> {
    disk.settle();
    disk.check_image().map_err(|source| SnapshotError::Disk { source })?;
    let began = Instant::now();
    loop {
        let status = disk.status().map_err(|source| SnapshotError::Disk { source })?;
        if status.frozen.len() < FROZEN_LAYERS_MAX || began.elapsed() >= DISK_FOLD_PATIENCE {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Checks that the disk can be frozen, to avoid a pointless pause.
pub(crate) fn check(disk: &mut Disk) -> Result<(), SnapshotError> {
    let status = await_folding(disk)?;
    disk.overdue.attempt(Instant::now(), status.chunks_here + disk.served_chunks());
    if status.frozen.len() >= FROZEN_LAYERS_MAX {
        Err(SnapshotError::Busy)
    } else if status.waiting_ms.is_some() {
        wait_for_reads(disk).map(drop)
    } else {
        Ok(())
    }
}

/// Waits until no read is waiting for a chunk of a restored disk. QEMU completes a pause only after all disk
/// requests, so the guest would stay paused until the chunk arrives. If reads never cease, only those slower than a
/// successful fetch fail the snapshot, unless it is overdue.
fn wait_for_reads(disk: &Disk) -> Result<DiskStatus, SnapshotError> {
    let began = Instant::now();
    loop {
        let status = disk.status().map_err(|source| SnapshotError::Disk { source })?;
        let Some(waiting_ms) = status.waiting_ms else { return Ok(status) };
        if began.elapsed() >= DISK_STILL_PATIENCE {
            let is_long = u128::from(waiting_ms) > DISK_WAIT_MAX.as_millis() && !disk.overdue.drains();
            return if is_long { Err(SnapshotError::Unreachable) } else { Ok(status) };
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Called just before the pause. Waits for pending reads like [`check`], and shortens the timeout of new ones.
pub(crate) fn before_pause(disk: &Disk) -> Result<(), SnapshotError> {
    if !disk.is_restored() {
        return Ok(());
    }
    let status = wait_for_reads(disk)?;
    if status.chunks_here < status.chunks || disk.has_evicted() {
        disk.hurry().map_err(|source| SnapshotError::Disk { source })?;
    }
    Ok(())
}

/// Freezes the disk, and with `streams` begins a stream of its further writes. Returns the layer, or `None` if the
/// snapshot needs nothing of the disk.
pub(crate) fn freeze(
    disk: &mut Disk,
    scope: SnapshotScope,
    streams: bool,
) -> Result<Option<u64>, SnapshotError> {
    disk.set_streaming(streams);
    let frozen = match scope {
        SnapshotScope::Changes if disk.reads.is_empty() => disk.freeze_changed(),
        SnapshotScope::Changes | SnapshotScope::Whole => disk.freeze().map(Some),
    };
    frozen.map_err(|error| match error {
        DiskError::Busy => SnapshotError::Busy,
        source => SnapshotError::Disk { source },
    })
}

/// A disk of this size without changes, of which a sink has nothing to read.
struct Unchanged(u64);

impl RegionSource for Unchanged {
    fn bytes(&self) -> u64 {
        self.0
    }

    fn read_at(&self, offset: u64, _: &mut [u8]) -> io::Result<()> {
        Err(io::Error::other(format!("byte {offset} of the disk has not changed and cannot be read")))
    }
}

/// Passes the frozen disk to the sink after the VM has resumed.
pub(crate) fn offer(
    disk: &mut Disk,
    layer: Option<u64>,
    scope: SnapshotScope,
    sink: &mut dyn SnapshotSink,
) -> Result<(), SnapshotError> {
    let Some(layer) = layer else {
        return precopy::offer(sink, REGION_DISK, &Unchanged(disk.bytes()), Some(&[]));
    };
    let offered = offer_frozen(disk, layer, scope, sink);
    // Release the layer even on error. Its changed ranges are remembered.
    disk.taken(layer);
    offered
}

fn offer_frozen(
    disk: &mut Disk,
    layer: u64,
    scope: SnapshotScope,
    sink: &mut dyn SnapshotSink,
) -> Result<(), SnapshotError> {
    let mut frozen = disk.frozen(layer).map_err(|source| SnapshotError::Disk { source })?;
    let invalid = |error: NameError| SnapshotError::Save { reason: error.to_string() };
    let region = RegionName::new(REGION_DISK).map_err(invalid)?;
    if scope == SnapshotScope::Changes && sink.takes_writes() {
        match disk.take_writes(layer, frozen) {
            Ok((writes, lent)) => {
                let taken = sink.writes(&region, &writes, lent);
                return taken.map_err(|source| SnapshotError::Sink { region, source });
            }
            Err(kept) => frozen = *kept,
        }
    }
    let changed = match scope {
        SnapshotScope::Whole if !sink.continues_disk() => None,
        SnapshotScope::Whole | SnapshotScope::Changes => frozen.changed(),
    };
    match changed.filter(|_| disk.has_grown()) {
        None => precopy::offer(sink, REGION_DISK, frozen.source(), changed)?,
        Some(changed) => {
            let stored = sink.grown_region(&region, frozen.source(), changed);
            stored.map_err(|source| SnapshotError::Sink { region: region.clone(), source })?;
        }
    }
    sink.guest_reads(&region, frozen.source(), &std::mem::take(&mut disk.reads));
    // The image may have been modified while it was read.
    disk.check_image().map_err(|source| SnapshotError::Disk { source })
}

#[cfg(test)]
mod tests {
    use sustain_proto::ServiceName;

    use crate::driver::VmDriver;
    use crate::qemu::driver::QemuDriver;
    use crate::spec::{Accel, DiskSpec, MachineSpec};

    /// Regression: a node without the image never ran for election, although a restore does not need the image.
    #[test]
    fn a_node_without_the_image_can_restore_and_reports_that_it_cannot_boot() {
        let dir = tempfile::tempdir().unwrap();
        let mut spec = MachineSpec::new(ServiceName::new("mail").unwrap());
        let image = dir.path().join("image");
        spec.accel = Accel::Tcg;
        spec.disk = Some(DiskSpec { image: image.clone() });
        let check = || QemuDriver::new().comparing().check(&spec).unwrap().boot_problem;
        let problem = check().unwrap();
        assert!(problem.contains(&image.display().to_string()), "{problem}");
        // The result is not cached.
        std::fs::write(&image, [1; 512]).unwrap();
        assert_eq!(check(), None);
        std::fs::write(&image, b"KDMV").unwrap();
        assert!(check().unwrap().contains("vmdk"));
    }
}
