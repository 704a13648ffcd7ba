//! Checks whether a flush syncs, through delayed allocation: data that was never synced has no blocks on disk yet.

use std::process::Command;

use sustain_testkit::host::{Need, lacks};
use sustain_vmdriver::disk::DiskOptions;

use crate::client::Client;
use crate::support::{Fixture, MIB, options};

/// The files of the active layer that have unallocated data, or `None` if that cannot be determined. The next layer
/// is prepared but empty.
fn unallocated(fixture: &Fixture) -> Option<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(fixture.dir.path().join("disk")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        if name.starts_with("layer-1.") {
            let output = Command::new("/usr/sbin/filefrag").arg("-v").arg(&path).output().ok()?;
            if !output.status.success() {
                return None;
            }
            if String::from_utf8_lossy(&output.stdout).contains("delalloc") {
                found.push(name);
            }
        }
    }
    Some(found)
}

/// Writes and flushes, then lists the files with unallocated data.
fn after_a_flush(syncs: bool) -> Option<Vec<String>> {
    let fixture = Fixture::with(4 * MIB, &DiskOptions { syncs, ..options() });
    let mut client = Client::connect(fixture.socket()).unwrap();
    assert_eq!(client.write(MIB, &[7; 300_000]).unwrap(), 0);
    assert_eq!(client.flush().unwrap(), 0);
    unallocated(&fixture)
}

#[test]
fn a_flush_syncs_only_if_configured() {
    if lacks(Need::DelayedAllocation) {
        return;
    }
    // Background writeback may come first, but not every time.
    assert!(
        (0..3).any(|_| !after_a_flush(false).unwrap().is_empty()),
        "data was synced although syncing is off"
    );
    assert_eq!(after_a_flush(true), Some(Vec::new()));
}
