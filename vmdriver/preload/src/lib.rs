//! A library preloaded into QEMU. It makes the kernel track writes to guest memory, and paces those writes.
//!
//! ```text
//! load ─▶ read SUSTAIN_TRACK
//! shared mmap of the entire announced file ─▶ connect to the driver's socket ─▶ register with userfaultfd
//!                                          ─▶ send the descriptor and the address to the driver
//! any other mmap ─▶ pass through
//! a thread names itself a virtual processor ─▶ limit its page faults to the driver's quotas
//! ioctl ─▶ tell the driver whether QEMU has cached a processor's registers ─▶ pass through
//! ```
//! Only the process that maps the file connects, and the environment is left unchanged, because wrapper scripts such
//! as Debian's `kvm` also load the library and must pass it on.
//!
//! QEMU always gets the mapping and the `errno` that it would get without the library. The library does not keep the
//! userfaultfd: the driver's copy maintains the write protection, so closing that copy ends tracking.

#![allow(unsafe_code, reason = "overrides a C function and calls the C library")]

mod budget;
mod libc;
mod message;
mod pacing;
mod protect;
mod quota;
mod registers;

use std::ffi::{CStr, c_char, c_int, c_long, c_ulong, c_void};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use message::{REPORT_BYTES, Report, Step, VARIABLE};

/// Identity of the announced file. The size is 0 if no file was announced.
static BYTES: AtomicU64 = AtomicU64::new(0);
static DEVICE: AtomicU64 = AtomicU64::new(0);
static INODE: AtomicU64 = AtomicU64::new(0);

/// The driver's socket address, until the library has connected to it.
static SOCKET: Mutex<Option<SocketAddr>> = Mutex::new(None);

/// Called by the dynamic loader before `main`, while the process is single-threaded.
// SAFETY: entries of .init_array are pointers to functions of the C calling convention.
#[used]
#[unsafe(link_section = ".init_array")]
static ON_LOAD: extern "C" fn() = on_load;

extern "C" fn on_load() {
    if let Some(text) = std::env::var_os(VARIABLE) {
        text.to_str().and_then(store_announcement);
    }
}

/// Parses and stores the value of [`VARIABLE`].
fn store_announcement(text: &str) -> Option<()> {
    let mut parts = text.splitn(4, ':');
    let mut number = || parts.next()?.parse::<u64>().ok();
    let (bytes, device, inode) = (number()?, number()?, number()?);
    *SOCKET.lock().ok()? = Some(SocketAddr::from_abstract_name(parts.next()?).ok()?);
    BYTES.store(bytes, SeqCst);
    DEVICE.store(device, SeqCst);
    INODE.store(inode, SeqCst);
    Some(())
}

/// Replaces the C library's `mmap`, and inspects each new mapping.
///
/// # Safety
/// As for `mmap(2)`.
// SAFETY: the symbol is overridden on purpose, with the signature and behaviour of the C library's function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mmap(
    address: *mut c_void,
    bytes: usize,
    protection: c_int,
    flags: c_int,
    descriptor: c_int,
    offset: i64,
) -> *mut c_void {
    // SAFETY: the arguments are passed on unchanged, and the caller is responsible for them.
    let result =
        unsafe { libc::syscall(libc::SYS_MMAP, address, bytes, protection, flags, descriptor, offset) };
    let mapped = result as *mut c_void;
    let is_candidate = flags & libc::MAP_SHARED != 0 && descriptor >= 0 && offset == 0;
    if result != -1 && is_candidate && bytes as u64 == BYTES.load(SeqCst) {
        let errno = libc::errno();
        track_if_announced(mapped, bytes, descriptor);
        libc::set_errno(errno);
    }
    mapped
}

/// The alias of `mmap` that QEMU calls.
///
/// # Safety
/// As for `mmap(2)`.
// SAFETY: as for `mmap`; the two are identical on 64-bit systems.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mmap64(
    address: *mut c_void,
    bytes: usize,
    protection: c_int,
    flags: c_int,
    descriptor: c_int,
    offset: i64,
) -> *mut c_void {
    // SAFETY: the arguments are passed on unchanged.
    unsafe { mmap(address, bytes, protection, flags, descriptor, offset) }
}

/// Replaces the C library's `ioctl`, and observes the requests to KVM. No request has more than one argument.
///
/// # Safety
/// As for `ioctl(2)`.
// SAFETY: the symbol is overridden on purpose. On 64-bit Linux, a variadic argument is passed like a fixed one.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ioctl(descriptor: c_int, request: c_ulong, argument: *mut c_void) -> c_int {
    // The kernel ignores the upper half too, which a caller may have filled with the sign.
    registers::note_request(request as u32);
    // SAFETY: the arguments are passed on unchanged, and the caller is responsible for them.
    unsafe { libc::syscall(libc::SYS_IOCTL, descriptor, request, argument) as c_int }
}

/// Wraps the C library's `pthread_setname_np`, by which the thread of a virtual processor identifies itself.
///
/// # Safety
/// As for `pthread_setname_np(3)`.
// SAFETY: the symbol is overridden on purpose, with the signature and behaviour of the C library's function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pthread_setname_np(thread: c_ulong, name: *const c_char) -> c_int {
    type Original = Option<unsafe extern "C" fn(c_ulong, *const c_char) -> c_int>;
    // SAFETY: the caller passes a C string.
    let text = unsafe { CStr::from_ptr(name) };
    if thread == libc::pthread_self() && pacing::is_processor(text.to_bytes()) {
        pacing::start();
    }
    // SAFETY: the next definition of the symbol has this type, and gets the arguments unchanged.
    unsafe {
        let address = libc::dlsym(libc::RTLD_NEXT, c"pthread_setname_np".as_ptr());
        std::mem::transmute::<*mut c_void, Original>(address).map_or(0, |original| original(thread, name))
    }
}

/// If the mapping is of the announced file, write-protects it and reports to the driver. Does so at most once.
fn track_if_announced(mapped: *mut c_void, bytes: usize, descriptor: c_int) {
    // SAFETY: the caller of mmap holds this descriptor open, and it is never closed here.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    let Ok(metadata) = file.metadata() else { return };
    if metadata.dev() != DEVICE.load(SeqCst) || metadata.ino() != INODE.load(SeqCst) {
        return;
    }
    // The caller checks the size first, so unrelated mappings never reach this lock and it cannot be re-entered.
    let Some(socket) = SOCKET.lock().ok().and_then(|mut socket| socket.take()) else { return };
    // The driver has stopped listening if another process has already reported.
    let Ok(connection) = UnixStream::connect_addr(&socket) else { return };
    let protected = protect::protect(mapped, bytes);
    let (step, errno) = match &protected {
        Ok(_) => (Step::Done, 0),
        Err(failure) => (failure.step, failure.errno),
    };
    let report = Report { step, errno, address: mapped as u64, bytes: bytes as u64 };
    send(&connection, report, protected.as_ref().ok());
    // If the descriptor could not be sent, closing it here ends the write protection.
}

/// Sends the report, with the descriptor if there is one. The driver detects and reports a failure to send.
fn send(connection: &UnixStream, report: Report, descriptor: Option<&OwnedFd>) {
    let mut text: [u8; REPORT_BYTES] = report.to_bytes();
    let mut slice = libc::IoSlice { base: text.as_mut_ptr().cast(), bytes: text.len() };
    let mut rights = libc::OneDescriptor {
        bytes: libc::ONE_DESCRIPTOR_BYTES,
        level: libc::SOL_SOCKET,
        kind: libc::SCM_RIGHTS,
        descriptor: descriptor.map_or(-1, AsRawFd::as_raw_fd),
    };
    let (control, control_bytes) = match descriptor {
        Some(_) => ((&raw mut rights).cast(), size_of::<libc::OneDescriptor>()),
        None => (std::ptr::null_mut(), 0),
    };
    let message = libc::MessageHeader {
        name: std::ptr::null_mut(),
        name_bytes: 0,
        slices: &raw mut slice,
        slice_count: 1,
        control,
        control_bytes,
        flags: 0,
    };
    // SAFETY: every pointer in the message refers to a value that outlives the call, and every length is that value's
    // size.
    unsafe { libc::sendmsg(connection.as_raw_fd(), &raw const message, libc::MSG_NOSIGNAL) };
}

// The variadic `syscall` needs arguments of the width that the kernel expects.
const _: () = assert!(size_of::<c_long>() == 8 && size_of::<usize>() == 8);
