//! Logic: the simulated service, whose primary takes snapshots and rebases periodically.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;
use sustain_mesh::placement::code::Code;
use sustain_proto::{Cut, PackId, SnapshotId, Term, TermOrigin};

use super::scenario::Scenario;
use crate::replication::logic::{Entry, Pack};

/// The extent size of the erasure code.
const EXTENT_BYTES: u32 = 256 << 10;

/// The size of a list.
const LIST_BYTES: u64 = 200;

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
    is_format_2: bool,
    /// Whether a rebase is committed only once its pack is durable.
    pub(super) is_staging: bool,
    /// The pack of the prepared rebase.
    staged: Option<Pack>,
    /// The contents of the lists that this store has written.
    pub(super) lists: BTreeMap<PackId, Arc<[Pack]>>,
    /// The packs in lists that are not on the disk yet.
    pub(super) unwritten: Vec<Pack>,
    /// The sizes of a snapshot's pack and of a rebase's, instead of random ones.
    pub(super) fixed_bytes: Option<(u64, u64)>,
}

impl Service {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let (habits, is_format_2) = (scenario.habits, scenario.is_format_2());
        let (entries, made, lists, unwritten) = Default::default();
        Self {
            habits,
            entries,
            seq: 0,
            deltas: 0,
            made,
            is_format_2,
            is_staging: is_format_2,
            staged: None,
            lists,
            unwritten,
            fixed_bytes: None,
        }
    }

    fn pack(&mut self, random: &mut StdRng, params: SnapshotParams, bytes_max: u64) -> Pack {
        // Sizes are log-uniform, so small packs are as common as large ones.
        let exponent = random.random_range(12.0..(bytes_max as f64).log2());
        let bytes = self.fixed_bytes.map_or(exponent.exp2() as u64, |(bytes, _)| bytes);
        self.pack_of(random, params, bytes)
    }

    fn rebase_pack(&mut self, random: &mut StdRng, params: SnapshotParams) -> Pack {
        match self.fixed_bytes {
            Some((_, bytes)) => self.pack_of(random, params, bytes),
            None => self.pack(random, params, 2 * self.habits.pack_bytes_max),
        }
    }

    /// In format 2, moves all but the newest pack of a base into lists of two. Lists that do not change are kept.
    fn paged(&mut self, random: &mut StdRng, mut packs: Vec<Pack>) -> Vec<Pack> {
        let Some(newest) = self.is_format_2.then(|| packs.pop()).flatten() else { return packs };
        let mut named = Vec::new();
        for page in packs.chunks(2) {
            let known = self.lists.iter().find(|(_, known)| ***known == *page).map(|(id, _)| *id);
            let list =
                Pack::list(known.unwrap_or_else(|| PackId::from_bytes(random.random())), LIST_BYTES, page);
            if known.is_none() {
                self.made.push((list.id, list.bytes));
                self.lists.insert(list.id, page.into());
            }
            named.push(list);
        }
        named.push(newest);
        named
    }

    fn pack_of(&mut self, random: &mut StdRng, params: SnapshotParams, bytes: u64) -> Pack {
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
                let count = if self.is_format_2 { 5 } else { 4 };
                let packs: Vec<Pack> =
                    (0..count).map(|_| self.pack(random, params, 2 * self.habits.pack_bytes_max)).collect();
                self.unwritten.extend(&packs);
                let packs = self.paged(random, packs);
                self.add(random, params, None, self.seq, packs);
            }
            Some(base)
                if self.deltas >= self.habits.deltas_max && self.prepare(random, params, &is_durable) =>
            {
                self.rebase(random, params, &base, &is_durable)
            }
            Some(base) => {
                self.seq += 1;
                self.deltas += 1;
                let last = self.entries.iter().rev().find(|entry| entry.base == Some(base.id));
                let mut packs = last.map(|last| last.packs.clone()).unwrap_or_default();
                if self.is_format_2 {
                    // Later writes have replaced the data of older packs.
                    packs.drain(..packs.len().saturating_sub(2));
                }
                packs.push(self.pack(random, params, self.habits.pack_bytes_max));
                self.add(random, params, Some(base.id), self.seq, packs);
            }
        }
        self.prune(&is_durable);
    }

    /// Stages a rebase, and returns whether it may be committed.
    fn prepare(
        &mut self,
        random: &mut StdRng,
        params: SnapshotParams,
        is_durable: &impl Fn(&Entry) -> bool,
    ) -> bool {
        if self.is_staging && self.staged.is_none() {
            self.staged = Some(self.rebase_pack(random, params));
        }
        self.staged_entry().is_none_or(|entry| is_durable(&entry))
    }

    /// The entry for the pack of the prepared rebase.
    pub(super) fn staged_entry(&self) -> Option<Entry> {
        let base = self.entries.iter().rev().find(|entry| entry.base.is_none())?;
        Some(Entry::staged(base, vec![self.staged?]))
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
        let contents = |pack: &Pack| {
            self.lists.get(&pack.id).map_or(vec![Pack { added: 0, ..*pack }], |packs| packs.to_vec())
        };
        let mut packs: Vec<Pack> = base.packs.iter().flat_map(contents).collect();
        if packs.len() > 3 {
            // In format 2, the first list stays and the second is rewritten.
            packs.remove(if self.is_format_2 { 2 } else { 0 });
        }
        packs.push(self.staged.take().unwrap_or_else(|| self.rebase_pack(random, params)));
        let packs = self.paged(random, packs);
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
        let mut manifest = random.random::<[u8; 32]>().repeat(10 + packs.len());
        if self.is_format_2 {
            manifest[..6].copy_from_slice(b"SUSm\x02\x00");
        }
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
        (self.entries, self.staged) = (entries, None);
    }
}
