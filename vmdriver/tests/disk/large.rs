//! Disks of the largest size, whose work must follow what the guest changes. Work is counted in bytes read and in
//! requests.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sustain_vmdriver::disk::{BlockSource, ChunkContent, Disk, DiskError, DiskOrigin, Unavailable};
use sustain_vmdriver::limits::DISK_BYTES_MAX;

use crate::client::Client;
use crate::support::{MIB, kill_server, options, wait_for};

const CHUNK: u64 = 65_536;
const GIB: u64 = 1 << 30;

/// The bytes that a process or thread has read by system calls.
fn bytes_read(process: &str) -> u64 {
    let io = fs::read_to_string(format!("/proc/{process}/io")).unwrap();
    io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

/// Freezes the disk, reads its changed chunks and folds them. Returns the ranges as pairs.
fn snapshot(disk: &mut Disk) -> Option<Vec<(u64, u64)>> {
    let layer = disk.freeze().unwrap();
    let frozen = disk.frozen(layer).unwrap();
    for range in frozen.changed().unwrap_or_default() {
        frozen.source().read_at(range.start / CHUNK * CHUNK, &mut vec![0; CHUNK as usize]).unwrap();
    }
    disk.taken(layer);
    disk.committed();
    wait_for("end of folding", || disk.status().unwrap().frozen.is_empty());
    frozen.changed().map(|ranges| ranges.iter().map(|range| (range.start, range.end)).collect())
}

/// Regression: each snapshot loaded the map of everything that the guest had ever written.
#[test]
fn a_snapshot_of_the_largest_disk_reads_only_what_changed() {
    let dir = tempfile::tempdir().unwrap();
    let image = File::create(dir.path().join("image")).unwrap();
    let create =
        || Disk::create(&dir.path().join("disk"), DiskOrigin::Image(dir.path().join("image")), &options());
    image.set_len(DISK_BYTES_MAX + 512).unwrap();
    assert!(matches!(create(), Err(DiskError::Size { .. })));
    image.set_len(DISK_BYTES_MAX).unwrap();
    image.write_all_at(&[1; 4_096], 7 * GIB + MIB).unwrap();
    let mut disk = create().unwrap();
    let mut client = Client::connect(disk.socket()).unwrap();
    // Each write has its own page in the map, which makes 1 MiB.
    (0..256).for_each(|number| assert_eq!(client.write(number * 16 * GIB, &[2; 4_096]).unwrap(), 0));
    let layer = disk.freeze().unwrap();
    assert_eq!(disk.frozen(layer).unwrap().source().data_ranges().unwrap().len(), 257);
    disk.settle();
    snapshot(&mut disk);

    let processes = ["thread-self".to_owned(), disk.process().0.unwrap().to_string()];
    let before = processes.each_ref().map(|process| bytes_read(process));
    client.write(DISK_BYTES_MAX - 10, &[3; 10]).unwrap();
    assert_eq!(snapshot(&mut disk).unwrap(), [(DISK_BYTES_MAX - 4_096, DISK_BYTES_MAX)]);
    for (process, before) in processes.iter().zip(before) {
        let bytes = bytes_read(process) - before;
        assert!(bytes < 2 * CHUNK, "{process} read {bytes} bytes");
    }
    assert_eq!(client.read(DISK_BYTES_MAX - 11, 2).unwrap().unwrap(), [0, 3]);

    // Of a trimmed range, only the blocks that held data have changed.
    (0..8).for_each(|number| assert_eq!(client.trim(number * GIB, GIB as u32).unwrap(), 0));
    assert_eq!(snapshot(&mut disk).unwrap(), [(0, 4_096), (7 * GIB + MIB, 7 * GIB + MIB + 4_096)]);
    assert_eq!(client.read(7 * GIB + MIB, 2).unwrap().unwrap(), [0, 0]);
}

/// The largest disk, with one chunk of data in each TiB.
#[derive(Default)]
struct Sparse {
    requests: AtomicU64,
}

const SPACING: u64 = (1 << 40) / CHUNK;

impl BlockSource for Sparse {
    fn bytes(&self) -> u64 {
        DISK_BYTES_MAX
    }

    fn read_chunk(&self, chunk: u64, buffer: &mut [u8]) -> Result<ChunkContent, Unavailable> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        buffer.fill(u8::from(chunk.is_multiple_of(SPACING)));
        Ok(ChunkContent::Data)
    }

    fn next_data(&self, chunk: u64) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed);
        chunk.next_multiple_of(SPACING)
    }
}

/// Regression: the prefetch asked for every chunk of a restored disk, and a whole snapshot read every chunk.
#[test]
fn the_holes_of_a_restored_disk_are_skipped() {
    let (dir, source) = (tempfile::tempdir().unwrap(), Arc::new(Sparse::default()));
    let mut disk =
        Disk::create(&dir.path().join("disk"), DiskOrigin::Blocks(source.clone()), &options()).unwrap();
    let mut client = Client::connect(disk.socket()).unwrap();
    assert_eq!(client.trim(0, GIB as u32).unwrap(), 0);
    assert_eq!(snapshot(&mut disk).unwrap(), [(0, CHUNK)]);

    let layer = disk.freeze().unwrap();
    let data = disk.frozen(layer).unwrap().source().data_ranges().unwrap();
    assert_eq!(data, [1, 2, 3].map(|tib| tib << 40..(tib << 40) + CHUNK));

    disk.prefetch();
    wait_for("the whole disk", || disk.status().unwrap().chunks_here == DISK_BYTES_MAX / CHUNK);
    assert_eq!(client.read((3 << 40) - 1, 2).unwrap().unwrap(), [0, 1]);
    let requests = source.requests.load(Ordering::Relaxed);
    assert!(requests < 40, "{requests} requests");
}

/// Regression: each snapshot searched the frozen map with `SEEK_DATA`, for which ZFS first commits its pool. Maps are
/// read at explicit offsets, so only such a search moves their file position.
#[test]
fn a_snapshot_finds_the_changes_without_seeking() {
    let dir = tempfile::tempdir().unwrap();
    let origin = DiskOrigin::Blocks(Arc::new(Sparse::default()));
    let mut disk = Disk::create(&dir.path().join("disk"), origin, &options()).unwrap();
    for is_killed in [false, false, true] {
        let written = [0, 5 * GIB - 4_096, DISK_BYTES_MAX - 8_192].map(|offset| offset..offset + 8_192);
        for range in &written {
            if is_killed {
                kill_server(&disk);
            }
            assert_eq!(Client::connect(disk.socket()).unwrap().write(range.start, &[2; 8_192]).unwrap(), 0);
        }
        let layer = disk.freeze().unwrap();
        let frozen = disk.frozen(layer).unwrap();
        assert_eq!(frozen.changed().unwrap(), written);
        let map = dir.path().join(format!("disk/layer-{layer}.map")).canonicalize().unwrap();
        let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open = descriptors.find(|entry| entry.path().read_link().is_ok_and(|path| path == map)).unwrap();
        let info = fs::read_to_string(Path::new("/proc/self/fdinfo").join(open.file_name())).unwrap();
        assert!(info.starts_with("pos:\t0\n"), "{info}");
        disk.taken(layer);
        disk.committed();
        wait_for("end of folding", || disk.status().unwrap().frozen.is_empty());
    }
}
