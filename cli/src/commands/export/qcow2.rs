//! Writes a qcow2 image in one pass, in version 3 of the format in QEMU's `docs/interop/qcow2.rst`.
//!
//! ```text
//! header · (data clusters · their L2 table)… · L1 table · refcount blocks · refcount table
//! ```
//! A cluster has the size of a chunk, and each is used exactly once. Numbers are big-endian.

use std::fs::File;
use std::io;

use sustain_base::BulkWriter;
use sustain_proto::limits::CHUNK_BYTES;

const CLUSTER_BYTES: u64 = CHUNK_BYTES as u64;

/// The entries in a cluster of an L1, L2 or refcount table, and in a refcount block.
const TABLE_ENTRIES: u64 = CLUSTER_BYTES / 8;
const REFCOUNT_ENTRIES: u64 = CLUSTER_BYTES / 2;

/// The flag of an L1 or L2 entry whose cluster has the refcount 1.
const UNSHARED: u64 = 1 << 63;

/// QEMU opens no image with a longer L1 table.
const L1_ENTRIES_MAX: u64 = 4 << 20;

pub(super) struct Qcow2 {
    file: BulkWriter<File>,
    disk_bytes: u64,
    /// The size of the file so far, in whole clusters.
    end: u64,
    /// Its last entry is that of the last table that was written.
    l1: Vec<u64>,
    /// The next table, up to the last cluster that was written.
    l2: Vec<u64>,
}

fn encode(table: &[u64]) -> Vec<u8> {
    table.iter().flat_map(|entry| entry.to_be_bytes()).collect()
}

/// The clusters of refcount blocks and of their table that cover this many other clusters, and themselves.
fn refcount_clusters(others: u64) -> (u64, u64) {
    let mut counts = (0, 0);
    loop {
        let blocks = (others + counts.0 + counts.1).div_ceil(REFCOUNT_ENTRIES);
        let needed = (blocks, blocks.div_ceil(TABLE_ENTRIES));
        if needed == counts {
            return counts;
        }
        counts = needed;
    }
}

impl Qcow2 {
    /// Begins the image of a disk of this size in an empty file.
    pub(super) fn new(file: File, disk_bytes: u64) -> io::Result<Self> {
        if disk_bytes > L1_ENTRIES_MAX * TABLE_ENTRIES * CLUSTER_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(Self {
            file: BulkWriter::new(file),
            disk_bytes,
            end: CLUSTER_BYTES,
            l1: Vec::new(),
            l2: Vec::new(),
        })
    }

    /// Adds whole clusters to the file, and returns their offset. What the bytes leave of the last one stays zero.
    fn append(&mut self, bytes: &[u8]) -> io::Result<u64> {
        let offset = self.end;
        self.file.write_at(offset, bytes)?;
        self.end += (bytes.len() as u64).next_multiple_of(CLUSTER_BYTES);
        Ok(offset)
    }

    fn append_table(&mut self, mut table: Vec<u64>) -> io::Result<u64> {
        table.resize(table.len().next_multiple_of(TABLE_ENTRIES as usize), 0);
        self.append(&encode(&table))
    }

    /// Ends the present L2 table, and extends the L1 table to this many entries.
    fn advance(&mut self, l1_entries: u64) -> io::Result<()> {
        let table = std::mem::take(&mut self.l2);
        if !table.is_empty() {
            let offset = self.append_table(table)?;
            self.l1.push(offset | UNSHARED);
        }
        self.l1.resize(l1_entries as usize, 0);
        Ok(())
    }

    /// Adds the chunk at an offset of the disk, which must follow all earlier ones.
    pub(super) fn write(&mut self, offset: u64, chunk: &[u8]) -> io::Result<()> {
        let cluster = offset / CLUSTER_BYTES;
        let next = self.l1.len() as u64 * TABLE_ENTRIES + self.l2.len() as u64;
        let is_chunk = offset.is_multiple_of(CLUSTER_BYTES) && (1..=CHUNK_BYTES).contains(&chunk.len());
        if !is_chunk || cluster < next || offset >= self.disk_bytes {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the data has not arrived in order"));
        }
        if cluster / TABLE_ENTRIES > self.l1.len() as u64 {
            self.advance(cluster / TABLE_ENTRIES)?;
        }
        let place = self.append(chunk)?;
        self.l2.resize((cluster % TABLE_ENTRIES) as usize, 0);
        self.l2.push(place | UNSHARED);
        Ok(())
    }

    /// Writes the remaining tables and the header. The file is not synced.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        let l1_entries = self.disk_bytes.div_ceil(TABLE_ENTRIES * CLUSTER_BYTES);
        self.advance(l1_entries)?;
        let l1 = std::mem::take(&mut self.l1);
        let l1_offset = self.append_table(l1)?;

        let (blocks, table_clusters) = refcount_clusters(self.end / CLUSTER_BYTES);
        let clusters = self.end / CLUSTER_BYTES + blocks + table_clusters;
        let mut table = Vec::new();
        for first in (0..clusters).step_by(REFCOUNT_ENTRIES as usize) {
            let count = (clusters - first).min(REFCOUNT_ENTRIES);
            table.push(self.append(&1_u16.to_be_bytes().repeat(count as usize))?);
        }
        let table_offset = self.append_table(table)?;

        let mut header = [0; 104];
        let mut set = |at: usize, field: &[u8]| header[at..][..field.len()].copy_from_slice(field);
        set(0, b"QFI\xfb");
        set(4, &3_u32.to_be_bytes());
        set(20, &CLUSTER_BYTES.ilog2().to_be_bytes());
        // QEMU would drop a partial sector.
        set(24, &self.disk_bytes.next_multiple_of(512).to_be_bytes());
        set(36, &(l1_entries as u32).to_be_bytes());
        set(40, &l1_offset.to_be_bytes());
        set(48, &table_offset.to_be_bytes());
        set(56, &(table_clusters as u32).to_be_bytes());
        set(96, &u16::BITS.ilog2().to_be_bytes());
        set(100, &104_u32.to_be_bytes());
        self.file.write_at(0, &header)?;
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::process::Command;

    use super::*;

    /// Writes chunks into both kinds of image, and lets `qemu-img` compare them. Each chunk has only its first bytes.
    fn check(disk_bytes: u64, clusters: impl IntoIterator<Item = u64>) {
        let directory = tempfile::tempdir().unwrap();
        let create = |name| File::create(directory.path().join(name)).unwrap();
        let raw = create("raw");
        raw.set_len(disk_bytes).unwrap();
        let mut image = Qcow2::new(create("image"), disk_bytes).unwrap();
        for cluster in clusters {
            raw.write_all_at(&(!cluster).to_le_bytes(), cluster * CLUSTER_BYTES).unwrap();
            image.write(cluster * CLUSTER_BYTES, &(!cluster).to_le_bytes()).unwrap();
        }
        image.finish().unwrap();
        for line in ["check -f qcow2 image", "compare -f qcow2 -F raw image raw"] {
            let output =
                Command::new("qemu-img").args(line.split(' ')).current_dir(&directory).output().unwrap();
            assert!(
                output.status.success() && !output.stdout.starts_with(b"Warning"),
                "{disk_bytes}: {output:?}"
            );
        }
    }

    #[test]
    fn qemu_reads_images_of_any_shape() {
        check(0, []);
        check(1 << 30, []);
        check(CLUSTER_BYTES + 9, [1]);
        check(1 << 30, [0, 8_191, 8_192, 16_383]);
        check(5 << 40, [8_191, 70_000, (5 << 24) - 1]);
    }

    /// The first refcount block covers the data, but not all of the tables.
    #[test]
    #[ignore = "make test-long runs it"]
    fn long_qemu_reads_an_image_with_several_refcount_blocks() {
        check(4 << 30, 0..REFCOUNT_ENTRIES - 7);
    }

    #[test]
    fn data_out_of_order_is_refused() {
        let mut image = Qcow2::new(tempfile::tempfile().unwrap(), 1 << 20).unwrap();
        image.write(CLUSTER_BYTES, &[1]).unwrap();
        for offset in [0, CLUSTER_BYTES, 2 * CLUSTER_BYTES + 1, 1 << 20] {
            image.write(offset, &[1]).unwrap_err();
        }
    }
}
