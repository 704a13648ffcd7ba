//! Tells the library in QEMU how many page faults each virtual processor may cause, and reads what it has observed.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::PageQuota;

use self::quota::{CACHED_OFFSET, Quota, SLEPT_OFFSET, VARIABLE};
use crate::limits::CPUS_MAX;
use crate::memory::page_set::PAGE_BYTES;
use crate::sys::confinement::{Confinement, Right};
use crate::sys::memory_file;

#[path = "../../../preload/src/quota.rs"]
mod quota;

/// The most that one reading of the time is believed, because it comes from QEMU and may be torn.
const SLEPT_MAX: Duration = Duration::from_secs(1);

/// A memory file with the current quota, and with the time that it has cost the guest.
#[derive(Debug, Clone)]
pub(crate) struct Quotas {
    file: Arc<File>,
    number: u32,
    slept_us: u64,
}

impl Quotas {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { file: Arc::new(memory_file::create("sustain-quotas")?), number: 0, slept_us: 0 })
    }

    /// Passes the file to QEMU, and returns the environment variable that names it.
    pub(super) fn pass(&self, confinement: &mut Confinement) -> io::Result<(&'static str, OsString)> {
        Ok((VARIABLE, confinement.pass(self.file.try_clone()?, Right::Write).into()))
    }

    /// Returns the time for which the processors together have slept since the last call.
    pub(crate) fn take_slept_time(&mut self) -> Duration {
        let mut bytes = [0; 8];
        // The file ends before this number until a processor has slept.
        let _ = self.file.read_at(&mut bytes, SLEPT_OFFSET);
        let before_us = std::mem::replace(&mut self.slept_us, u64::from_le_bytes(bytes));
        Duration::from_micros(self.slept_us.saturating_sub(before_us)).min(SLEPT_MAX)
    }

    /// Whether QEMU has read the registers of a processor from KVM, and that processor has not run since.
    pub(crate) fn has_cached_registers(&self) -> io::Result<bool> {
        let mut flags = [0; CPUS_MAX as usize];
        // The file ends after the last byte that a processor has written.
        let bytes = self.file.read_at(&mut flags, CACHED_OFFSET)?;
        Ok(flags[..bytes].iter().any(|flag| *flag != 0))
    }

    /// Grants a further quota, or lifts the limit.
    pub(crate) fn grant(&mut self, quota: Option<PageQuota>) {
        let pages_of = |bytes: u64| u32::try_from(bytes / PAGE_BYTES).unwrap_or(u32::MAX);
        self.number = self.number.wrapping_add(1);
        let quota = quota.map_or_else(Quota::default, |quota| Quota {
            number: self.number,
            pages: pages_of(quota.bytes),
            burst_pages: pages_of(quota.burst_bytes),
            is_attended: quota.is_attended,
        });
        // After a failure the previous quota expires, and suspensions still slow the guest down.
        let _ = self.file.write_all_at(&quota.to_bytes(), 0);
    }
}
