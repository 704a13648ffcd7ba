//! Format 2: trees with many leaves, generations that stay, compaction, and bases whose packs are on other nodes.

mod age;
mod costs;
mod large;
mod model;
mod remote;
mod salvage;
mod sharing;
mod staying;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{NodeId, SnapshotId};
use sustain_store::disk::{Disk, RealDisk};
use sustain_store::{
    ChunkRead, Generated, KeySource, NoProgress, Push, PushLineage, PushReport, PushRequest, RebaseOptions,
    RebaseReport, RegionSource, SnapshotReader, Store, StoreOptions,
};

use crate::common::*;
use crate::replication::copy_pack;

const CHUNK: u64 = sustain_proto::limits::CHUNK_BYTES as u64;
const PAGE: u64 = 4_096;

/// A byte array that is too large to hold, as pages written over zeros or over generated chunks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Image {
    bytes: u64,
    /// The chunks at its start that are generated.
    generated: u64,
    pages: BTreeMap<u64, Arc<[u8]>>,
}

impl Image {
    fn zeros(chunks: u64) -> Self {
        Self { bytes: chunks * CHUNK, ..Self::default() }
    }

    fn generated(chunks: u64) -> Self {
        Self { generated: chunks, ..Self::zeros(chunks) }
    }

    /// Overwrites a page with `bytes` of noise followed by zeros, and returns its range.
    fn write(&mut self, page: u64, seed: u64, bytes: usize) -> Range<u64> {
        let mut data = noise(seed, bytes);
        data.resize(PAGE as usize, 0);
        data[(self.bytes - page * PAGE).min(PAGE) as usize..].fill(0);
        self.pages.insert(page, data.into());
        page * PAGE..(page + 1) * PAGE
    }

    fn resize(&mut self, bytes: u64) {
        self.pages.retain(|page, _| page * PAGE < bytes);
        if let Some(last) = self.pages.get_mut(&(bytes / PAGE)) {
            let mut data = last.to_vec();
            data[(bytes % PAGE) as usize..].fill(0);
            *last = data.into();
        }
        self.bytes = bytes;
    }

    fn chunk(&self, position: u64) -> Vec<u8> {
        let mut chunk = vec![0; sustain_proto::chunk_bytes_at(self.bytes, position)];
        self.read_at(position * CHUNK, &mut chunk).unwrap();
        chunk
    }

    /// The positions that have been written.
    fn written(&self) -> Vec<u64> {
        let mut positions: Vec<u64> = self.pages.keys().map(|page| page * PAGE / CHUNK).collect();
        positions.dedup();
        positions
    }

    /// Asserts that a snapshot's region has these contents at these positions.
    fn check_at(&self, reader: &SnapshotReader, name: &str, positions: impl IntoIterator<Item = u64>) {
        for position in positions {
            let expected = self.chunk(position);
            let mut found = vec![0; expected.len()];
            let read = reader.read_chunk(&region(name), position, &mut found).unwrap();
            assert!(found == expected, "chunk {position} of {name} in {reader:?} is wrong ({read:?})");
            assert_eq!(read == ChunkRead::Zero, sustain_proto::is_zero(&expected));
        }
    }
}

impl RegionSource for Image {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        assert_eq!(offset % CHUNK, 0);
        if offset / CHUNK < self.generated {
            Generated { bytes: self.generated * CHUNK }.read_at(offset, buf)?;
        } else {
            buf.fill(0);
        }
        for (page, data) in self.pages.range(offset / PAGE..(offset + buf.len() as u64).div_ceil(PAGE)) {
            let to = &mut buf[(page * PAGE - offset) as usize..];
            let count = to.len().min(data.len());
            to[..count].copy_from_slice(&data[..count]);
        }
        Ok(())
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        let pages = self.pages.keys().map(|page| page * PAGE..(page + 1) * PAGE);
        Ok(pages.chain(std::iter::once(0..self.generated * CHUNK)).collect())
    }
}

fn open(dir: &Path) -> Store {
    open_on(dir, Arc::new(RealDisk))
}

fn open_on(dir: &Path, disk: Arc<dyn Disk>) -> Store {
    let key = KeySource::Given([3; 32]);
    Store::open(dir, StoreOptions { key, create: true, disk, ..StoreOptions::default() }).unwrap()
}

fn begin_at(store: &Store, name: &str, time_ms: u64) -> Push {
    let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([7; 32]), nonce: 9 };
    store.begin_push(PushRequest { service: service(name), lineage, time_ms }).unwrap()
}

/// Pushes a first snapshot of `mail` whose region `disk` is generated.
fn generate(store: &Store, chunks: u64, pack_chunks: Option<usize>) -> (Image, SnapshotId) {
    let mut push = begin_at(store, "mail", 0);
    push.ingest_generated(&region("disk"), Generated { bytes: chunks * CHUNK }, pack_chunks).unwrap();
    (Image::generated(chunks), push.commit().unwrap().snapshot)
}

/// Writes the first page of each of these chunks of `mail`'s region `disk`, and pushes the change.
fn change(
    store: &Store,
    image: &mut Image,
    positions: impl IntoIterator<Item = u64>,
    seed: u64,
) -> PushReport {
    let write = |position| image.write(position * CHUNK / PAGE, seed << 32 | position, 100);
    let changed: Vec<_> = positions.into_iter().map(write).collect();
    let mut push = begin_at(store, "mail", seed);
    push.ingest_changes(&region("disk"), image, &changed).unwrap();
    push.commit().unwrap()
}

fn rebase_with(store: &Store, options: RebaseOptions) -> RebaseReport {
    let prepared = store.prepare_rebase_with(&service("mail"), options, &NoProgress).unwrap();
    prepared.commit(std::time::Duration::from_secs(60)).unwrap()
}

fn rebase(store: &Store) -> RebaseReport {
    rebase_with(store, RebaseOptions::default())
}

/// Copies the packs that another store lacks for a snapshot, and returns the manifests to import there.
fn send(from: &Store, to: &Store, id: SnapshotId) -> Vec<Vec<u8>> {
    let manifests = from.manifests_for(id).unwrap();
    // The first round brings the pages, and the second the packs that they list.
    for _ in 0..2 {
        to.packs_lacking(&manifests).unwrap().into_iter().for_each(|pack| copy_pack(from, to, pack));
    }
    assert_eq!(to.packs_lacking(&manifests).unwrap(), [], "the store evicts packs that it does not expect");
    manifests
}
