//! The tracker that relies on the kernel; see [`Pagemap`] and the crate in `vmdriver/preload`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

use sustain_store::{FileSource, RegionSource};

use super::Tracker;
use super::pagemap::Pagemap;
use super::preload::{Preload, Protection, TrackingError};
use crate::memory::page_set::PageSet;

/// Finds written pages by their cleared write protection. Readers get live guest memory.
#[derive(Debug)]
pub(crate) struct KernelTracker {
    pagemap: Pagemap,
    source: FileSource,
    /// The userfaultfd. The protection lasts while it is open.
    _descriptor: OwnedFd,
}

impl KernelTracker {
    /// Receives the preloaded library's report and performs a first scan, which adds QEMU's writes so far to the set.
    /// That scan also detects an unsupported or forbidden ioctl before the first snapshot.
    pub(crate) fn new(
        preload: Preload,
        pid: u32,
        memory: &File,
        written: &mut PageSet,
    ) -> Result<Self, TrackingError> {
        let Protection { descriptor, address, bytes } = preload.receive(pid)?;
        let failed = |source| TrackingError::Scan { source };
        let mut pagemap = Pagemap::open(pid, address, bytes).map_err(failed)?;
        pagemap.scan(written).map_err(failed)?;
        let source = memory.try_clone().and_then(FileSource::from_file).map_err(failed)?;
        Ok(Self { pagemap, source, _descriptor: descriptor })
    }
}

impl Tracker for KernelTracker {
    fn scan(&mut self, written: &mut PageSet) -> io::Result<()> {
        self.pagemap.scan(written)
    }

    fn scan_paused(&mut self, written: &mut PageSet) -> io::Result<()> {
        self.pagemap.list(written)
    }

    fn protect(&mut self, pages: &PageSet, written: &mut PageSet) -> io::Result<()> {
        self.pagemap.protect(pages, written)
    }

    fn peek(&mut self, within: &[Range<u64>], written: &mut PageSet) -> io::Result<()> {
        self.pagemap.list_within(within, written)
    }

    fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    fn is_stable(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::process::Command;
    use std::time::Instant;

    use super::*;
    use crate::sys::confinement::Confinement;
    use crate::sys::memory_file;

    const BYTES: u64 = 512 << 20;

    /// Maps its standard input, and writes 4,000 scattered pages for each byte from the socket that is its output.
    const WRITER: &str = "#include <sys/mman.h>\n#include <string.h>\n#include <unistd.h>
        int main(void) {
            char *memory = mmap(0, 512 << 20, PROT_READ | PROT_WRITE, MAP_SHARED, 0, 0);
            char byte = 0;
            memset(memory, 1, 512 << 20);
            while (write(1, &byte, 1) == 1 && read(1, &byte, 1) == 1)
                for (long page = 0; page < 4000; page++) memory[page * 32 * 4096]++;
        }";

    #[test]
    #[ignore = "make bench-pause runs it"]
    #[expect(clippy::print_stdout, reason = "the test is a measurement")]
    fn measured_scan_of_scattered_pages() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("writer.c"), WRITER).unwrap();
        assert!(Command::new("cc").arg("writer.c").current_dir(&dir).status().unwrap().success());
        let program = dir.path().join("a.out");
        let memory = memory_file::create("memory").unwrap();
        memory.set_len(BYTES).unwrap();
        let preload = Preload::new(Some(&memory)).unwrap();
        let mut confinement = Confinement::of_program(&program);
        let line = preload.wrap(vec![program.into()], &mut confinement).unwrap();
        let (mut socket, theirs) = UnixStream::pair().unwrap();
        let mut command = Command::new(&line[0]);
        command.args(&line[1..]).stdin(memory.try_clone().unwrap()).stdout(OwnedFd::from(theirs));
        confinement.apply(&mut command).unwrap();
        let mut writer = command.spawn().unwrap();
        drop(command);
        socket.read_exact(&mut [0]).unwrap();
        let mut tracker =
            KernelTracker::new(preload, writer.id(), &memory, &mut PageSet::empty(BYTES)).unwrap();
        let scans = [KernelTracker::scan_paused, KernelTracker::scan];
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..21 {
            socket.write_all(&[0]).unwrap();
            socket.read_exact(&mut [0]).unwrap();
            for (scan, times) in scans.iter().zip(&mut times) {
                let mut written = PageSet::empty(BYTES);
                let began = Instant::now();
                scan(&mut tracker, &mut written).unwrap();
                times.push(began.elapsed());
                assert_eq!(written.pages(), 4_000);
            }
        }
        drop(socket);
        writer.wait().unwrap();
        for (name, mut times) in ["in a pause", "with protection"].into_iter().zip(times) {
            times.sort();
            println!(
                "scan of 4,000 scattered pages {name}: median {:.1?}, worst {:.1?}",
                times[10], times[20]
            );
        }
    }
}
