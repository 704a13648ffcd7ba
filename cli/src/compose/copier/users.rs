//! Finds the files in which other programs work.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use super::tree::FileId;

/// Lists the files that other processes use. Only root sees those of every user.
pub(super) fn used_files() -> BTreeMap<FileId, u32> {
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
