//! Finds the files in which other programs work.

use std::collections::BTreeMap;

use procfs::process::{FDPermissions, Process, all_processes};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use super::tree::FileId;

/// Lists the files that other processes use. Only root sees those of every user.
pub(super) fn used_files() -> BTreeMap<FileId, u32> {
    let mut used = BTreeMap::new();
    let own_session = Process::myself().ok().as_ref().and_then(detached_session);
    for process in all_processes().into_iter().flatten().flatten() {
        let number = process.pid.cast_unsigned();
        if number == std::process::id() {
            continue;
        }
        // A shell in a directory does not use it, but an idle database server may have no file open.
        let session = detached_session(&process);
        if session.is_some() && session != own_session {
            used.extend(identify(&format!("/proc/{number}/cwd")).map(|id| (id, number)));
        }
        for descriptor in process.fd().into_iter().flatten().flatten() {
            if descriptor.mode().contains(FDPermissions::WRITE) {
                used.extend(identify(&format!("/proc/{number}/fd/{}", descriptor.fd)).map(|id| (id, number)));
            }
        }
    }
    used
}

/// Returns the session of a process that has no terminal.
fn detached_session(process: &Process) -> Option<i32> {
    let status = process.stat().ok()?;
    (status.tty_nr == 0).then_some(status.session)
}

/// Identifies the target of a link without asking a network file system, which may hang.
fn identify(link: &str) -> Option<FileId> {
    let found = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}
