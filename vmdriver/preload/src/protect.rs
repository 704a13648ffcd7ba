//! Tracks writes to a mapping with userfaultfd in asynchronous write-protect mode. The kernel unprotects a page on
//! its first write without notifying anyone; the driver finds unprotected pages with `PAGEMAP_SCAN`.
//!
//! This needs Linux 6.7 but no privileges. Any user may create a userfaultfd for user-mode faults, and that
//! restriction has no effect here because the kernel resolves asynchronous faults from either mode.

#![allow(unsafe_code, reason = "these system calls have no safe wrapper")]

use std::ffi::{c_int, c_long, c_ulong, c_void};
use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use crate::libc::{self, O_CLOEXEC, O_NONBLOCK};
use crate::message::Step;

// From <linux/userfaultfd.h>; Debian 12's headers are older than the last two features.
const UFFD_API: u64 = 0xaa;
const UFFD_USER_MODE_ONLY: c_int = 1;
const FEATURE_WP_HUGETLBFS_SHMEM: u64 = 1 << 12;
const FEATURE_WP_UNPOPULATED: u64 = 1 << 13;
const FEATURE_WP_ASYNC: u64 = 1 << 15;
const REGISTER_MODE_WP: u64 = 1 << 1;
const WRITEPROTECT_MODE_WP: u64 = 1 << 0;

// _IOWR(0xaa, NUMBER, SIZE), and _IO(0xaa, 0) for the device.
const UFFDIO_API: c_ulong = 0xc018_aa3f;
const UFFDIO_REGISTER: c_ulong = 0xc020_aa00;
const UFFDIO_WRITEPROTECT: c_ulong = 0xc018_aa06;
const USERFAULTFD_IOC_NEW: c_ulong = 0xaa00;

#[repr(C)]
struct Api {
    api: u64,
    features: u64,
    ioctls: u64,
}

#[repr(C)]
struct Register {
    start: u64,
    bytes: u64,
    mode: u64,
    ioctls: u64,
}

#[repr(C)]
struct WriteProtect {
    start: u64,
    bytes: u64,
    mode: u64,
}

/// The step that failed, and its `errno`.
pub(crate) struct Failure {
    pub(crate) step: Step,
    pub(crate) errno: c_int,
}

/// Write-protects an entire mapping. The protection lasts while the returned descriptor is open.
pub(crate) fn protect(address: *mut c_void, bytes: usize) -> Result<OwnedFd, Failure> {
    let descriptor = open().map_err(|errno| Failure { step: Step::Open, errno })?;
    let (start, bytes) = (address as u64, bytes as u64);
    let features = FEATURE_WP_ASYNC | FEATURE_WP_UNPOPULATED | FEATURE_WP_HUGETLBFS_SHMEM;
    call(&descriptor, UFFDIO_API, Step::Features, Api { api: UFFD_API, features, ioctls: 0 })?;
    let register = Register { start, bytes, mode: REGISTER_MODE_WP, ioctls: 0 };
    call(&descriptor, UFFDIO_REGISTER, Step::Register, register)?;
    // Includes unpopulated pages, so that later scans report exactly the writes made from now on.
    let all = WriteProtect { start, bytes, mode: WRITEPROTECT_MODE_WP };
    call(&descriptor, UFFDIO_WRITEPROTECT, Step::Protect, all)?;
    Ok(descriptor)
}

fn call<T>(descriptor: &OwnedFd, request: c_ulong, step: Step, mut argument: T) -> Result<(), Failure> {
    // SAFETY: each request is paired with its own structure, which outlives the call. The kernel writes nothing
    // beyond it.
    let result =
        unsafe { libc::syscall(libc::SYS_IOCTL, descriptor.as_raw_fd(), request, &raw mut argument) };
    if result == 0 { Ok(()) } else { Err(Failure { step, errno: libc::errno() }) }
}

/// Creates a userfaultfd. Tries the privileged system call, the user-mode-only variant, then `/dev/userfaultfd`.
fn open() -> Result<OwnedFd, c_int> {
    let plain = O_CLOEXEC | O_NONBLOCK;
    for flags in [plain, plain | UFFD_USER_MODE_ONLY] {
        // SAFETY: this system call takes flags and touches no memory.
        let result = unsafe { libc::syscall(libc::SYS_USERFAULTFD, flags) };
        if let Some(descriptor) = own(result) {
            return Ok(descriptor);
        }
    }
    // Report the system call's error; the device is only a fallback.
    let errno = libc::errno();
    let device = File::options().read(true).write(true).open("/dev/userfaultfd").map_err(|_| errno)?;
    // SAFETY: the request takes flags and touches no memory.
    let result = unsafe { libc::syscall(libc::SYS_IOCTL, device.as_raw_fd(), USERFAULTFD_IOC_NEW, plain) };
    own(result).ok_or(errno)
}

fn own(result: c_long) -> Option<OwnedFd> {
    let number = c_int::try_from(result).ok().filter(|number| *number >= 0)?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Some(unsafe { OwnedFd::from_raw_fd(number) })
}
