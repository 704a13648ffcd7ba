//! Declarations from the C library and the kernel, repeated here so that the library has no dependencies.

#![allow(unsafe_code, reason = "declarations of C functions")]

use std::ffi::{c_char, c_int, c_long, c_uint, c_ulong, c_void};

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
compile_error!("these layouts and constants are specific to 64-bit Linux");

// SAFETY: these match the C library's declarations on every 64-bit Linux.
unsafe extern "C" {
    pub(crate) fn syscall(number: c_long, ...) -> c_long;
    pub(crate) fn sendmsg(descriptor: c_int, message: *const MessageHeader, flags: c_int) -> isize;
    pub(crate) fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    pub(crate) safe fn gettid() -> c_int;
    pub(crate) safe fn pthread_self() -> c_ulong;
    pub(crate) fn pthread_sigmask(how: c_int, signals: *const SignalSet, old: *mut SignalSet) -> c_int;
    pub(crate) fn sigaction(signal: c_int, action: *const SignalAction, old: *mut SignalAction) -> c_int;
    pub(crate) fn timer_create(clock: c_int, event: *const SignalEvent, timer: *mut *mut c_void) -> c_int;
    pub(crate) fn timer_settime(
        timer: *mut c_void,
        flags: c_int,
        new: *const TimerTimes,
        old: *mut TimerTimes,
    ) -> c_int;
    fn getrusage(who: c_int, usage: *mut [c_long; 18]) -> c_int;
    fn __errno_location() -> *mut c_int;
}

#[cfg(target_arch = "x86_64")]
pub(crate) const SYS_MMAP: c_long = 9;
#[cfg(target_arch = "x86_64")]
pub(crate) const SYS_IOCTL: c_long = 16;
#[cfg(target_arch = "x86_64")]
pub(crate) const SYS_USERFAULTFD: c_long = 323;
#[cfg(not(target_arch = "x86_64"))]
pub(crate) const SYS_MMAP: c_long = 222;
#[cfg(not(target_arch = "x86_64"))]
pub(crate) const SYS_IOCTL: c_long = 29;
#[cfg(not(target_arch = "x86_64"))]
pub(crate) const SYS_USERFAULTFD: c_long = 282;

pub(crate) const MAP_SHARED: c_int = 1;
pub(crate) const MSG_NOSIGNAL: c_int = 0x4000;
pub(crate) const SOL_SOCKET: c_int = 1;
pub(crate) const SCM_RIGHTS: c_int = 1;
pub(crate) const O_NONBLOCK: c_int = 0o4000;
pub(crate) const O_CLOEXEC: c_int = 0o2_000_000;
pub(crate) const CLOCK_MONOTONIC: c_int = 1;
pub(crate) const CLOCK_THREAD_CPUTIME_ID: c_int = 3;
pub(crate) const RTLD_NEXT: *mut c_void = usize::MAX as *mut c_void;
pub(crate) const SA_RESTART: c_int = 0x1000_0000;
pub(crate) const SA_SIGINFO: c_int = 4;
pub(crate) const SIG_UNBLOCK: c_int = 1;
pub(crate) const SIGEV_THREAD_ID: c_int = 4;
pub(crate) const SI_TIMER: c_int = -2;
const RUSAGE_THREAD: c_int = 1;

/// `sigset_t`.
pub(crate) type SignalSet = [u64; 16];

/// `struct itimerspec`: the interval and the first expiry, each in seconds and nanoseconds.
pub(crate) type TimerTimes = [[i64; 2]; 2];

/// `struct sigaction`, as glibc lays it out.
#[repr(C)]
pub(crate) struct SignalAction {
    pub(crate) handler: extern "C" fn(c_int, &SignalInfo, *mut c_void),
    pub(crate) mask: SignalSet,
    pub(crate) flags: c_int,
    pub(crate) restorer: usize,
}

/// `struct sigevent`.
#[repr(C)]
pub(crate) struct SignalEvent {
    pub(crate) value: *mut c_void,
    pub(crate) signal: c_int,
    pub(crate) notify: c_int,
    pub(crate) thread: c_int,
    pub(crate) padding: [c_int; 11],
}

/// The start of the `siginfo_t` of a timer's signal.
#[repr(C)]
pub(crate) struct SignalInfo {
    signal_and_errno: [c_int; 2],
    pub(crate) code: c_int,
    timer_and_overrun: u64,
    pub(crate) value: *mut c_void,
}

/// `struct iovec`.
#[repr(C)]
pub(crate) struct IoSlice {
    pub(crate) base: *mut c_void,
    pub(crate) bytes: usize,
}

/// `struct msghdr`, as the kernel and glibc lay it out.
#[repr(C)]
pub(crate) struct MessageHeader {
    pub(crate) name: *mut c_void,
    pub(crate) name_bytes: c_uint,
    pub(crate) slices: *mut IoSlice,
    pub(crate) slice_count: usize,
    pub(crate) control: *mut c_void,
    pub(crate) control_bytes: usize,
    pub(crate) flags: c_int,
}

/// `struct cmsghdr` with space for one descriptor, padded as by `CMSG_SPACE`.
#[repr(C, align(8))]
pub(crate) struct OneDescriptor {
    pub(crate) bytes: usize,
    pub(crate) level: c_int,
    pub(crate) kind: c_int,
    pub(crate) descriptor: c_int,
}

/// `CMSG_LEN(sizeof(int))`: the size of a [`OneDescriptor`] without padding.
pub(crate) const ONE_DESCRIPTOR_BYTES: usize = 20;

/// This thread's `errno`.
pub(crate) fn errno() -> c_int {
    // SAFETY: the C library always returns a valid pointer to the calling thread's own errno.
    unsafe { *__errno_location() }
}

/// Sets this thread's `errno`.
pub(crate) fn set_errno(value: c_int) {
    // SAFETY: as for `errno`; no other thread writes this thread's errno.
    unsafe { *__errno_location() = value }
}

/// The minor page faults of this thread, including those that KVM resolves for its guest.
pub(crate) fn thread_faults() -> i64 {
    const MINOR_FAULTS_FIELD: usize = 8;
    let mut usage = [0; 18];
    // SAFETY: the array has the size and the alignment of `struct rusage`.
    unsafe { getrusage(RUSAGE_THREAD, &raw mut usage) };
    usage[MINOR_FAULTS_FIELD]
}
