//! A thread that finds out whether the directories of a service can still be written.
//!
//! A write of no bytes costs the disk nothing, but fails on a file system that has shut down or become read-only, and
//! blocks on a frozen one. Only a sync shows a slow or hung device, so the thread also syncs while the disk is in use.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use sustain_failover::disk_health::Probes;
use sustain_vmdriver::nameless_file;

use super::reserve::ReserveDisk;

const INTERVAL: Duration = Duration::from_millis(250);

/// The least time between two syncs while nothing is wrong.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// A probe of one directory that takes longer is slow.
const SLOW: Duration = Duration::from_secs(1);

/// The errors that mean a broken disk or file system. A full one is handled by the space reserve.
const BROKEN: [Errno; 6] = [Errno::IO, Errno::ROFS, Errno::UCLEAN, Errno::NODEV, Errno::NXIO, Errno::STALE];

#[derive(Debug, Default)]
struct Shared {
    probes: Mutex<Probes>,
    has_vm: AtomicBool,
}

/// Dropping it ends the thread after its current probe. It is not joined, because that probe may never end.
#[derive(Debug)]
pub(super) struct DiskProbe(Arc<Shared>);

/// A directory, and the unlinked file in it that is written.
struct Place {
    directory: PathBuf,
    file: Option<File>,
}

impl Place {
    fn probe(&mut self, syncs: bool) -> io::Result<()> {
        let file = self.file.take().map_or_else(|| nameless_file(&self.directory), Ok)?;
        file.write_at(if syncs { &[0] } else { &[] }, 0)?;
        if syncs {
            file.sync_data()?;
        }
        self.file = Some(file);
        Ok(())
    }
}

impl Shared {
    /// Probes the directories, and returns whether any has failed or was slow.
    fn probe(&self, number: u64, places: &mut [Place], syncs: bool) -> bool {
        let mut error = None;
        let mut is_slow = false;
        for (at, place) in places.iter_mut().enumerate() {
            self.probes.lock().running = Some(number + at as u64);
            let began = Instant::now();
            if let Err(found) = place.probe(syncs)
                && Errno::from_io_error(&found).is_some_and(|errno| BROKEN.contains(&errno))
            {
                error = Some(format!("{}: {found}", place.directory.display()));
            }
            is_slow |= began.elapsed() >= SLOW;
        }
        let mut probes = self.probes.lock();
        probes.running = None;
        probes.slow = if is_slow { probes.slow.saturating_add(1) } else { 0 };
        probes.failures = if error.is_some() { probes.failures.saturating_add(1) } else { 0 };
        probes.error = error.unwrap_or_default();
        is_slow || probes.failures > 0
    }
}

impl DiskProbe {
    pub(super) fn start(directories: [PathBuf; 2], disk: ReserveDisk) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let weak = Arc::downgrade(&shared);
        let mut places = directories.map(|directory| Place { directory, file: None });
        let run = move || {
            let mut synced_at = Instant::now();
            let mut syncs_seen = disk.syncs();
            let mut is_suspect = false;
            for number in (0..).step_by(places.len()) {
                let Some(shared) = weak.upgrade() else { return };
                let is_used = disk.syncs() != syncs_seen || shared.has_vm.load(Ordering::Relaxed);
                let syncs = is_suspect || (is_used && synced_at.elapsed() >= SYNC_INTERVAL);
                if syncs {
                    synced_at = Instant::now();
                    syncs_seen = disk.syncs();
                }
                is_suspect = shared.probe(number, &mut places, syncs);
                drop(shared);
                std::thread::sleep(INTERVAL);
            }
        };
        std::thread::Builder::new().name("disk-probe".to_owned()).spawn(run)?;
        Ok(Self(shared))
    }

    /// Returns what the thread has done. With `has_vm`, the guest's disk is in use, whatever the store does.
    pub(super) fn look(&self, has_vm: bool) -> Probes {
        self.0.has_vm.store(has_vm, Ordering::Relaxed);
        self.0.probes.lock().clone()
    }
}
