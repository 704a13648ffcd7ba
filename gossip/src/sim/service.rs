//! Logic: the simulated service, whose primary takes snapshots and rebases periodically.

use std::sync::Arc;

use rand::Rng;
use rand::rngs::StdRng;
use sustain_proto::{Cut, PackId, SnapshotId, Term, TermOrigin};

use crate::placement::code::Code;
use crate::replication::logic::{Entry, Pack};

/// The extent size of the erasure code.
const EXTENT_BYTES: u32 = 256 << 10;

/// The service's workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Habits {
    /// The interval between snapshots.
    pub snapshot_ms: u64,
    /// The maximum number of deltas per base.
    pub deltas_max: usize,
    /// The number of retained deltas.
    pub retained: usize,
    /// The maximum size of a delta's pack. A base has four packs of up to twice this size.
    pub pack_bytes_max: u64,
}

/// The parameters of a new snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) struct SnapshotParams {
    pub(super) code: Code,
    pub(super) term: Term,
    pub(super) origin: Option<TermOrigin>,
}

/// The snapshots in the primary's store.
#[derive(Debug, Clone)]
pub(super) struct Service {
    pub(super) habits: Habits,
    entries: Vec<Entry>,
    /// The sequence number of the newest snapshot.
    seq: u64,
    deltas: usize,
    /// All packs created, and their sizes.
    pub(super) made: Vec<(PackId, u64)>,
}

impl Service {
    pub(super) fn new(habits: Habits) -> Self {
        Self { habits, entries: Vec::new(), seq: 0, deltas: 0, made: Vec::new() }
    }

    fn pack(&mut self, random: &mut StdRng, params: SnapshotParams, bytes_max: u64) -> Pack {
        // Sizes are log-uniform, so small packs are as common as large ones.
        let exponent = random.random_range(12.0..(bytes_max as f64).log2());
        let bytes = exponent.exp2() as u64;
        let code = params.code;
        let needed = u8::try_from(code.needed).unwrap_or(u8::MAX);
        let total = u8::try_from(code.total).unwrap_or(u8::MAX);
        let cut = (!code.is_whole()).then_some(Cut { needed, total, extent_bytes: EXTENT_BYTES });
        let sheet = cut.map(|_| random.random());
        let pack = Pack { id: PackId::from_bytes(random.random()), bytes, cut, sheet, added: 0 };
        self.made.push((pack.id, bytes));
        pack
    }

    /// Takes the next snapshot, or rebases.
    pub(super) fn snapshot(
        &mut self,
        random: &mut StdRng,
        params: SnapshotParams,
        is_durable: impl Fn(&Entry) -> bool,
    ) {
        let base = self.entries.iter().rev().find(|entry| entry.base.is_none()).cloned();
        match base {
            None => {
                self.seq += 1;
                let packs =
                    (0..4).map(|_| self.pack(random, params, 2 * self.habits.pack_bytes_max)).collect();
                self.add(random, params, None, self.seq, packs);
            }
            Some(base) if self.deltas >= self.habits.deltas_max => {
                self.rebase(random, params, &base, &is_durable)
            }
            Some(base) => {
                self.seq += 1;
                self.deltas += 1;
                let last = self.entries.iter().rev().find(|entry| entry.base == Some(base.id));
                let mut packs = last.map(|last| last.packs.clone()).unwrap_or_default();
                packs.push(self.pack(random, params, self.habits.pack_bytes_max));
                self.add(random, params, Some(base.id), self.seq, packs);
            }
        }
        self.prune(&is_durable);
    }

    /// Turns the newest durable snapshot into a base that keeps most of the old base's packs.
    fn rebase(
        &mut self,
        random: &mut StdRng,
        params: SnapshotParams,
        base: &Entry,
        is_durable: &impl Fn(&Entry) -> bool,
    ) {
        let newest = self.entries.iter().rev().find(|entry| entry.base == Some(base.id) && is_durable(entry));
        let Some(seq) = newest.map(|entry| entry.seq) else { return };
        let mut packs = base.packs.clone();
        if packs.len() > 3 {
            packs.remove(0);
        }
        packs.push(self.pack(random, params, 2 * self.habits.pack_bytes_max));
        self.deltas = 0;
        self.add(random, params, None, seq, packs);
    }

    fn add(
        &mut self,
        random: &mut StdRng,
        params: SnapshotParams,
        base: Option<SnapshotId>,
        seq: u64,
        packs: Vec<Pack>,
    ) {
        // About the size of a real manifest.
        let manifest = random.random::<[u8; 32]>().repeat(10 + packs.len());
        let manifest: Arc<[u8]> = Arc::from(manifest);
        let id = SnapshotId::of_manifest(&manifest);
        let SnapshotParams { term, origin, .. } = params;
        self.entries.push(Entry { id, term, origin, seq, added: 0, base, manifest, packs });
    }

    /// Prunes old deltas, and old generations once the new base is durable.
    fn prune(&mut self, is_durable: &impl Fn(&Entry) -> bool) {
        let newest = self.entries.iter().rev().find(|entry| entry.base.is_none());
        if let Some(newest) = newest.filter(|entry| is_durable(entry)).map(|entry| entry.id) {
            self.entries.retain(|entry| entry.id == newest || entry.base == Some(newest));
        }
        let deltas = self.entries.iter().filter(|entry| entry.base.is_some()).count();
        let mut surplus = deltas.saturating_sub(self.habits.retained);
        // Prune only deltas that are older than a durable snapshot.
        let durable = self.entries.iter().rev().find(|entry| is_durable(entry)).map_or(0, |entry| entry.seq);
        self.entries.retain(|entry| {
            let is_pruned = surplus > 0 && entry.base.is_some() && entry.seq < durable;
            surplus -= usize::from(is_pruned);
            !is_pruned
        });
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Continues from the snapshots that a new primary has.
    pub(super) fn restore(&mut self, entries: Vec<Entry>) {
        let base = entries.iter().rev().find(|entry| entry.base.is_none()).map(|entry| entry.id);
        self.deltas = entries.iter().filter(|entry| entry.base == base).count();
        self.seq = entries.iter().map(|entry| entry.seq).max().unwrap_or(0);
        self.entries = entries;
    }
}
