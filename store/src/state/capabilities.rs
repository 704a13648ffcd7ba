//! The record of the capabilities that a node's cluster has enabled. Each has an empty file, which is never removed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{Capability, CapabilitySet};

use crate::sys::disk::Disk;

/// The file that enables a capability.
fn file_name(capability: Capability) -> String {
    format!("capability-{}", capability.name())
}

#[derive(Debug)]
pub(crate) struct EnabledCapabilities {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    enabled: Mutex<CapabilitySet>,
}

impl EnabledCapabilities {
    pub(crate) fn read(disk: Arc<dyn Disk>, directory: &Path) -> Self {
        let has_file = |capability: &Capability| disk.stamp(&directory.join(file_name(*capability))).is_ok();
        let enabled = Mutex::new(Capability::ALL.into_iter().filter(has_file).collect());
        Self { disk, directory: directory.to_owned(), enabled }
    }

    pub(crate) fn get(&self) -> CapabilitySet {
        *self.enabled.lock()
    }

    pub(crate) fn enable(&self, capabilities: CapabilitySet) -> io::Result<()> {
        for capability in capabilities.iter() {
            if !self.get().has(capability) {
                self.create(capability)?;
            }
        }
        Ok(())
    }

    /// Creates a file durably, and then enables its capability.
    fn create(&self, capability: Capability) -> io::Result<()> {
        match self.disk.create(&self.directory.join(file_name(capability))) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => self.disk.sync_folder(&self.directory)?,
        }
        let mut enabled = self.enabled.lock();
        *enabled = enabled.iter().chain([capability]).collect();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_the_files_are_frozen() {
        assert_eq!(file_name(Capability::LostChunks), "capability-lost-chunks");
        assert_eq!(file_name(Capability::ClusterSettings), "capability-cluster-settings");
        assert_eq!(file_name(Capability::KeySteps), "capability-key-steps");
    }
}
