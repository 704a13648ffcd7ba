//! Examines a directory that is to be copied: its size, whether it changes, and whether a program works in it.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::host::cannot;
use crate::interrupt::Interrupt;

/// The numbers of a device and an inode, which are the same inside a container and outside.
type FileId = (u64, u64);

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Survey {
    pub(super) bytes: u64,
    /// The sum of the files' change times, which any write alters.
    stamp: i128,
    /// A process that has one of the files open for writing, or a daemon whose working directory is among them.
    pub(super) user: Option<String>,
}

impl Survey {
    pub(super) fn of(root: &Path, interrupt: &Interrupt) -> Result<Self, Failure> {
        let used = used_files();
        let mut survey = Self::default();
        let metadata = root.metadata().map_err(cannot("read", root))?;
        survey.add(&metadata, &used);
        let mut open = Vec::new();
        if metadata.is_dir() {
            open.push(fs::read_dir(root).map_err(cannot("read", root))?);
        }
        while let Some(directory) = open.last_mut() {
            if interrupt.is_set() {
                return Err(Failure::new(exit::INTERRUPTED, "interrupted"));
            }
            let Some(entry) = directory.next() else {
                open.pop();
                continue;
            };
            let path = entry.map_err(cannot("read", root))?.path();
            let metadata = path.symlink_metadata().map_err(cannot("read", &path))?;
            survey.add(&metadata, &used);
            if metadata.is_dir() {
                open.push(fs::read_dir(&path).map_err(cannot("read", &path))?);
            }
        }
        Ok(survey)
    }

    fn add(&mut self, metadata: &Metadata, used: &BTreeMap<FileId, u32>) {
        if metadata.is_file() {
            self.bytes = self.bytes.saturating_add(metadata.len());
        }
        self.stamp += i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec());
        if let Some(process) = used.get(&(metadata.dev(), metadata.ino())) {
            let name = fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
            self.user = Some(format!("{} (process {process})", name.trim()));
        }
    }
}

/// Lists the files that other processes use. Only root sees those of every user.
fn used_files() -> BTreeMap<FileId, u32> {
    let mut used = BTreeMap::new();
    let own_session = detached_session(Path::new("/proc/self"));
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(process) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
        if process == std::process::id() {
            continue;
        }
        // A shell in a directory does not use it, but an idle database server may have no file open.
        let session = detached_session(&entry.path());
        if session.is_some() && session != own_session {
            used.extend(identify(&entry.path().join("cwd")).map(|id| (id, process)));
        }
        for descriptor in fs::read_dir(entry.path().join("fd")).into_iter().flatten().flatten() {
            // The link's own mode says how the file was opened.
            if descriptor.metadata().is_ok_and(|link| !link.permissions().readonly()) {
                used.extend(identify(&descriptor.path()).map(|id| (id, process)));
            }
        }
    }
    used
}

/// Returns the session of a process that has no terminal.
fn detached_session(process: &Path) -> Option<u32> {
    let status = fs::read_to_string(process.join("stat")).ok()?;
    let mut fields = status.rsplit_once(") ")?.1.split(' ');
    let session = fields.nth(3)?.parse().ok()?;
    (fields.next()? == "0").then_some(session)
}

/// Identifies the target of a link without asking a network file system, which may hang.
fn identify(link: &Path) -> Option<FileId> {
    let found = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}
