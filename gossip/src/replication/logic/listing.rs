//! Logic: the packs that the catalogs name, directly or through lists, and this node's role for each.
//!
//! The index is updated by differences, and reports which packs they concern.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_mesh::placement::code::Code;
use sustain_proto::PackId;

use super::branch::Branch;
use super::lists::Lists;
use super::part::Pack;

/// What this node must hold of a pack, or of the contents of a list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Role {
    /// The complete pack.
    pub(super) whole: bool,
    /// Its own fragment.
    pub(super) share: bool,
    /// The complete pack until it is spread, to encode fragments for other nodes.
    pub(super) encodes: bool,
    /// Whether the storage limit does not apply, because this node is the primary and may have the only copy.
    pub(super) is_exempt: bool,
    /// Whether only a staged rebase needs the pack.
    pub(super) is_staged: bool,
}

impl Role {
    fn with(self, other: Self) -> Self {
        Self {
            whole: self.whole || other.whole,
            share: self.share || other.share,
            encodes: self.encodes || other.encodes,
            is_exempt: self.is_exempt || other.is_exempt,
            is_staged: self.is_staged && other.is_staged,
        }
    }
}

/// A pack or list as one branch's catalog names it.
#[derive(Debug, Clone)]
pub(super) struct Mention {
    pub(super) branch: Branch,
    pub(super) pack: Pack,
    pub(super) role: Role,
}

/// A pack according to all catalogs together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listed {
    /// If branches encode it differently, the greatest term decides. A pack in a list has that list's `added`.
    pub(super) pack: Pack,
    pub(super) role: Role,
    /// Whether a list contains it.
    pub(super) is_in_list: bool,
}

/// The index.
#[derive(Debug, Clone, Default)]
pub(super) struct Listing {
    /// The packs and lists that entries name.
    named: BTreeMap<PackId, Vec<Mention>>,
    of_branch: BTreeMap<Branch, BTreeMap<PackId, (Pack, Role)>>,
    /// The strictest erasure code of each branch that has one.
    codes: BTreeMap<Branch, Code>,
    lists: Lists,
    /// The wanted lists whose contents are unknown, and since when.
    unread: BTreeMap<PackId, u64>,
    /// The packs whose description or role may have changed.
    changed: BTreeSet<PackId>,
    /// Lists that have lost a mention.
    leaving: BTreeSet<PackId>,
}

impl Listing {
    /// Replaces the packs and lists that a branch names, and returns those that differ. Call [`Listing::take_changed`]
    /// afterwards.
    pub(super) fn set(
        &mut self,
        now_ms: u64,
        branch: &Branch,
        packs: BTreeMap<PackId, (Pack, Role)>,
    ) -> Vec<PackId> {
        let before = self.of_branch.remove(branch).unwrap_or_default();
        let new = packs.iter().filter(|(id, named)| before.get(id) != Some(named)).map(|(id, _)| id);
        let differing: Vec<PackId> =
            new.chain(before.keys().filter(|id| !packs.contains_key(id))).copied().collect();
        for id in &differing {
            self.mention(now_ms, branch, *id, packs.get(id).copied());
        }
        match packs.values().filter_map(|(pack, _)| pack.code()).max_by_key(|code| code.needed) {
            Some(code) => self.codes.insert(branch.clone(), code),
            None => self.codes.remove(branch),
        };
        if !packs.is_empty() {
            self.of_branch.insert(branch.clone(), packs);
        }
        differing
    }

    fn mention(&mut self, now_ms: u64, branch: &Branch, id: PackId, named: Option<(Pack, Role)>) {
        let before = self.get(&id);
        let mentions = self.named.entry(id).or_default();
        mentions.retain(|mention| mention.branch != *branch);
        mentions.extend(named.map(|(pack, role)| Mention { branch: branch.clone(), pack, role }));
        if mentions.is_empty() {
            self.named.remove(&id);
        }
        let after = self.get(&id);
        if before == after {
            return;
        }
        self.changed.insert(id);
        if let Some(packs) = self.lists.get(&id) {
            self.changed.extend(packs.iter().map(|pack| pack.id));
            self.leaving.insert(id);
        } else if after.is_some_and(|after| after.pack.is_list() && (after.role.whole || after.role.share)) {
            self.unread.entry(id).or_insert(now_ms);
        } else {
            self.unread.remove(&id);
        }
    }

    /// Records the contents of a list. Returns false if they are known or not wanted.
    pub(super) fn read(&mut self, id: PackId, packs: Arc<[Pack]>) -> bool {
        if self.unread.remove(&id).is_none() {
            return false;
        }
        self.changed.extend(packs.iter().map(|pack| pack.id));
        self.lists.insert(id, packs);
        true
    }

    /// Forgets the lists that are no longer named, and returns the packs that have changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<PackId> {
        for id in std::mem::take(&mut self.leaving) {
            if !self.named.contains_key(&id) {
                self.lists.remove(&id);
            }
        }
        std::mem::take(&mut self.changed)
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The mentions of a pack and of the lists that contain it, each with its description of the pack.
    pub(super) fn mentions(&self, id: &PackId) -> impl Iterator<Item = (&Mention, Pack)> {
        let direct = self.named.get(id).into_iter().flatten().map(|mention| (mention, mention.pack));
        direct.chain(self.lists.containing(*id).flat_map(|(list, pack)| {
            let mentions = self.named.get(&list).into_iter().flatten();
            mentions.map(|mention| (mention, Pack { added: mention.pack.added, ..*pack }))
        }))
    }

    pub(super) fn get(&self, id: &PackId) -> Option<Listed> {
        let mut found: Option<(&Branch, Listed)> = None;
        for (mention, pack) in self.mentions(id) {
            let is_in_list = mention.pack.id != *id;
            let (branch, listed) =
                found.get_or_insert((&mention.branch, Listed { pack, role: mention.role, is_in_list }));
            if (&mention.branch, listed.pack.added) > (*branch, pack.added) {
                (*branch, listed.pack) = (&mention.branch, pack);
            }
            listed.role = listed.role.with(mention.role);
            listed.is_in_list |= is_in_list;
        }
        found.map(|(_, listed)| listed)
    }

    /// The branches that list a pack, greatest first.
    pub(super) fn branches(&self, id: &PackId) -> Vec<&Branch> {
        let mut branches: Vec<&Branch> = self.mentions(id).map(|(mention, _)| &mention.branch).collect();
        branches.sort_unstable_by(|one, other| other.cmp(one));
        branches.dedup();
        branches
    }

    /// The distinct packs and lists that a branch's entries name.
    pub(super) fn named_by(&self, branch: &Branch) -> impl Iterator<Item = &Pack> + use<'_> {
        self.of_branch.get(branch).into_iter().flatten().map(|(_, (pack, _))| pack)
    }

    /// A pack or list as a branch's entries name it.
    pub(super) fn named_in(&self, branch: &Branch, id: &PackId) -> Option<Pack> {
        self.of_branch.get(branch)?.get(id).map(|(pack, _)| *pack)
    }

    /// The erasure code of a branch that needs the most fragments.
    pub(super) fn code(&self, branch: &Branch) -> Option<Code> {
        self.codes.get(branch).copied()
    }

    pub(super) fn lists(&self) -> &Lists {
        &self.lists
    }

    /// The wanted lists whose contents are unknown, and since when.
    pub(super) fn unread(&self) -> &BTreeMap<PackId, u64> {
        &self.unread
    }

    /// Every pack.
    pub(super) fn all(&self) -> impl Iterator<Item = PackId> {
        let in_lists = self.lists.all().flat_map(|(_, packs)| packs.iter().map(|pack| pack.id));
        self.named.keys().copied().chain(in_lists)
    }
}
