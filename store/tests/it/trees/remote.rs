//! Pushing and rebasing on top of a base whose packs are on another node.

use std::sync::atomic::{AtomicU64, Ordering};

use sustain_proto::{ChunkId, PackRef};
use sustain_store::{ForeignError, Later, Partial, ReadError, RemoteChunks};

use super::*;

/// Another node's store, and the number of chunks fetched from it.
#[derive(Debug)]
struct Peer(Store, AtomicU64);

impl RemoteChunks for Peer {
    fn fetch(&self, pack: PackRef, chunk: ChunkId) -> io::Result<Vec<u8>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        let read = |offset, count| {
            let mut bytes = vec![0; count as usize];
            self.0.read_pack(pack.id).unwrap().read_at(offset, &mut bytes).unwrap();
            bytes
        };
        let Err(ForeignError::Short { bytes }) = self.0.open_directory(pack, &read(pack.bytes - 36, 36))
        else {
            panic!("a trailer is no directory")
        };
        let run =
            self.0.open_directory(pack, &read(pack.bytes - bytes, bytes)).unwrap().run(&chunk, 1).unwrap();
        Ok(self.0.open_records(&run, &read(run.offset(), run.bytes())).unwrap().remove(0).1)
    }
}

#[derive(Debug)]
struct Liar;

impl RemoteChunks for Liar {
    fn fetch(&self, _: PackRef, _: ChunkId) -> io::Result<Vec<u8>> {
        Ok(vec![1; 100])
    }
}

#[test]
fn snapshots_and_rebases_go_on_while_the_base_is_remote() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (old, new) = (open(a.path()), open(b.path()));
    let (mut image, _) = generate(&old, 3_000, Some(8));
    let delta = change(&old, &mut image, [5, 1_000], 1);
    let manifests = old.manifests_for(delta.snapshot).unwrap();
    delta.packs.iter().for_each(|pack| copy_pack(&old, &new, pack.id));
    while let Partial::Lacking(packs) =
        new.open_partial(&manifests, &[], Later::Regions(&[region("disk")])).unwrap()
    {
        packs.iter().for_each(|pack| copy_pack(&old, &new, pack.id));
    }
    assert!(new.packs_bytes() < old.packs_bytes() / 5, "{} of {}", new.packs_bytes(), old.packs_bytes());
    new.import_remote(&manifests).unwrap();

    new.set_remote(&service("mail"), Some(Arc::new(Liar)));
    let mut push = begin_at(&new, "mail", 2);
    assert!(
        push.ingest_changes(&region("disk"), &image, &[0..1, 1..2]).is_err(),
        "a wrong node must not be used"
    );
    drop(push);
    let peer = Arc::new(Peer(old.clone(), AtomicU64::new(0)));
    new.set_remote(&service("mail"), Some(peer.clone()));
    for seed in 2..5 {
        assert!(change(&new, &mut image, [5, 300 * seed], seed).base.is_some());
        if seed > 2 {
            rebase(&new);
        }
    }
    assert!(peer.1.load(Ordering::Relaxed) < 20, "{peer:?}");

    let newest = new.resolve("mail@latest").unwrap();
    let reader = new.open_snapshot(newest).unwrap();
    image.check_at(&reader, "disk", [5, 600, 900, 1_000, 1_200]);
    let mut chunk = vec![0; CHUNK as usize];
    assert!(!reader.is_here(&region("disk"), 2_000));
    while let Err(error) = reader.read_chunk(&region("disk"), 2_000, &mut chunk) {
        let ReadError::Elsewhere { pack, chunk } = error else { panic!("{error}") };
        reader.supply(chunk, &peer.fetch(pack, chunk).unwrap());
    }
    assert!(chunk == image.chunk(2_000));

    // The old primary follows, and the rest arrives.
    old.import(&send(&new, &old, newest)).unwrap();
    reader.packs_elsewhere().iter().for_each(|pack| copy_pack(&old, &new, pack.id));
    new.set_remote(&service("mail"), None);
    assert_eq!(new.snapshots(None).unwrap().len(), 1);
    image.check_at(&reader, "disk", (0..3_000).step_by(50));
    verify_good(&new);
}
