//! The files that a self-contained VM carries in its snapshots: firmware, UEFI variables, kernel, seed and ISO.
//!
//! Each is a region of the same name, and a file in the VM's directory for QEMU to open. Only the variables change
//! while it runs. A restored ISO may instead be served like a disk, so that the restore does not copy its gigabytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_store::FileSource;

use super::small_region::SmallRegion;
use super::write_source::WatchedFile;
use crate::disk::{Disk, DiskOptions, DiskOrigin, NBD_SOCKET, remove_dir};
use crate::driver::{
    BlockRegion, BlockSource, REGION_ISO, REGION_UEFI_VARIABLES, SnapshotScope, SnapshotSink,
};
use crate::error::{DiskError, SnapshotError};
use crate::limits::{BOOT_FILE_BYTES_MAX, FLASH_BYTES_MAX, ISO_BYTES_MAX};
use crate::memory::precopy::offer;

/// The files' directory, inside the VM's.
pub(super) const BOOT_DIR: &str = "boot";

/// The role of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BootFile {
    Firmware,
    Variables,
    Kernel,
    Initramfs,
    Seed,
    Iso,
}

impl BootFile {
    pub(crate) const ALL: [Self; 6] =
        [Self::Firmware, Self::Variables, Self::Kernel, Self::Initramfs, Self::Seed, Self::Iso];

    /// The file that a region holds.
    pub(crate) fn of_region(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|file| file.name() == name)
    }

    /// The name of its region and of its file.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Firmware => "firmware",
            Self::Variables => REGION_UEFI_VARIABLES,
            Self::Kernel => "kernel",
            Self::Initramfs => "initramfs",
            Self::Seed => "seed",
            Self::Iso => REGION_ISO,
        }
    }

    pub(crate) const fn bytes_max(self) -> u64 {
        match self {
            Self::Firmware | Self::Variables => FLASH_BYTES_MAX,
            Self::Kernel | Self::Initramfs | Self::Seed => BOOT_FILE_BYTES_MAX,
            Self::Iso => ISO_BYTES_MAX,
        }
    }

    /// Its path from the VM's directory.
    pub(crate) fn path(self) -> String {
        format!("{BOOT_DIR}/{}", self.name())
    }
}

/// The socket of a served ISO, from the VM's directory.
pub(crate) fn iso_socket_path() -> String {
    format!("{}/{NBD_SOCKET}", BootFile::Iso.path())
}

/// The files of one VM. Dropping this removes them.
#[derive(Debug)]
pub(crate) struct BootFiles {
    run_dir: PathBuf,
    files: BTreeSet<BootFile>,
    /// Whether the constant files are in a committed snapshot.
    is_stored: bool,
    /// Whether the seed has been replaced since then.
    has_new_seed: bool,
    variables: SmallRegion,
    /// The server of the ISO, whose directory takes the place of the file, and its source.
    served_iso: Option<(Disk, BlockRegion)>,
}

impl BootFiles {
    /// Starts without files.
    pub(crate) fn empty(run_dir: &Path) -> io::Result<Self> {
        remove_left_behind(run_dir)?;
        // The seed may hold passwords.
        fs::DirBuilder::new().mode(0o700).create(run_dir.join(BOOT_DIR))?;
        let variables = SmallRegion::default();
        Ok(Self {
            run_dir: run_dir.to_owned(),
            files: BTreeSet::new(),
            is_stored: false,
            has_new_seed: false,
            variables,
            served_iso: None,
        })
    }

    /// Copies the files of a first boot.
    pub(crate) fn import(run_dir: &Path, sources: &BTreeMap<BootFile, PathBuf>) -> io::Result<Self> {
        let mut files = Self::empty(run_dir)?;
        for (file, source) in sources {
            // An ISO has gigabytes, so it is linked where possible.
            if *file == BootFile::Iso && fs::hard_link(fs::canonicalize(source)?, files.path(*file)).is_ok() {
                files.files.insert(*file);
            } else {
                io::copy(&mut File::open(source)?, &mut files.create(*file)?)?;
            }
        }
        Ok(files)
    }

    /// Adds an empty file, for a restore to fill.
    pub(crate) fn create(&mut self, file: BootFile) -> io::Result<File> {
        let created =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(self.path(file))?;
        self.files.insert(file);
        Ok(created)
    }

    /// Adds or replaces the seed. After a failure the previous one is intact.
    pub(crate) fn replace_seed(&mut self, image: &[u8]) -> io::Result<()> {
        let path = self.path(BootFile::Seed);
        let staged = path.with_extension("new");
        fs::write(&staged, image)?;
        fs::rename(staged, path)?;
        self.files.insert(BootFile::Seed);
        self.has_new_seed = true;
        Ok(())
    }

    /// Adds an ISO that is read on demand.
    pub(crate) fn serve_iso(
        &mut self,
        source: Arc<dyn BlockSource>,
        options: &DiskOptions,
    ) -> Result<(), DiskError> {
        self.remove(BootFile::Iso);
        let origin = DiskOrigin::Blocks(Arc::clone(&source));
        let disk =
            Disk::create_sized(&self.run_dir, &self.path(BootFile::Iso), Some(origin), 0, options, None)?;
        self.served_iso = Some((disk, BlockRegion(source)));
        self.files.insert(BootFile::Iso);
        Ok(())
    }

    pub(crate) fn served_iso(&self) -> Option<&Disk> {
        self.served_iso.as_ref().map(|(disk, _)| disk)
    }

    /// Records that the files were filled from a snapshot.
    pub(crate) fn restored(&mut self) -> io::Result<()> {
        self.variables = self.read_variables()?.map(SmallRegion::restored).unwrap_or_default();
        self.is_stored = true;
        Ok(())
    }

    pub(crate) fn present(&self) -> &BTreeSet<BootFile> {
        &self.files
    }

    /// Removes a file, also from later snapshots.
    pub(crate) fn remove(&mut self, file: BootFile) {
        let was_served = self.served_iso.take_if(|_| file == BootFile::Iso).is_some();
        if self.files.remove(&file)
            && !was_served
            && let Err(error) = fs::remove_file(self.path(file))
        {
            tracing::warn!(%error, file = file.name(), "cannot remove a boot file");
        }
    }

    /// The UEFI variables. QEMU writes each change through to the file, so that of a paused guest is current.
    pub(crate) fn read_variables(&self) -> io::Result<Option<Vec<u8>>> {
        self.files.get(&BootFile::Variables).map(|file| fs::read(self.path(*file))).transpose()
    }

    /// Watches the UEFI variables for changes since the last committed snapshot, if the VM has any.
    pub(super) fn watch_variables(&self) -> Option<WatchedFile> {
        let path = self.path(*self.files.get(&BootFile::Variables)?);
        Some(WatchedFile::new(path, self.variables.content().unwrap_or_default().to_vec()))
    }

    /// Passes all files to the sink, with `variables` from [`BootFiles::read_variables`].
    pub(crate) fn offer(
        &mut self,
        variables: Option<Vec<u8>>,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        let changed = (self.is_stored && scope == SnapshotScope::Changes).then_some([].as_slice());
        for file in self.files.iter().filter(|file| **file != BootFile::Variables) {
            let failed = |source| SnapshotError::MemoryFile { doing: "open a boot file", source };
            let changed = if *file == BootFile::Seed && self.has_new_seed { None } else { changed };
            match self.served_iso.as_ref().filter(|_| *file == BootFile::Iso) {
                Some((_, source)) => offer(sink, file.name(), source, changed)?,
                None => {
                    offer(sink, file.name(), &FileSource::open(&self.path(*file)).map_err(failed)?, changed)?
                }
            }
        }
        variables.map_or(Ok(()), |content| self.variables.offer(REGION_UEFI_VARIABLES, content, scope, sink))
    }

    pub(crate) fn committed(&mut self) {
        self.is_stored = true;
        self.has_new_seed = false;
        self.variables.committed();
    }

    fn path(&self, file: BootFile) -> PathBuf {
        self.run_dir.join(file.path())
    }
}

impl Drop for BootFiles {
    fn drop(&mut self) {
        self.served_iso = None;
        if let Err(error) = remove_left_behind(&self.run_dir) {
            tracing::warn!(dir = %self.run_dir.display(), %error, "cannot remove the VM's boot files");
        }
    }
}

/// Removes the boot files in `run_dir`.
pub(crate) fn remove_left_behind(run_dir: &Path) -> io::Result<()> {
    remove_dir(&run_dir.join(BOOT_DIR))
}
