//! The files that a snapshot's regions are restored into.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use sustain_gateway::Image;
use sustain_proto::Region;

use super::boot_files::BootFile;
use super::chassis::{Chassis, REGION_CONSOLE};
use super::device_header::MachineDescription;
use super::network::REGION_NETWORK;
use crate::driver::{REGION_DEVICE, REGION_DISK, REGION_ISO, REGION_RAM};
use crate::error::StartError;
use crate::limits::{CONSOLE_HISTORY_BYTES, DEVICE_BYTES_MAX, DEVICE_HEADER_BYTES_MAX};
use crate::sys::memory_file;

/// The regions of one restore. Boot files go directly to the chassis.
#[derive(Debug, Default)]
pub(crate) struct Target {
    /// Guest memory. QEMU may map it before it is filled, so it has its final size from the start.
    ram: Option<(File, u64)>,
    /// The memory is filled in another way than by the store.
    is_ram_loaded: bool,
    device: Option<File>,
    console: Option<File>,
    network: Option<File>,
    /// Size of the snapshot's disk, which is not restored here.
    disk_bytes: Option<u64>,
    opened: BTreeSet<String>,
    is_abandoned: bool,
}

fn too_large(region: &Region, expected: &str) -> io::Error {
    let (name, found) = (&region.name, region.bytes);
    let message = format!("the snapshot's region {name} has {found} bytes, but the configured VM {expected}");
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

/// The error for a region that the VM has no use for.
fn no_such_region(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("the configured VM has no region {name}"))
}

/// Creates guest memory.
pub(crate) fn create_ram(bytes: u64) -> io::Result<File> {
    memory_file::create_sized("sustain-ram", bytes)
}

impl Target {
    /// The memory file and its size, once it exists.
    pub(crate) fn ram(&self) -> Option<&(File, u64)> {
        self.ram.as_ref()
    }

    pub(crate) fn create_ram(&mut self, bytes: u64) -> io::Result<()> {
        self.ram = Some((create_ram(bytes)?, bytes));
        Ok(())
    }

    /// Uses memory that the store need not fill.
    pub(crate) fn set_loaded_ram(&mut self, file: File, bytes: u64) {
        (self.ram, self.is_ram_loaded) = (Some((file, bytes)), true);
    }

    /// Returns the file for a region. The size is checked first, so that a foreign snapshot cannot exhaust the host.
    /// Each region can be opened only once, so that an earlier restore cannot show through the holes of the next.
    pub(crate) fn open(&mut self, region: &Region, chassis: &mut Chassis) -> io::Result<Option<File>> {
        let name = region.name.as_str();
        if name == REGION_DISK {
            self.disk_bytes = Some(region.bytes);
            return Ok(None);
        }
        if let Some(iso) = chassis.served_iso().filter(|_| name == REGION_ISO) {
            let bytes = iso.bytes();
            return if bytes == region.bytes {
                Ok(None)
            } else {
                Err(too_large(region, &format!("has {bytes}")))
            };
        }
        if self.opened.contains(name) {
            let message = format!("the VM's region {name} was already restored: prepare another VM");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        let at_most = |max: u64| {
            if region.bytes <= max {
                Ok(())
            } else {
                Err(too_large(region, &format!("accepts at most {max}")))
            }
        };
        let file = match (name, &self.ram) {
            (REGION_RAM, Some((file, bytes))) if *bytes == region.bytes => file.try_clone()?,
            (REGION_RAM, Some((_, bytes))) => return Err(too_large(region, &format!("has {bytes}"))),
            (REGION_DEVICE, _) => {
                at_most(DEVICE_BYTES_MAX)?;
                self.device.insert(memory_file::create("sustain-device")?).try_clone()?
            }
            (REGION_CONSOLE, _) => {
                at_most(CONSOLE_HISTORY_BYTES as u64)?;
                self.console.insert(memory_file::create("sustain-console")?).try_clone()?
            }
            (REGION_NETWORK, _) => {
                at_most(Image::BYTES as u64)?;
                self.network
                    .insert(memory_file::create_sized("sustain-network", region.bytes)?)
                    .try_clone()?
            }
            _ => {
                let file = BootFile::of_region(name).ok_or_else(|| no_such_region(name))?;
                at_most(file.bytes_max())?;
                chassis.restored_files()?.create(file)?
            }
        };
        self.opened.insert(name.to_owned());
        if name == REGION_RAM && self.is_ram_loaded { Ok(None) } else { Ok(Some(file)) }
    }

    pub(crate) fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    fn filled<'a>(&self, name: &'static str, file: Option<&'a File>) -> Result<&'a File, StartError> {
        file.filter(|_| self.opened.contains(name) && !self.is_abandoned)
            .ok_or(StartError::RegionMissing { name })
    }

    /// Checks that the disk region matches the block source, which has this size.
    pub(crate) fn check_disk(&self, source_bytes: Option<u64>) -> Result<(), StartError> {
        match (source_bytes, self.disk_bytes) {
            (Some(expected_bytes), Some(found_bytes)) if found_bytes != expected_bytes => {
                Err(StartError::RegionSize { name: REGION_DISK, expected_bytes, found_bytes })
            }
            (Some(_), None) | (None, Some(_)) => Err(StartError::RegionMissing { name: REGION_DISK }),
            _ => Ok(()),
        }
    }

    /// Checks that guest memory was restored, with this size.
    pub(crate) fn check_ram(&self, expected_bytes: u64) -> Result<(), StartError> {
        let metadata = self.filled(REGION_RAM, self.ram.as_ref().map(|(file, _)| file))?.metadata();
        let failed = |source| StartError::MemoryFile { what: REGION_RAM, bytes: expected_bytes, source };
        match metadata.map_err(failed)?.len() {
            found_bytes if found_bytes == expected_bytes => Ok(()),
            found_bytes => Err(StartError::RegionSize { name: REGION_RAM, expected_bytes, found_bytes }),
        }
    }

    pub(crate) fn device(&self) -> Result<&File, StartError> {
        self.filled(REGION_DEVICE, self.device.as_ref())
    }

    /// The saved machine, and the offset of QEMU's stream in the device region.
    pub(crate) fn description(&self) -> Result<(MachineDescription, u64), StartError> {
        let head = read_head(self.device()?, REGION_DEVICE, DEVICE_HEADER_BYTES_MAX)?;
        MachineDescription::from_header(&head)
            .map_err(|error| StartError::DeviceHeader { reason: error.to_string() })
    }

    pub(crate) const fn take_network(&mut self) -> Option<File> {
        self.network.take()
    }

    /// The console's history, if the snapshot has one.
    pub(crate) fn console(&self) -> Result<Option<Vec<u8>>, StartError> {
        self.console.as_ref().map(|file| read_head(file, REGION_CONSOLE, CONSOLE_HISTORY_BYTES)).transpose()
    }
}

fn read_head(file: &File, what: &'static str, bytes_max: usize) -> Result<Vec<u8>, StartError> {
    let failed = |source| StartError::MemoryFile { what, bytes: bytes_max as u64, source };
    let mut head = vec![0; file.metadata().map_err(failed)?.len().min(bytes_max as u64) as usize];
    file.read_exact_at(&mut head, 0).map_err(failed)?;
    Ok(head)
}
