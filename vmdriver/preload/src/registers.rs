//! Tells the driver for which virtual processors QEMU holds registers that it will not read from KVM again.
//!
//! QEMU reads a processor's state from KVM once, and keeps that copy until the processor's thread next enters
//! `KVM_RUN`. KVM delivers interrupts to the APIC meanwhile, so a state that is saved from the old copy lacks them.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::quota::{CACHED_OFFSET, VARIABLE};

/// The requests `KVM_RUN` and `KVM_GET_REGS`. QEMU sends both from the processor's own thread, and reads the general
/// registers whenever it reads the APIC.
const KVM_RUN: u32 = 0xae80;
const KVM_GET_REGS: u32 = 0x8090_ae81;

/// The number of threads that have read a processor's registers.
static PROCESSORS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The position of this thread's byte in the shared file, once it has one.
    static OFFSET: Cell<Option<u64>> = const { Cell::new(None) };
    static IS_CACHED: Cell<bool> = const { Cell::new(false) };
}

/// Records an `ioctl` that the calling thread is about to make.
pub(crate) fn note_request(request: u32) {
    match request {
        KVM_GET_REGS if !IS_CACHED.get() => publish(true),
        KVM_RUN if IS_CACHED.get() => publish(false),
        _ => {}
    }
}

fn publish(is_cached: bool) {
    static SHARED: OnceLock<Option<File>> = OnceLock::new();
    let open = || File::options().write(true).open(std::env::var_os(VARIABLE)?).ok();
    let Some(file) = SHARED.get_or_init(open) else { return };
    let offset = OFFSET.get().unwrap_or_else(|| CACHED_OFFSET + PROCESSORS.fetch_add(1, Ordering::SeqCst));
    OFFSET.set(Some(offset));
    // After a failure, the thread's next request tries again.
    if file.write_all_at(&[u8::from(is_cached)], offset).is_ok() {
        IS_CACHED.set(is_cached);
    }
}
