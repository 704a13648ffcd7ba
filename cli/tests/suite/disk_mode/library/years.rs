//! A seeded model of a household's slow troubles, on small disks that evict. The library remembers every acknowledged
//! write. After each trouble, the test takes only steps that the status names, and every byte must be right except for
//! chunks that had no good copy anywhere.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sustain_testkit::cluster::try_wait;

use super::household::{blocks, free_mib, leave_free, mount_with_room};
use super::rot::LOST_BLOCKS_MAX;
use super::space::SHORTAGE;
use super::{BLOCK, Library, spawn};
use crate::counter::SERVICE;
use crate::disk_mode::lost_file::{flip, lost};
use crate::layouts::in_namespaces;
use crate::seeds::number;

const FREE_MIB: u64 = 420;
/// The stored size of the guest's memory, and half of the reserve.
const MEMORY_MIB: u64 = 96;
const TROUBLES_PER_SEED: usize = 3;
const PATIENCE: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// A bit flips in a pack that other nodes have too.
    RotWithCopies,
    /// A bit flips in a pack that was written while all other PCs were away.
    RotWithoutCopy,
    /// A bit flips in a pack whose only other copy is away for a while.
    RotWhileAway,
    /// All access to a node's disk fails until the node is restarted.
    FailedDisk,
    FullDisks,
    /// A standby fills up while it fetches what it has missed.
    FullStandby,
    /// An asynchronous guest writes more than fits beside its next snapshot.
    Burst,
}

/// What the operator does during a trouble or after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Chore {
    Rebase,
    ChangeKey,
    Drain,
    ReplaceNode,
}

struct Household {
    library: Library,
    random: StdRng,
    has_witness: bool,
    /// Whether `verify` finds a damaged pack before the guest reads it.
    verifies: bool,
    has_large_bursts: bool,
    last_chore: Option<Chore>,
    /// The MiB from this one on have not been written.
    end_mib: u64,
}

impl Household {
    fn primary(&self) -> usize {
        self.library.counter.primary()
    }

    fn standby(&mut self) -> usize {
        let primary = self.primary();
        let standbys: Vec<usize> = self.library.pcs().into_iter().filter(|node| *node != primary).collect();
        *standbys.choose(&mut self.random).unwrap()
    }

    /// Writes and evicts new data, and returns one of the primary's packs with it.
    fn write(&mut self) -> Option<std::path::PathBuf> {
        let first = self.end_mib.saturating_sub(self.random.random_range(0..4));
        self.end_mib += self.random.random_range(10..16);
        self.library.write_and_evict(first..self.end_mib).into_iter().next()
    }

    /// The number of the newest snapshot in the primary's store.
    fn newest_snapshot(&self) -> u64 {
        let log = self.library.run(&["log", SERVICE]);
        log.as_array().unwrap().iter().map(|snapshot| snapshot["seq"].as_u64().unwrap()).max().unwrap()
    }

    /// The size of that snapshot's regions.
    fn newest_bytes(&self) -> u64 {
        let log = self.library.run(&["log", SERVICE]);
        let newest = log.as_array().unwrap().iter().max_by_key(|snapshot| snapshot["seq"].as_u64());
        newest.unwrap()["bytes"].as_u64().unwrap()
    }

    /// Waits until snapshots are about as small as one without memory. Until a resumed guest has synced, its replies
    /// wait for a commit and flushes do not, so this test's client would have no promise.
    fn wait_for_cuts(&self, cut_bytes: u64) {
        let has_no_memory = || (self.newest_bytes() <= cut_bytes + (16 << 20)).then_some(());
        self.library.counter.until("a snapshot without memory", has_no_memory);
    }

    fn delete_all(&mut self) {
        self.library.delete_mib(0..self.end_mib);
        self.library.collect();
        self.end_mib = 0;
    }

    /// Deletes all data on full disks, and waits until the nodes have recovered.
    fn recover_from_full_disks(&mut self) {
        self.delete_all();
        // The first collection keeps the newest durable snapshot, which a full standby may not have replaced yet.
        if !self.library.are_pcs_safe_within(PATIENCE) {
            println!("collecting again");
            self.library.collect();
        }
        // A standby drops nothing until it has the guest's memory under the new key, so it may need space from others.
        if self.last_chore == Some(Chore::ChangeKey) && !self.library.are_pcs_safe_within(PATIENCE) {
            println!("freeing space for a key change");
            for disk in self.library.pcs().into_iter().map(|node| &self.library.disks[node]) {
                leave_free(disk, free_mib(disk) + MEMORY_MIB);
            }
        }
        self.library.wait_until_pcs_are_safe();
    }

    /// Causes a trouble, and returns whether data may be lost.
    fn suffer(&mut self, trouble: Trouble, chore: Chore) -> bool {
        let primary = self.primary();
        let standby = self.standby();
        match trouble {
            Trouble::RotWithCopies | Trouble::RotWhileAway => {
                let pack = self.write();
                self.library.wait_for_copies(pack.as_slice(), &self.library.pcs());
                if trouble == Trouble::RotWhileAway {
                    self.library.counter.kill(standby);
                }
                self.rot(pack, chore, standby);
            }
            Trouble::RotWithoutCopy => {
                self.library.counter.kill(standby);
                let pack = self.write();
                self.rot(pack, chore, standby);
            }
            Trouble::FailedDisk => {
                let victim = if self.random.random() { primary } else { standby };
                self.write();
                self.library.disks[victim].fail();
                let others: Vec<usize> =
                    self.library.pcs().into_iter().filter(|node| *node != victim).collect();
                self.library.counter.until("a primary", || self.library.counter.find_primary(others.clone()));
                self.library.counter.kill(victim);
                self.library.disks[victim].repair();
                self.library.restart(victim);
            }
            Trouble::FullDisks => {
                self.library.pcs().into_iter().for_each(|node| leave_free(&self.library.disks[node], 72));
                let boot = self.library.counter.read("/peek").1;
                self.end_mib = self.library.fill_up(self.end_mib, primary);
                self.library.compare(blocks(0..self.end_mib), &(0..0));
                self.recover_from_full_disks();
                assert_eq!((self.primary(), self.library.counter.read("/peek").1), (primary, boot));
            }
            Trouble::FullStandby => {
                self.library.counter.kill(standby);
                leave_free(&self.library.disks[standby], 64);
                self.end_mib += 48;
                self.library.write_mib(0..self.end_mib);
                self.library.restart(standby);
                // The standby may have made room by dropping old snapshots.
                while !self.library.is_reported_soon(primary, "cannot take over") {
                    self.library.write_mib(self.end_mib..self.end_mib + 16);
                    self.end_mib += 16;
                }
                self.recover_from_full_disks();
            }
            Trouble::Burst => self.burst(primary),
        }
        if self.library.counter.nodes[standby].is_none() {
            self.library.restart(standby);
        }
        self.library.pcs().into_iter().for_each(|node| leave_free(&self.library.disks[node], FREE_MIB));
        trouble == Trouble::RotWithoutCopy && self.has_witness
    }

    fn burst(&mut self, primary: usize) {
        // A large burst takes much longer. A small one may still fit into the reserves.
        let (burst_mib, room_mib) = if self.has_large_bursts { (280, FREE_MIB) } else { (110, 200) };
        self.library.run(&["service", "set", SERVICE, "--durability=async", "--interval=10m"]);
        // A handover would not pause this test's writes, as it does those of a guest.
        self.library.pcs().into_iter().for_each(|node| leave_free(&self.library.disks[node], room_mib + 20));
        leave_free(&self.library.disks[primary], room_mib);
        self.end_mib = self.end_mib.max(burst_mib);
        if self.last_chore != Some(Chore::ChangeKey) {
            self.library.write_mib(0..self.end_mib);
        } else if let Some(end_mib) = self.library.write_until_shortage(0..self.end_mib, primary) {
            // Until a key change is complete, the data are stored under both keys, so the burst may not fit.
            println!("the burst does not fit beside a key change");
            self.library.compare(blocks(0..end_mib), &(0..0));
            self.recover_from_full_disks();
        }
        // A pin needs a snapshot with all of the burst.
        self.library.run(&["pin", &format!("{SERVICE}@latest"), "--name", "burst"]);
        self.library.run(&["unpin", "burst"]);
        self.library.run(&["service", "set", SERVICE, "--durability=disk", "--interval=5s"]);
        self.library.wait_until_pcs_are_safe();
        self.library.compare(blocks(0..self.end_mib), &(0..0));
        if self.end_mib > 0 {
            self.delete_all();
        }
    }

    /// Damages a pack of the primary, which notices that and goes on writing.
    fn rot(&mut self, pack: Option<std::path::PathBuf>, chore: Chore, standby: usize) {
        let newest = self.newest_snapshot();
        // A rebase may just have replaced it.
        let _ = pack.map(|pack| flip(&pack));
        if self.verifies {
            // The command fails if it finds damage.
            let _ = self.library.try_run(&["verify"]);
        }
        if chore == Chore::ChangeKey {
            self.library.run(&["key", "change", SERVICE]);
        }
        if self.verifies && chore == Chore::ChangeKey {
            // The rebase for the new key waits for the standby. It must keep the snapshots with the evicted data.
            if self.library.counter.nodes[standby].is_none() {
                self.library.restart(standby);
            }
            let changed = || Some(self.newest_snapshot()).filter(|seq| *seq != newest);
            let found = try_wait(PATIENCE / 2, "another snapshot", changed).unwrap_or(newest);
            assert!(found >= newest, "a rebase has dropped the snapshots after {found}, up to {newest}");
        }
        self.library.compare_readable(blocks(0..self.end_mib));
        self.write();
    }

    /// Replaces the data that the status names, accepts the loss, and waits until all is safe and readable.
    fn settle(&mut self, may_lose: bool) {
        if may_lose {
            let unreadable = self.library.compare_readable(blocks(0..self.end_mib));
            assert!(unreadable.len() <= LOST_BLOCKS_MAX, "{unreadable:?}");
            if let Some(first) = unreadable.first() {
                let report =
                    self.library.counter.until("the loss", || lost(&self.library.counter, self.primary()));
                assert_eq!(report["ranges"][0]["start"], first * BLOCK);
                assert_eq!(report["bytes"], unreadable.len() as u64 * BLOCK);
            }
            let mut client = self.library.connect();
            for block in unreadable {
                self.library.write(&mut client, block..block + 1).unwrap();
            }
            let report = lost(&self.library.counter, self.primary()).unwrap_or_default();
            for pin in report["pins"].as_array().into_iter().flatten() {
                // The node removes the pin by itself when a snapshot has the new data.
                let _ = self.library.try_run(&["unpin", pin.as_str().unwrap()]);
            }
        }
        self.library.wait_until_pcs_are_safe();
        let is_whole = || self.library.compare_readable(blocks(0..self.end_mib)).is_empty().then_some(());
        self.library.counter.until("the repair", is_whole);
        let has_room = || (!self.library.report(self.primary()).contains(SHORTAGE)).then_some(());
        self.library.counter.until("room", has_room);
    }

    fn tend(&mut self, chore: Chore) {
        self.last_chore = Some(chore);
        match chore {
            Chore::Rebase => self.library.collect(),
            Chore::ChangeKey => {
                self.library.run(&["key", "change", SERVICE]);
            }
            // A new node gets its disk by its number, which would follow that of a witness.
            Chore::ReplaceNode if !self.has_witness => {
                let primary = self.primary();
                let old = self.standby();
                self.library.counter.kill(old);
                // The other standby may be behind for a moment, for example after a key change.
                let remove = || match self.library.try_run(&["remove", &format!("node-{}", old + 1), "--yes"])
                {
                    Err(refusal) if refusal.contains("a majority of its voters") => {
                        println!("{refusal}\n{}", self.library.report(primary));
                        None
                    }
                    outcome => Some(outcome),
                };
                try_wait(PATIENCE, "a voter that follows", remove).unwrap().unwrap();
                let node = self.library.counter.join_node(primary, &[]);
                self.library.disks.push(mount_with_room(&self.library.counter, node.into(), FREE_MIB));
                spawn(&mut self.library.counter, &self.library.disks[usize::from(node)], node);
                self.library.counter.wait_for_voters(3);
            }
            Chore::Drain | Chore::ReplaceNode => {
                let name = format!("node-{}", self.primary() + 1);
                // A standby measures its space only now and then.
                let drain = || match self.library.try_run(&["drain", &name]) {
                    Err(refusal) if refusal.contains("has no standby to go to") => None,
                    outcome => Some(outcome),
                };
                let outcome = self.library.counter.until("a standby with room", drain);
                outcome.unwrap_or_else(|error| panic!("{error}\n{}", self.library.counter.logs()));
                self.library.counter.read("/peek");
                self.library.run(&["undrain", &name]);
            }
        }
    }
}

fn live(seed: u64) {
    use Trouble::{Burst, FailedDisk, FullDisks, FullStandby, RotWhileAway, RotWithCopies, RotWithoutCopy};
    const TROUBLES: [Trouble; 7] =
        [RotWithCopies, RotWithoutCopy, RotWhileAway, FailedDisk, FullDisks, FullStandby, Burst];
    const CHORES: [Chore; 4] = [Chore::Rebase, Chore::ChangeKey, Chore::Drain, Chore::ReplaceNode];
    let has_witness = seed.is_multiple_of(2);
    let library = Library::on_pcs(&[FREE_MIB; 3][usize::from(has_witness)..], "disk");
    let random = StdRng::seed_from_u64(seed);
    let verifies = seed % 4 >= 2;
    let has_large_bursts = seed % 8 == 3 || seed % 8 == 6;
    let mut household =
        Household { library, random, has_witness, verifies, has_large_bursts, last_chore: None, end_mib: 0 };
    let cut_bytes = household.newest_bytes();
    for _ in 0..TROUBLES_PER_SEED {
        let trouble = *TROUBLES.choose(&mut household.random).unwrap();
        let chore = *CHORES.choose(&mut household.random).unwrap();
        let began = Instant::now();
        println!("seed {seed}: {trouble:?} and {chore:?}");
        let may_lose = household.suffer(trouble, chore);
        household.settle(may_lose);
        household.tend(chore);
        household.settle(false);
        println!("seed {seed}: {trouble:?} and {chore:?} took {:.0?}", began.elapsed());
    }
    household.wait_for_cuts(cut_bytes);
    // The contents of trimmed blocks are undefined after a failover, so the comparison ends with a written MiB.
    household.library.write_mib(household.end_mib..household.end_mib + 1);
    household.library.fail_over();
    household.library.compare(blocks(0..household.end_mib + 1), &(0..0));
}

#[test]
fn guest_keeps_every_byte_that_has_a_good_copy_with_seed_0() {
    in_namespaces(|| live(0));
}

#[test]
fn guest_keeps_every_byte_that_has_a_good_copy_with_seed_2() {
    in_namespaces(|| live(2));
}

#[test]
fn guest_keeps_every_byte_that_has_a_good_copy_with_seed_3() {
    in_namespaces(|| live(3));
}

#[test]
#[ignore = "runs many seeds; make test-library runs it"]
fn guest_keeps_every_byte_that_has_a_good_copy_through_many_seeds() {
    in_namespaces(|| {
        let first = number("SUSTAIN_YEARS_SEED", 0);
        let seeds = first..first + number("SUSTAIN_YEARS_SEEDS", 4);
        let has_failed = |seed: &u64| {
            let has_failed = catch_unwind(AssertUnwindSafe(|| live(*seed))).is_err();
            println!("seed {seed} has {}", if has_failed { "failed" } else { "passed" });
            has_failed
        };
        assert_eq!(seeds.filter(has_failed).collect::<Vec<_>>(), [0; 0], "these seeds have failed");
    });
}
