//! Tells the library in QEMU how many page faults each virtual processor may cause.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use self::ration::{Ration, VARIABLE};
use crate::driver::brakes::PageRation;
use crate::memory::page_set::PAGE_BYTES;
use crate::sys::confinement::{Confinement, Right};
use crate::sys::memory_file;

#[path = "../../../preload/src/ration.rs"]
mod ration;

/// A memory file with the current ration, which the driver only writes.
#[derive(Debug, Clone)]
pub(crate) struct Rations {
    file: Arc<File>,
    number: u32,
}

impl Rations {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { file: Arc::new(memory_file::create("sustain-rations")?), number: 0 })
    }

    /// Passes the file to QEMU, and returns the environment variable that names it.
    pub(super) fn pass(&self, confinement: &mut Confinement) -> io::Result<(&'static str, OsString)> {
        Ok((VARIABLE, confinement.pass(self.file.try_clone()?, Right::Read).into()))
    }

    /// Grants a further ration, or lifts the limit.
    pub(crate) fn grant(&mut self, ration: Option<PageRation>) {
        let pages_of = |bytes: u64| u32::try_from(bytes / PAGE_BYTES).unwrap_or(u32::MAX);
        self.number = self.number.wrapping_add(1);
        let ration = ration.map_or_else(Ration::default, |ration| Ration {
            number: self.number,
            pages: pages_of(ration.bytes),
            burst_pages: pages_of(ration.burst_bytes),
            is_attended: ration.is_attended,
        });
        // After a failure the previous ration expires, and suspensions still slow the guest down.
        let _ = self.file.write_all_at(&ration.to_bytes(), 0);
    }
}
