//! Returns the daemon's free memory to the system.
//!
//! glibc gives each thread an arena, and releases only an arena's free top, above a threshold that grows to 64 MiB
//! (mallopt(3)). A node that is idle after a boot or a rebase would keep several times the memory that it uses.
#![allow(unsafe_code, reason = "the C library's allocator has no safe wrapper")]

#[cfg(target_env = "gnu")]
mod glibc {
    use std::ffi::c_int;
    use std::time::Duration;

    /// How often free memory is released. Memory that is needed again must be faulted in again.
    pub(super) const RELEASE_INTERVAL: Duration = Duration::from_secs(20);

    const M_TRIM_THRESHOLD: c_int = -1;
    const M_MMAP_THRESHOLD: c_int = -3;
    const M_ARENA_MAX: c_int = -8;

    /// Threads take turns at filling a cache, so each arena would grow to hold all of it. Small allocations come from
    /// caches per thread, and cause no contention.
    const ARENAS: c_int = 1;

    /// The free top that the arena keeps. It holds the buffers of a few cuts, which need not be faulted in again.
    const KEPT_BYTES: c_int = 32 << 20;

    /// The size from which an allocation is a mapping of its own.
    const MAPPED_BYTES_MIN: c_int = 8 << 20;

    // SAFETY: These are the declarations of malloc.h. Both functions take no pointers, and lock what they change.
    unsafe extern "C" {
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        safe fn malloc_trim(pad: usize) -> c_int;
    }

    pub(super) fn configure() {
        // A refused setting leaves the default.
        mallopt(M_ARENA_MAX, ARENAS);
        mallopt(M_TRIM_THRESHOLD, KEPT_BYTES);
        mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES_MIN);
    }

    pub(super) fn release() {
        malloc_trim(0);
    }
}

/// Limits what the allocator keeps, and releases the rest periodically. Call it before starting any other thread.
pub(crate) fn economise() {
    #[cfg(target_env = "gnu")]
    {
        glibc::configure();
        let release = || {
            loop {
                std::thread::sleep(glibc::RELEASE_INTERVAL);
                glibc::release();
            }
        };
        if let Err(error) = std::thread::Builder::new().name("allocator".to_owned()).spawn(release) {
            tracing::warn!(%error, "cannot start the thread that releases free memory");
        }
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use std::os::unix::fs::FileExt;

    /// Bit 63 of a page's entry in the page map says that it is resident (proc_pid_pagemap(5)).
    fn resident(addresses: &[usize]) -> usize {
        let (map, mut entry) = (std::fs::File::open("/proc/self/pagemap").unwrap(), [0; 8]);
        let is_resident = |address: &&usize| {
            map.read_exact_at(&mut entry, (**address / rustix::param::page_size() * 8) as u64).unwrap();
            u64::from_le_bytes(entry) >> 63 == 1
        };
        addresses.iter().filter(is_resident).count()
    }

    #[test]
    fn free_memory_between_live_allocations_is_released() {
        let mut chunks: Vec<_> = (0..256).map(|_| vec![1_u8; 64 << 10]).collect();
        let freed: Vec<_> =
            chunks.iter().step_by(2).map(|chunk| chunk[32 << 10..].as_ptr() as usize).collect();
        chunks.iter_mut().step_by(2).for_each(|chunk| *chunk = Vec::new());
        assert!(resident(&freed) > 100);
        super::glibc::release();
        assert!(resident(&freed) < 28);
        assert!(chunks.iter().flatten().step_by(4_096).all(|byte| *byte == 1));
    }
}
