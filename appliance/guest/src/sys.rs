//! The system calls of the barrier and the terminal that the standard library lacks. The numbers are those of Linux.

#![allow(
    unsafe_code,
    reason = "the standard library lacks these calls, and this program has no dependencies"
)]

use std::ffi::{CStr, c_char, c_int, c_uint, c_ulong, c_void};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::fs::OpenOptionsExt;

pub(crate) const EIO: c_int = 5;
pub(crate) const ENODATA: c_int = 61;

const AF_NETLINK: c_int = 16;
const SOCK_RAW: c_int = 3;
const NETLINK_NETFILTER: c_int = 12;
const SOL_SOCKET: c_int = 1;
const SO_RCVBUFFORCE: c_int = 33;
const MSG_DONTWAIT: c_int = 0x40;
const O_NOCTTY: c_int = 0o400;
const RB_AUTOBOOT: c_int = 0x0123_4567;
const TIOCSWINSZ: c_ulong = 0x5414;
const TIOCGPTN: c_ulong = 0x8004_5430;

// SAFETY: these are the declarations in sys/socket.h, sys/ioctl.h, sys/reboot.h, sys/xattr.h, stdlib.h and unistd.h.
unsafe extern "C" {
    safe fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int;
    safe fn reboot(command: c_int) -> c_int;
    safe fn syncfs(file: c_int) -> c_int;
    safe fn unlockpt(file: c_int) -> c_int;
    fn setsockopt(socket: c_int, level: c_int, name: c_int, value: *const c_void, bytes: c_uint) -> c_int;
    fn recv(socket: c_int, buffer: *mut c_void, bytes: usize, flags: c_int) -> isize;
    fn fgetxattr(file: c_int, name: *const c_char, value: *mut c_void, bytes: usize) -> isize;
    fn ioctl(file: c_int, request: c_ulong, ...) -> c_int;
}

fn checked(result: c_int) -> io::Result<c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Opens a socket whose writes go to the kernel's packet filter, and which buffers this much of its messages.
pub(crate) fn netfilter_socket(buffer_bytes: c_int) -> io::Result<File> {
    let descriptor = checked(socket(AF_NETLINK, SOCK_RAW, NETLINK_NETFILTER))?;
    // SAFETY: the descriptor is new, and has no other owner.
    let file = unsafe { File::from_raw_fd(descriptor) };
    let value = (&raw const buffer_bytes).cast();
    // SAFETY: the value is an int, and is valid during the call.
    checked(unsafe { setsockopt(descriptor, SOL_SOCKET, SO_RCVBUFFORCE, value, c_int::BITS / 8) })?;
    Ok(file)
}

/// Reads a message that has already arrived.
pub(crate) fn receive_now(socket: &File, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the buffer has this length, and is valid during the call.
    let count = unsafe { recv(socket.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len(), MSG_DONTWAIT) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

/// Syncs the file system that has this file.
pub(crate) fn sync_file_system(file: &File) -> io::Result<()> {
    checked(syncfs(file.as_raw_fd())).map(drop)
}

/// Returns the size of an extended attribute.
pub(crate) fn attribute_bytes(file: &File, name: &CStr) -> io::Result<usize> {
    // SAFETY: the name ends with a zero, and the call writes nothing into a buffer of no bytes.
    let count = unsafe { fgetxattr(file.as_raw_fd(), name.as_ptr(), std::ptr::null_mut(), 0) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

/// Resets the machine without a sync. For root, this does not return.
pub(crate) fn reboot_now() {
    reboot(RB_AUTOBOOT);
}

/// Opens a pseudoterminal, and returns its controlling end and the end for programs.
pub(crate) fn open_terminal() -> io::Result<(File, File)> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(O_NOCTTY);
    let controller = options.open("/dev/ptmx")?;
    checked(unlockpt(controller.as_raw_fd()))?;
    let mut number: c_uint = 0;
    // SAFETY: this request writes one unsigned int.
    checked(unsafe { ioctl(controller.as_raw_fd(), TIOCGPTN, &raw mut number) })?;
    Ok((controller, options.open(format!("/dev/pts/{number}"))?))
}

/// Sets the size of a terminal, which tells its programs.
pub(crate) fn resize_terminal(controller: &File, rows: u16, columns: u16) -> io::Result<()> {
    let size = [rows, columns, 0, 0];
    // SAFETY: this request reads a `struct winsize`, which is four unsigned shorts.
    checked(unsafe { ioctl(controller.as_raw_fd(), TIOCSWINSZ, size.as_ptr()) }).map(drop)
}
