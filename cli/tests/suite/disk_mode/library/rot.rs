//! Damage in the packs of an evicted disk, while the standby is away.

use std::ops::Range;
use std::path::PathBuf;

use super::household::blocks;
use super::{BLOCK, Library, MIB, POSTPONED, REQUEST_BLOCKS, space};
use crate::counter::SERVICE;
use crate::disk_mode::lost_file::{flip, lost, packs_by_size};
use crate::layouts::in_namespaces;

/// The most that one damaged block of a pack can hold.
pub(super) const LOST_BLOCKS_MAX: usize = (MIB / BLOCK) as usize;

impl Library {
    /// The packs of a node that have mostly the guest's data.
    pub(super) fn large_packs(&self, node: usize) -> Vec<PathBuf> {
        let packs = packs_by_size(&self.disks[node].outside_path().join("store"));
        packs.into_iter().filter(|(bytes, _)| *bytes > MIB / 2).map(|(_, path)| path).collect()
    }

    /// Writes these MiB, and waits until the primary has evicted all but a few. Returns its new packs.
    pub(super) fn write_and_evict(&mut self, mib: Range<u64>) -> Vec<PathBuf> {
        let primary = self.counter.primary();
        let earlier = self.large_packs(primary);
        self.write_mib(mib);
        let is_evicted = || {
            // Without a client, a service leaves a few writes to its log, and takes no snapshot for minutes.
            self.counter.read("/peek");
            (space(&self.run_directory(primary).join(SERVICE).join("disk")) < 10 * MIB).then_some(())
        };
        self.counter.until("an eviction", is_evicted);
        self.large_packs(primary).into_iter().filter(|pack| !earlier.contains(pack)).collect()
    }

    /// Waits until these nodes have the packs, or a rebase has replaced them.
    pub(super) fn wait_for_copies(&self, packs: &[PathBuf], nodes: &[usize]) {
        let has_all = |node: &usize| {
            let copies = self.large_packs(*node);
            let is_copied = |pack: &PathBuf| copies.iter().any(|copy| copy.file_name() == pack.file_name());
            packs.iter().all(|pack| is_copied(pack) || !pack.exists())
        };
        self.counter.until("the copies", || nodes.iter().all(has_all).then_some(()));
    }

    /// Compares all readable blocks with their flushed versions, and returns the others.
    pub(super) fn compare_readable(&self, blocks: Range<u64>) -> Vec<u64> {
        let mut unreadable = Vec::new();
        for first in blocks.clone().step_by(REQUEST_BLOCKS as usize) {
            let part = first..blocks.end.min(first + REQUEST_BLOCKS);
            if !self.check(part.clone()) {
                unreadable.extend(part.filter(|block| !self.check(*block..block + 1)));
            }
        }
        unreadable
    }

    /// Compares blocks, unless one of them is lost. Any other failure is retried, as QEMU does.
    fn check(&self, blocks: Range<u64>) -> bool {
        let read = self.counter.until("a read", || {
            let read =
                self.connect().read(blocks.start * BLOCK, ((blocks.end - blocks.start) * BLOCK) as usize);
            read.ok().filter(|read| *read != Err(POSTPONED))
        });
        read.map(|found| self.expect(blocks.start, &found, &(0..0))).is_ok()
    }
}

/// Regression test: no snapshot was stored again, the standby never caught up, and the service stalled.
fn loses_only_a_chunk(durability: &str) {
    let mut library = Library::on_pcs(&[420; 2], durability);
    library.counter.kill(1);
    for pack in library.write_and_evict(0..24) {
        flip(&pack).unwrap();
    }
    let damaged = library.large_packs(0).len();
    library.restart(1);
    let unreadable = library.compare_readable(blocks(0..24));
    assert!((1..=damaged * LOST_BLOCKS_MAX).contains(&unreadable.len()), "{unreadable:?}");
    library.write_mib(24..64);
    let report = library.counter.until("the loss", || lost(&library.counter, 0));
    library.counter.until("a ready standby", || (library.counter.verdict(0)["survives"] == 1).then_some(()));
    library.run(&["move", SERVICE, "node-2"]);
    assert_eq!(library.compare_readable(blocks(0..64)), unreadable, "{report}");

    // The status advises to replace the data.
    let mut client = library.connect();
    unreadable.iter().for_each(|block| library.write(&mut client, *block..block + 1).unwrap());
    let is_over = |node| lost(&library.counter, node).is_none() && library.counter.pins(node).is_empty();
    library.counter.until("the end of the loss", || (0..2).all(is_over).then_some(()));
    library.compare(blocks(0..64), &(0..0));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_in_disk_mode_loses_only_the_chunks_without_a_good_copy() {
    in_namespaces(|| loses_only_a_chunk("disk"));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_in_synchronous_mode_loses_only_the_chunks_without_a_good_copy() {
    in_namespaces(|| loses_only_a_chunk("sync"));
}

#[test]
#[ignore = "make test-library runs it"]
fn guest_gets_its_lost_chunk_back_from_the_standby_that_returns() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[420; 2], "disk");
        let packs = library.write_and_evict(0..24);
        library.wait_for_copies(&packs, &[1]);
        library.counter.kill(1);
        packs.iter().for_each(|pack| drop(flip(pack).unwrap()));
        assert_ne!(library.compare_readable(blocks(0..24)), [0; 0]);
        library.write_mib(24..48);
        library.counter.until("the loss", || lost(&library.counter, 0));
        library.restart(1);
        library.counter.until("the repair", || lost(&library.counter, 0).is_none().then_some(()));
        library.compare(blocks(0..48), &(0..0));
        library.run(&["move", SERVICE, "node-2"]);
        library.compare(blocks(0..48), &(0..0));
    });
}

/// Regression test: the rebase waited for ever until the standby had the pack, and so did `gc` and the key change.
#[test]
#[ignore = "make test-library runs it"]
fn guest_completes_a_key_change_whose_new_pack_rots_before_the_commit() {
    in_namespaces(|| {
        let mut library = Library::on_pcs(&[420; 2], "disk");
        library.write_and_evict(0..24);
        library.collect();
        // The rebase promotes this delta, which is durable.
        library.write_mib(24..28);
        library.run(&["pin", &format!("{SERVICE}@latest"), "--name", "delta"]);
        library.run(&["unpin", "delta"]);
        library.counter.until("a durable delta", || {
            let log = library.run(&["log", SERVICE]);
            log.as_array()?.iter().all(|snapshot| snapshot["durable"] == true).then_some(())
        });
        library.counter.kill(1);
        let earlier = library.large_packs(0);
        library.run(&["key", "change", SERVICE]);
        let staged = || {
            // A rebase begins after a snapshot, which an idle service does not take.
            library.counter.read("/peek");
            library.large_packs(0).into_iter().find(|pack| !earlier.contains(pack))
        };
        flip(&library.counter.until("a staged pack", staged)).unwrap();
        library.restart(1);
        library.wait_until_pcs_are_safe();
        library.collect();
        library.forget_old_key();
        library.fail_over();
        library.compare(blocks(0..28), &(0..0));
    });
}
