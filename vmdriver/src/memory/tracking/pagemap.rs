//! Lists and re-protects the written pages of another process, with `PAGEMAP_SCAN` on `/proc/PID/pagemap` (Linux 6.7
//! and newer).
//!
//! A call that protects makes KVM drop its mappings of the call's whole range, also those of pages that were only
//! read. So one call lists the written ranges, and further calls protect just those.
//!
//! Opening the page map needs ptrace read access: the same user and no fewer capabilities. That holds for our own
//! child.

#![allow(unsafe_code, reason = "this ioctl has no safe wrapper")]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::fd::AsFd;
use std::thread;

use rustix::io::Errno;
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl};

use crate::limits::{COMPARE_THREADS_MAX, SCAN_RANGES_MAX, SCAN_SLICE_BYTES};
use crate::memory::page_set::{CHUNK_BYTES, PageSet};

// From <linux/fs.h>; Debian 12's headers are older.
const PM_SCAN_WP_MATCHING: u64 = 1 << 0;
const PM_SCAN_CHECK_WPASYNC: u64 = 1 << 1;
const PAGE_IS_WRITTEN: u64 = 1 << 1;
/// `_IOWR('f', 16, struct pm_scan_arg)`.
const PAGEMAP_SCAN: Opcode = 0xc060_6610;

/// Written ranges that are at most this far apart are protected by one call. An estimate: a call interrupts the guest's
/// CPUs, which costs about as much as four page faults.
const GAP_BYTES_MAX: u64 = 4 * 4_096;

/// `struct pm_scan_arg`.
#[repr(C)]
#[derive(Default)]
struct Argument {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

/// `struct page_region`.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
struct Found {
    start: u64,
    end: u64,
    categories: u64,
}

/// One ioctl call. It borrows the vector that the kernel writes to.
struct Scan<'a> {
    argument: Argument,
    found: &'a mut [Found],
}

/// The result of one call.
struct Reached {
    /// Entries of the vector that were filled.
    count: usize,
    /// The address at which the next call continues.
    at: u64,
}

// SAFETY: the opcode belongs to `struct pm_scan_arg`, whose layout `Argument` has. The kernel writes to it
// and to `vec_len` entries of the vector at `vec`, which are those of `found`, borrowed mutably.
unsafe impl Ioctl for Scan<'_> {
    type Output = Reached;

    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        PAGEMAP_SCAN
    }

    fn as_ptr(&mut self) -> *mut c_void {
        self.argument.vec = self.found.as_mut_ptr() as u64;
        self.argument.vec_len = self.found.len() as u64;
        (&raw mut self.argument).cast()
    }

    unsafe fn output_from_ptr(output: IoctlOutput, argument: *mut c_void) -> rustix::io::Result<Reached> {
        let count = usize::try_from(output).map_err(|_| Errno::INVAL)?;
        // SAFETY: `as_ptr` returned this pointer, and the argument is still alive.
        let at = unsafe { (*argument.cast::<Argument>()).walk_end };
        Ok(Reached { count, at })
    }
}

/// A range of a process's memory that userfaultfd write-protects in asynchronous mode.
#[derive(Debug)]
pub(crate) struct Pagemap {
    /// The parts that are scanned in parallel.
    slices: Vec<Slice>,
}

#[derive(Debug)]
struct Slice {
    file: File,
    /// The address of the entire memory.
    start: u64,
    offsets: Range<u64>,
    found: Vec<Found>,
}

/// Divides a memory among at most this many threads.
fn divide(bytes: u64, threads: usize) -> impl Iterator<Item = Range<u64>> {
    let step = bytes.div_ceil(threads as u64).max(SCAN_SLICE_BYTES).next_multiple_of(CHUNK_BYTES);
    (0..bytes.div_ceil(step)).map(move |number| number * step..bytes.min((number + 1) * step))
}

impl Pagemap {
    /// Opens the page map for a range of a process's memory.
    pub(crate) fn open(pid: u32, start: u64, bytes: u64) -> io::Result<Self> {
        let threads = thread::available_parallelism().map_or(1, NonZero::get).min(COMPARE_THREADS_MAX);
        let slice = |offsets| {
            let file = File::open(format!("/proc/{pid}/pagemap"))?;
            Ok(Slice { file, start, offsets, found: vec![Found::default(); SCAN_RANGES_MAX] })
        };
        Ok(Self { slices: divide(bytes, threads).map(slice).collect::<io::Result<_>>()? })
    }

    /// Adds the pages written since they were last protected to the set, and write-protects them again.
    ///
    /// # Errors
    /// If the ioctl fails. Some pages may already be re-protected, so the caller must treat all pages as written.
    pub(crate) fn scan(&mut self, written: &mut PageSet) -> io::Result<()> {
        let mut listed = PageSet::empty(written.bytes());
        self.list(&mut listed)?;
        self.protect(&listed, written)
    }

    /// Write-protects these pages, and perhaps some between them. Adds those that were unprotected to `written`.
    pub(crate) fn protect(&mut self, pages: &PageSet, written: &mut PageSet) -> io::Result<()> {
        let mut ranges = Vec::new();
        for range in pages.ranges() {
            append(&mut ranges, range);
        }
        // Any slice can walk all of the memory.
        let Some(slice) = self.slices.first_mut() else { return Ok(()) };
        // Each page is reported by the call that protects it, so a write to a gap in the meantime is not lost.
        ranges
            .into_iter()
            .try_for_each(|range| slice.walk(range, PM_SCAN_WP_MATCHING, |found| written.insert(found)))
    }

    /// Like [`Pagemap::scan`], but protects nothing, so the next scan reports the same pages again.
    pub(crate) fn list(&mut self, written: &mut PageSet) -> io::Result<()> {
        self.each_slice(written, |slice, written| {
            slice.walk(slice.offsets.clone(), 0, |range| written.insert(range))
        })
    }

    /// Like [`Pagemap::list`], but only for some ranges of the memory.
    pub(crate) fn list_within(&mut self, ranges: &[Range<u64>], written: &mut PageSet) -> io::Result<()> {
        // Any slice can walk all of the memory.
        let Some(slice) = self.slices.first_mut() else { return Ok(()) };
        ranges.iter().try_for_each(|range| slice.walk(range.clone(), 0, |found| written.insert(found)))
    }

    /// Scans the first slice on this thread, and each other on its own.
    fn each_slice(
        &mut self,
        written: &mut PageSet,
        scan: impl Fn(&mut Slice, &mut PageSet) -> io::Result<()> + Sync,
    ) -> io::Result<()> {
        let Some((first, others)) = self.slices.split_first_mut() else { return Ok(()) };
        let (bytes, scan) = (written.bytes(), &scan);
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for slice in others {
                threads.push(thread::Builder::new().spawn_scoped(scope, move || {
                    let mut found = PageSet::empty(bytes);
                    scan(slice, &mut found).map(|()| found)
                })?);
            }
            scan(first, written)?;
            for thread in threads {
                written.join(&thread.join().map_err(|_| io::Error::other("a scanning thread panicked"))??);
            }
            Ok(())
        })
    }
}

impl Slice {
    /// Reports the written ranges within a range, in ascending order. All are offsets into the memory.
    fn walk(&mut self, within: Range<u64>, flags: u64, mut report: impl FnMut(Range<u64>)) -> io::Result<()> {
        let (begin, end) = (self.start + within.start, self.start + within.end);
        let mut at = begin;
        // Each call advances by at least one page, so the loop terminates.
        while at < end {
            let argument = Argument {
                size: size_of::<Argument>() as u64,
                flags: flags | PM_SCAN_CHECK_WPASYNC,
                start: at,
                end,
                category_mask: PAGE_IS_WRITTEN,
                return_mask: PAGE_IS_WRITTEN,
                ..Argument::default()
            };
            let scan = Scan { argument, found: &mut self.found };
            // SAFETY: see the implementation of `Ioctl`.
            let reached = match unsafe { ioctl(self.file.as_fd(), scan) } {
                Ok(reached) => reached,
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            let Reached { count, at: next } = reached;
            if next <= at || next > end || count > self.found.len() {
                return Err(io::Error::other(format!("PAGEMAP_SCAN went from {at:#x} to {next:#x}")));
            }
            for range in &self.found[..count] {
                if range.start < begin || range.end > end || range.start > range.end {
                    return Err(io::Error::other("PAGEMAP_SCAN returned pages outside the requested range"));
                }
                report(range.start - self.start..range.end - self.start);
            }
            at = next;
        }
        Ok(())
    }
}

/// Appends a range to ascending ones, or extends the last if the gap is small.
fn append(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if range.start <= last.end + GAP_BYTES_MAX => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_cover_the_memory_once_and_a_small_one_is_not_divided() {
        for (mib, threads, count) in
            [(64, 8, 1), (2_048, 8, 1), (2_049, 8, 2), (262_143, 7, 7), (262_144, 1, 1)]
        {
            let slices: Vec<_> = divide(mib << 20, threads).collect();
            assert_eq!((slices.len(), slices[0].start, slices[slices.len() - 1].end), (count, 0, mib << 20));
            assert!(slices.windows(2).all(|pair| pair[0].end == pair[1].start && pair[0].end % 4_096 == 0));
        }
    }

    #[test]
    fn only_close_ranges_share_a_call() {
        let mut ranges = Vec::new();
        for pages in [0..1, 1..2, 6..7, 12..13, 100..101] {
            append(&mut ranges, pages.start * 4_096..pages.end * 4_096);
        }
        assert_eq!(ranges, [0..7, 12..13, 100..101].map(|pages| pages.start * 4_096..pages.end * 4_096));
    }
}
