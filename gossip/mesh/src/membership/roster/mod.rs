//! Logic: the roster, which defines the members of the cluster.
//!
//! A node is a member if this node's configuration lists it or a member admitted it, and it has not been removed.
//!
//! A removal is permanent. It is valid if its signer was ever admitted, even if the signer has since been removed. An
//! admission is valid only while its signer is a member. Removing a node therefore also removes the nodes that it
//! admitted, and any that it might later admit with a stolen key. To keep legitimate nodes, the remover re-admits
//! those that only the removed node had admitted, as far as it knows them, and all other nodes re-admit the remover.
//!
//! Membership is a function of the facts and the configuration, so nodes with the same facts agree, in whatever order
//! the facts arrived. As soon as any admission exists, configured peers are signed into facts too. A node trusts a
//! removed node until the removal reaches it: no clock orders the facts.
//!
//! A [restricted](super::witness) member can neither admit nor remove. Like any node, it re-admits known ones to keep
//! its own view. The others store those admissions so that all digests agree, but give them no effect. A node
//! that restricts an existing member signs that member's admissions and removals anew, so that they stay valid.

pub(crate) mod deferred;
pub(super) mod facts;
pub mod file;
#[cfg_attr(not(any(test, feature = "testing")), expect(unreachable_pub, reason = "only tests export it"))]
pub(super) mod statement;
#[cfg(test)]
mod tests;
mod trust;

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{Admission, Details, Fact, NodeId, Record, Removal};

use crate::error::{RosterError, StatementError};
use crate::identity::NodeKey;
use crate::limits;
use crate::membership::witness::{Ports, Restriction, is_restricted, is_witness};
use facts::{Digest, Facts};
use trust::{closure, is_harmless, named, signer, validate};

/// The result of a merge.
#[derive(Debug, Default)]
pub struct Merged {
    /// Whether the roster changed, so that other nodes should be told.
    pub is_news: bool,
    /// The number of rejected facts.
    pub refused: usize,
    /// The reason for the first rejection.
    pub why: Option<RosterError>,
    /// Whether a fact had an invalid signature. Honest nodes verify every fact before they forward it.
    pub is_forged: bool,
}

impl Merged {
    fn refuse(&mut self, why: RosterError) {
        self.refused += 1;
        self.is_forged |= matches!(why, RosterError::Statement(StatementError::Signature));
        self.why.get_or_insert(why);
    }
}

/// A removed node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedNode {
    /// The node's name, if known.
    pub name: Option<String>,
    /// The node that signed the removal.
    pub by: NodeId,
    /// Whether the node may know the cluster's secret. Only its admission or the configuration can rule that out.
    pub had_secret: bool,
}

/// One node's copy of the roster.
#[derive(Debug, Clone)]
pub struct Roster {
    key: NodeKey,
    own: Details,
    configured: BTreeMap<NodeId, Details>,
    facts: Facts,
    members: BTreeMap<NodeId, Details>,
    restrictions: BTreeMap<NodeId, Restriction>,
    digest: Digest,
}

impl Roster {
    /// Creates a roster of this node and its configured peers.
    ///
    /// # Errors
    /// Fails if this node's details are invalid or cannot be signed.
    pub fn new(
        key: NodeKey,
        own: Details,
        configured: BTreeMap<NodeId, Details>,
    ) -> Result<Self, RosterError> {
        own.check()?;
        let digest = Facts::default().digest();
        let (facts, members) = (Facts::default(), BTreeMap::new());
        let mut roster = Self { key, own, configured, facts, members, restrictions: BTreeMap::new(), digest };
        roster.sign_own_record(0)?;
        roster.refresh();
        Ok(roster)
    }

    /// This node's id.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.key.node_id()
    }

    /// All members, including this node unless it was removed.
    #[must_use]
    pub fn members(&self) -> &BTreeMap<NodeId, Details> {
        &self.members
    }

    /// What a member is restricted to, if it is.
    pub fn restriction(&self, node: &NodeId) -> Option<&Restriction> {
        self.restrictions.get(node)
    }

    /// Whether a member is a restricted storage-only node. Its details do not show that.
    #[must_use]
    pub fn is_restricted_holder(&self, node: &NodeId) -> bool {
        self.restriction(node).is_some_and(|restriction| !restriction.is_witness)
    }

    /// The configured peers.
    #[must_use]
    pub fn configured(&self) -> &BTreeMap<NodeId, Details> {
        &self.configured
    }

    /// The signing key.
    #[cfg(any(test, feature = "testing"))]
    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// The underlying facts.
    #[must_use]
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// The digest that nodes compare to detect differences.
    #[must_use]
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// The removal of a node, if any.
    #[must_use]
    pub fn removed(&self, node: &NodeId) -> Option<RemovedNode> {
        let by = self.facts.removal(node)?.by;
        let name = self.details(node).map(|details| details.name.clone());
        let is_believed = |it: &&Admission| it.by != *node && !self.restrictions.contains_key(&it.by);
        let admitted = self.facts.admissions().filter(|it| it.node == *node).filter(is_believed);
        let mut given = admitted.map(|it| &it.details).chain(self.configured.get(node));
        let had_secret = !self.restrictions.contains_key(node) && !given.any(|it| is_witness(&it.domain));
        Some(RemovedNode { name, by, had_secret })
    }

    /// All removed nodes.
    pub fn all_removed(&self) -> impl Iterator<Item = (NodeId, RemovedNode)> + '_ {
        self.facts.removals().filter_map(|removal| Some((removal.node, self.removed(&removal.node)?)))
    }

    /// The nodes that were ever admitted and are not removed. Unlike the members, these outlast this node's removal.
    pub(crate) fn remaining(&self) -> BTreeMap<NodeId, Details> {
        let remaining = self.known().into_iter().filter(|node| self.facts.removal(node).is_none());
        remaining.filter_map(|node| Some((node, self.details(&node)?.clone()))).collect()
    }

    /// Merges facts. Rejects those with an invalid signature, or whose signer was never admitted.
    pub fn merge(&mut self, facts: impl IntoIterator<Item = Fact>) -> Merged {
        let mut merged = Merged::default();
        let mut waiting: Vec<Fact> = Vec::new();
        for fact in facts {
            if self.facts.is_news(&fact) || self.confirms_removal(&fact) {
                match validate(&fact) {
                    Ok(()) => waiting.push(fact),
                    Err(error) => merged.refuse(error),
                }
            }
        }
        let before = self.members.clone();
        // The nodes that have removed or restricted another, which may have been their only admitter.
        let mut removers = BTreeSet::new();
        let mut overreaching = Vec::new();
        loop {
            let known = self.known();
            let restricted = self.restricted();
            let (now, later): (Vec<Fact>, Vec<Fact>) =
                waiting.into_iter().partition(|fact| named(fact).iter().all(|node| known.contains(node)));
            waiting = later;
            if now.is_empty() {
                break;
            }
            for fact in now {
                if restricted.contains_key(&signer(&fact)) && !is_harmless(&fact, &known, &restricted) {
                    // The node that it names may yet become known.
                    overreaching.push(fact);
                    continue;
                }
                let takes_power = match &fact {
                    Fact::Removal(_) => true,
                    Fact::Admission(it) => is_restricted(&it.body.details.domain),
                    Fact::Record(_) => false,
                };
                if takes_power && !restricted.contains_key(&signer(&fact)) {
                    removers.insert(signer(&fact));
                }
                match self.add(fact) {
                    Ok(is_news) => merged.is_news |= is_news,
                    Err(error) => merged.refuse(error),
                }
            }
        }
        let known = self.known();
        let restricted = self.restricted();
        for fact in overreaching {
            if is_harmless(&fact, &known, &restricted) && self.check_capacity(&fact).is_ok() {
                merged.is_news |= self.facts.add(fact);
            } else {
                merged.refuse(RosterError::Restricted);
            }
        }
        waiting.iter().for_each(|fact| merged.refuse(RosterError::Stranger { signer: signer(fact) }));
        if merged.is_news {
            self.refresh();
            if let Err(error) = self.answer(&before, &removers) {
                merged.refuse(error);
            }
        }
        merged
    }

    /// Adds a valid fact. Returns whether that has changed anything.
    fn add(&mut self, fact: Fact) -> Result<bool, RosterError> {
        self.check_capacity(&fact)?;
        if let Fact::Removal(removal) = &fact
            && self.confirms_removal(&fact)
        {
            self.facts.forget_removal(&removal.body.node);
        }
        Ok(self.facts.add(fact))
    }

    /// Whether an unrestricted member repeats a removal whose signer has been restricted since. The original would be
    /// refused when the roster is next loaded.
    fn confirms_removal(&self, fact: &Fact) -> bool {
        let Fact::Removal(removal) = fact else { return false };
        let Some(held) = self.facts.removal(&removal.body.node) else { return false };
        if held.by == removal.body.by {
            return false;
        }
        let restricted = self.restricted();
        restricted.contains_key(&held.by) && !restricted.contains_key(&removal.body.by)
    }

    /// Admits a node. Does nothing if it is already a member.
    ///
    /// # Errors
    /// Fails if the node was removed, its details are invalid, or the roster is full.
    pub fn admit(&mut self, node: NodeId, details: Details) -> Result<(), RosterError> {
        if self.facts.removal(&node).is_some() {
            return Err(RosterError::Removed { node });
        }
        details.check()?;
        self.check_unrestricted()?;
        self.settle()?;
        if self.members.contains_key(&node) {
            return Ok(());
        }
        if self.members.len() > limits::PEERS_MAX {
            return Err(RosterError::Full { what: "members", count: self.members.len() });
        }
        self.vouch(node, details)?;
        self.refresh();
        Ok(())
    }

    /// Permanently removes a node.
    ///
    /// # Errors
    /// Fails if the node is not a member or is this node, or if the roster is full.
    pub fn remove(&mut self, node: NodeId) -> Result<(), RosterError> {
        if node == self.me() {
            return Err(RosterError::Itself);
        }
        if self.facts.removal(&node).is_some() {
            return Ok(());
        }
        if !self.members.contains_key(&node) {
            return Err(RosterError::NoMember { node });
        }
        self.check_unrestricted()?;
        self.settle()?;
        let before = self.members.clone();
        let removal = statement::sign(&self.key, Removal { node, by: self.me() })?;
        let removal = Fact::Removal(removal);
        self.check_capacity(&removal)?;
        self.facts.add(removal);
        self.vouch_for(before)?;
        self.refresh();
        Ok(())
    }

    /// Permanently restricts a member to these ports. Does nothing if it is restricted already.
    ///
    /// # Errors
    /// Fails if the node is no other member, the ports do not fit a label, or the roster is full.
    pub fn restrict(&mut self, node: NodeId, ports: Ports) -> Result<(), RosterError> {
        self.check_unrestricted()?;
        if node == self.me() {
            return Err(RosterError::NoMember { node });
        }
        let mut details = self.members.get(&node).ok_or(RosterError::NoMember { node })?.clone();
        if self.restrictions.contains_key(&node) {
            return Ok(());
        }
        details.domain = Restriction { is_witness: is_witness(&details.domain), ports }.label();
        details.check()?;
        // A part of these facts could cost members their place.
        let mut changed = self.clone();
        changed.vouch(node, details)?;
        changed.vouch_for(self.members.clone())?;
        // A removal is valid only if it names known nodes, and only the restricted one may have admitted them.
        let known = closure(BTreeSet::from([self.me()]), &changed.facts, changed.may_admit(), |_| true);
        for removal in self.facts.removals() {
            if !known.contains(&removal.node)
                && let Some(details) = self.details(&removal.node)
            {
                changed.vouch(removal.node, details.clone())?;
            }
            if removal.by == node {
                let own = Removal { node: removal.node, by: self.me() };
                changed.add(Fact::Removal(statement::sign(&self.key, own)?))?;
            }
        }
        changed.refresh();
        *self = changed;
        Ok(())
    }

    /// Signs admissions for nodes that are members only through this node's configuration, so that other nodes learn
    /// of them.
    ///
    /// # Errors
    /// Fails if an admission cannot be signed.
    pub fn settle(&mut self) -> Result<(), RosterError> {
        self.vouch_for(self.members.clone())?;
        self.refresh();
        Ok(())
    }

    /// Signs an admission for each of `nodes` that is not removed and that no chain of admissions from this node
    /// reaches.
    fn vouch_for(&mut self, nodes: BTreeMap<NodeId, Details>) -> Result<(), RosterError> {
        let admitted_others: BTreeSet<NodeId> = self.facts.admissions().map(|it| it.by).collect();
        // Start with nodes that have admitted others, because admitting them covers those too.
        let (first, last): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|(node, _)| admitted_others.contains(node));
        let me = BTreeSet::from([self.me()]);
        let mut reached = self.reached(&me);
        for (node, details) in first.into_iter().chain(last) {
            if self.facts.removal(&node).is_none() && !reached.contains(&node) {
                self.vouch(node, details)?;
                reached = self.reached(&me);
            }
        }
        Ok(())
    }

    /// Signs an admission. It repeats the node's restriction, so that nobody can learn of the node without that.
    fn vouch(&mut self, node: NodeId, mut details: Details) -> Result<(), RosterError> {
        if let Some(restriction) = self.restrictions.get(&node) {
            details.domain = restriction.label();
        }
        let admission = statement::sign(&self.key, Admission { node, by: self.me(), details })?;
        let admission = Fact::Admission(admission);
        self.check_capacity(&admission)?;
        self.facts.add(admission);
        Ok(())
    }

    /// Signs the facts that a merge makes necessary.
    fn answer(
        &mut self,
        before: &BTreeMap<NodeId, Details>,
        removers: &BTreeSet<NodeId>,
    ) -> Result<(), RosterError> {
        let me = self.me();
        let lost: Vec<(NodeId, Details)> = before
            .iter()
            .filter(|(node, _)| !self.members.contains_key(node) && self.facts.removal(node).is_none())
            .filter(|(node, _)| removers.contains(node) || self.admitter_removed_by_me(node))
            .map(|(node, details)| (*node, details.clone()))
            .collect();
        for (node, details) in lost {
            self.vouch(node, details)?;
        }
        if self.facts.admission_count() > 0 {
            self.vouch_for(self.configured.clone())?;
        }
        // Supersede a record that this node signed before a restart and has since lost.
        let said = self.facts.record(&me).map(|record| (record.version, record.details == self.own));
        if let Some((version, false)) = said {
            self.sign_own_record(version)?;
        }
        self.refresh();
        Ok(())
    }

    /// Whether `node` was admitted by a node that this node has removed.
    fn admitter_removed_by_me(&self, node: &NodeId) -> bool {
        let mut admitted_by = self.facts.admissions().filter(|it| it.node == *node).map(|it| it.by);
        admitted_by.any(|by| self.facts.removal(&by).is_some_and(|removal| removal.by == self.me()))
    }

    /// Signs this node's own record, with the version after `version`.
    fn sign_own_record(&mut self, version: u64) -> Result<(), RosterError> {
        let record =
            Record { node: self.me(), version: version.saturating_add(1), details: self.own.clone() };
        self.facts.add(Fact::Record(statement::sign(&self.key, record)?));
        Ok(())
    }

    /// The nodes whose statements are accepted: all that were ever admitted.
    fn known(&self) -> BTreeSet<NodeId> {
        closure(self.roots(), &self.facts, self.may_admit(), |_| true)
    }

    /// The members that admissions reach from `roots`.
    fn reached(&self, roots: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let is_in = |node: &NodeId| self.facts.removal(node).is_none();
        closure(roots.iter().copied().filter(is_in).collect(), &self.facts, self.may_admit(), is_in)
    }

    /// The nodes that an admission or the configuration restricts.
    fn restricted(&self) -> BTreeMap<NodeId, Restriction> {
        let admitted = self.facts.admissions().map(|admission| (&admission.node, &admission.details));
        let all = self.configured.iter().chain(admitted);
        all.filter_map(|(node, details)| Some((*node, Restriction::of_label(&details.domain)?))).collect()
    }

    /// Tells whose admissions have an effect on this node.
    fn may_admit(&self) -> impl Fn(&NodeId) -> bool + use<> {
        let mut restricted = self.restricted();
        restricted.remove(&self.me());
        move |node| !restricted.contains_key(node)
    }

    fn check_unrestricted(&self) -> Result<(), RosterError> {
        if is_restricted(&self.own.domain) || self.restrictions.contains_key(&self.me()) {
            return Err(RosterError::Restricted);
        }
        Ok(())
    }

    fn roots(&self) -> BTreeSet<NodeId> {
        self.configured.keys().copied().chain([self.me()]).collect()
    }

    fn refresh(&mut self) {
        let members = self.reached(&self.roots());
        self.members =
            members.into_iter().filter_map(|node| Some((node, self.details(&node)?.clone()))).collect();
        self.restrictions = self.restricted();
        for (node, restriction) in &self.restrictions {
            let Some(details) = self.members.get_mut(node) else { continue };
            if restriction.is_witness {
                details.domain = restriction.label();
            } else if is_restricted(&details.domain) {
                // The failure domain is unknown until the node's own record arrives.
                details.domain.clear();
            }
        }
        self.digest = self.facts.digest();
    }

    /// A node's details: from its own record, else from the configuration, else from its admission.
    fn details(&self, node: &NodeId) -> Option<&Details> {
        if *node == self.me() {
            return Some(&self.own);
        }
        let said = self.facts.record(node).map(|record| &record.details);
        said.or_else(|| self.configured.get(node)).or_else(|| {
            let may_admit = self.may_admit();
            self.facts.admissions().find(|it| it.node == *node && may_admit(&it.by)).map(|it| &it.details)
        })
    }

    fn check_capacity(&self, fact: &Fact) -> Result<(), RosterError> {
        let full = |what, count| Err(RosterError::Full { what, count });
        let Fact::Admission(admission) = fact else { return Ok(()) };
        let (count, nodes) = (self.facts.admission_count(), self.facts.admitted_count());
        let is_new = !self.facts.admissions().any(|it| it.node == admission.body.node);
        if is_new && nodes >= limits::ROSTER_NODES_MAX {
            return full("nodes", nodes);
        }
        let replaces = self.facts.admitted(admission.body.node, admission.body.by);
        if !replaces && count >= limits::ROSTER_ADMISSIONS_MAX {
            return full("admissions", count);
        }
        Ok(())
    }
}
