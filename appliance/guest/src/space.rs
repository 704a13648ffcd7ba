//! Tells whether a file system is nearly full.

#![allow(unsafe_code, reason = "the standard library lacks statvfs, and this program has no dependencies")]

use std::ffi::{CStr, c_char, c_int};

/// `struct statvfs` on 64-bit Linux.
#[derive(Default)]
#[repr(C)]
struct Statistics {
    block_sizes: [u64; 2],
    blocks: Counts,
    inodes: Counts,
    rest: [u64; 6],
}

#[derive(Default)]
#[repr(C)]
struct Counts {
    total: u64,
    free: u64,
    available: u64,
}

// SAFETY: this is the declaration in sys/statvfs.h.
unsafe extern "C" {
    fn statvfs(path: *const c_char, statistics: *mut Statistics) -> c_int;
}

fn read(path: &CStr) -> Statistics {
    let mut statistics = Statistics::default();
    // SAFETY: both pointers are valid during the call. A failure leaves the zeros.
    unsafe { statvfs(path.as_ptr(), &raw mut statistics) };
    statistics
}

/// Whether less than a tenth of the blocks or of the inodes is left.
pub(crate) fn is_scarce(path: &CStr) -> bool {
    let Statistics { blocks, inodes, .. } = read(path);
    [blocks, inodes].iter().any(|counts| counts.available < counts.total / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_totals_agree_with_those_of_stat() {
        let output =
            std::process::Command::new("stat").args(["-f", "-c", "%b %c", "/dev/shm"]).output().unwrap();
        let Statistics { blocks, inodes, .. } = read(c"/dev/shm");
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{} {}\n", blocks.total, inodes.total));
    }
}
