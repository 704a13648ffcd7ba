//! The host of a fake VM. A file beside the node's configuration says what it lacks, and stands for its programs.

use std::fs;
use std::path::{Path, PathBuf};

use sustain_vmdriver::{CheckError, MachineSpec, StartError};

/// A guest with this much memory or less never comes up, and only such a guest fits into a small host.
pub(super) const TINY_BYTES: u64 = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handicap {
    /// The host can boot the guest, but cannot resume its memory.
    OldCpu,
    SmallMemory,
    /// The store completes no pack, and so receives no snapshot, while the log is written as usual.
    StalledStore,
}

/// Gives the host of the node with this configuration a handicap, or none.
pub(crate) fn set_handicap(config: &Path, handicap: Option<Handicap>) {
    let Host(file) = Host::of(config);
    let text = format!("{handicap:?}");
    if fs::read_to_string(&file).map_or(handicap.is_some(), |present| present != text) {
        fs::write(file.with_extension("new"), text).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
    }
}

#[derive(Debug, Clone)]
pub(super) struct Host(pub(super) PathBuf);

impl Host {
    pub(super) fn of(config: &Path) -> Self {
        Self(config.with_file_name("fake-host"))
    }

    pub(super) fn has(&self, handicap: Handicap) -> bool {
        fs::read_to_string(&self.0).is_ok_and(|text| text == format!("{:?}", Some(handicap)))
    }

    pub(super) fn check_memory(&self, spec: &MachineSpec, needed_bytes: u64) -> Result<(), CheckError> {
        if needed_bytes > TINY_BYTES && self.has(Handicap::SmallMemory) {
            let service = spec.service.clone();
            return Err(CheckError::Memory { service, needed_bytes, available_bytes: TINY_BYTES });
        }
        Ok(())
    }

    pub(super) fn check_cpu(&self) -> Result<(), StartError> {
        if self.has(Handicap::OldCpu) {
            return Err(StartError::Incompatible {
                what: "CPU features",
                saved: "new".into(),
                here: "old".into(),
            });
        }
        Ok(())
    }
}
