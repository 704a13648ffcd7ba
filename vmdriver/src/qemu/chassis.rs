//! The parts of a VM that outlast a power cycle: its disk, its boot files, its console and its gateway.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::boot_files::{BootFile, BootFiles};
use super::command_line::{Blueprint, Carried};
use super::disk;
use super::network::Network;
use super::plan::Settings;
use super::serial::Serial;
use super::small_region::SmallRegion;
use super::write_source::DiskWrites;
use crate::disk::Disk;
use crate::driver::{SnapshotScope, SnapshotSink, WriteSource};
use crate::error::{SnapshotError, StartError};
use crate::gateway::Gateway;
use crate::spec::{Accel, MachineSpec};
use crate::sys::console::ConsoleFile;

/// The region that holds the console's history.
pub(crate) const REGION_CONSOLE: &str = "console";

pub(crate) struct Chassis {
    pub(crate) settings: Settings,
    pub(crate) run_dir: PathBuf,
    pub(crate) log: ConsoleFile,
    pub(crate) disk: Option<Disk>,
    /// `None` unless the VM is self-contained.
    pub(crate) boot_files: Option<BootFiles>,
    pub(crate) serial: Arc<Serial>,
    console_region: SmallRegion,
    pub(crate) network: Option<Network>,
}

/// The chassis at one instant.
pub(crate) struct Frozen {
    /// `None` without a disk, or if it has not changed.
    layer: Option<u64>,
    variables: Option<Vec<u8>>,
}

impl Chassis {
    /// Creates the VM's directory and its log.
    pub(crate) fn empty(settings: &Settings, run_dir: &Path) -> Result<Self, StartError> {
        let failed = |source| StartError::RunDir { path: run_dir.to_owned(), source };
        Ok(Self {
            settings: settings.clone(),
            run_dir: std::path::absolute(run_dir).map_err(failed)?,
            log: ConsoleFile::create(run_dir).map_err(failed)?,
            disk: None,
            boot_files: None,
            serial: Arc::default(),
            console_region: SmallRegion::default(),
            network: None,
        })
    }

    /// Continues the console's history from a snapshot. No QEMU may be attached yet.
    pub(crate) fn restore_console(&mut self, region: Vec<u8>) {
        self.serial = Arc::new(Serial::restored(&region));
        self.console_region = SmallRegion::restored(region);
    }

    pub(crate) fn set_pausing(&self, is_pausing: bool) {
        if let Some(disk) = &self.disk {
            disk.set_pausing(is_pausing);
        }
    }

    pub(crate) fn carries(&self, file: BootFile) -> bool {
        self.boot_files.as_ref().is_some_and(|files| files.present().contains(&file))
    }

    pub(crate) fn served_iso(&self) -> Option<&Disk> {
        self.boot_files.as_ref()?.served_iso()
    }

    /// The boot files of a VM that is being restored. There are none until the first is added.
    pub(crate) fn restored_files(&mut self) -> io::Result<&mut BootFiles> {
        match &mut self.boot_files {
            Some(files) => Ok(files),
            none => Ok(none.insert(BootFiles::empty(&self.run_dir)?)),
        }
    }

    /// The machine that consists of this chassis and the spec's hardware.
    pub(crate) fn blueprint(&self, spec: MachineSpec, accel: Accel, has_drive: bool) -> Blueprint {
        let is_iso_served = self.served_iso().is_some();
        let carried = self.boot_files.as_ref().map(|files| Carried {
            files: files.present().clone(),
            has_drive,
            is_iso_served,
        });
        Blueprint { spec, accel, has_disk: self.disk.is_some(), carried, is_proof: false }
    }

    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        self.network.as_ref().map(|network| &network.gateway)
    }

    /// Releases before wire version 5 cannot restore a VM with the data port. A gateway already rules those out.
    pub(crate) const fn allows_data_port(&self) -> bool {
        self.network.is_some()
    }

    /// Captures the disk, the UEFI variables and the connections. The guest must be paused or powered off. `stays`
    /// tells that a paused one will not resume, and `streams` that cuts will take the disk's further writes.
    pub(crate) fn freeze(
        &mut self,
        scope: SnapshotScope,
        stays: bool,
        streams: bool,
    ) -> Result<Frozen, SnapshotError> {
        let frozen = self.freeze_storage(scope, streams)?;
        self.network.iter_mut().for_each(|network| network.capture(stays));
        Ok(frozen)
    }

    /// Captures what a power cut would leave. The guest may be running. With `streams`, cuts will take the disk's
    /// further writes.
    pub(crate) fn cut(&mut self, scope: SnapshotScope, streams: bool) -> Result<Frozen, SnapshotError> {
        if let Some(disk) = &mut self.disk {
            disk::await_folding(disk)?;
        }
        self.network.iter_mut().for_each(Network::capture_once);
        self.freeze_storage(scope, streams)
    }

    fn freeze_storage(&mut self, scope: SnapshotScope, streams: bool) -> Result<Frozen, SnapshotError> {
        let variables = self.boot_files.as_ref().map_or(Ok(None), BootFiles::read_variables);
        let variables = variables
            .map_err(|source| SnapshotError::MemoryFile { doing: "read the UEFI variables", source })?;
        let layer = self.disk.as_mut().map_or(Ok(None), |disk| disk::freeze(disk, scope, streams))?;
        Ok(Frozen { layer, variables })
    }

    /// Whether the disk has an intact stream of its writes since the last committed snapshot.
    pub(crate) fn is_streaming(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.stream().is_some())
    }

    /// See [`Vm::write_source`](crate::Vm::write_source).
    pub(crate) fn write_source(&self) -> Option<Arc<dyn WriteSource>> {
        let variables = self.boot_files.as_ref().and_then(BootFiles::watch_variables);
        let disk = self.disk.as_ref()?;
        Some(Arc::new(DiskWrites { stream: disk.stream()?, image: disk.image_checker(), variables }))
    }

    /// Passes its regions to the sink.
    pub(crate) fn offer(
        &mut self,
        frozen: Frozen,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        if let Some(disk) = &mut self.disk {
            disk::offer(disk, frozen.layer, scope, sink)?;
        }
        self.network.iter_mut().try_for_each(|network| network.offer(scope, sink))?;
        // Earlier releases refuse unknown regions, so other VMs save no history.
        let Some(files) = &mut self.boot_files else { return Ok(()) };
        files.offer(frozen.variables, scope, sink)?;
        self.console_region.offer(REGION_CONSOLE, self.serial.to_region(), scope, sink)
    }

    pub(crate) fn committed(&mut self) {
        self.disk.iter_mut().for_each(Disk::committed);
        self.boot_files.iter_mut().for_each(BootFiles::committed);
        self.console_region.committed();
        self.network.iter_mut().for_each(Network::committed);
    }
}

impl Drop for Chassis {
    fn drop(&mut self) {
        self.serial.close();
    }
}
