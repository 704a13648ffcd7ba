//! Logic: validates facts, and follows chains of admissions.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{Fact, NodeId};

use super::facts::Facts;
use super::statement;
use crate::error::RosterError;
use crate::membership::witness::Restriction;

/// The roots and all nodes that they admitted, directly or through nodes that satisfy `passes`. Only the
/// admissions of signers that satisfy `may_admit` count.
pub(super) fn closure(
    roots: BTreeSet<NodeId>,
    facts: &Facts,
    may_admit: impl Fn(&NodeId) -> bool,
    passes: impl Fn(&NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let mut of: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
    for admission in facts.admissions().filter(|admission| may_admit(&admission.by)) {
        of.entry(admission.by).or_default().push(admission.node);
    }
    let mut waiting: Vec<NodeId> = roots.iter().copied().collect();
    let mut reached = roots;
    while let Some(node) = waiting.pop() {
        for admitted in of.get(&node).into_iter().flatten() {
            if passes(admitted) && reached.insert(*admitted) {
                waiting.push(*admitted);
            }
        }
    }
    reached
}

/// The node that signed the fact.
pub(super) fn signer(fact: &Fact) -> NodeId {
    match fact {
        Fact::Record(it) => it.body.node,
        Fact::Admission(it) => it.body.by,
        Fact::Removal(it) => it.body.by,
    }
}

/// The nodes that must have been admitted for the fact to be valid.
pub(super) fn named(fact: &Fact) -> Vec<NodeId> {
    match fact {
        Fact::Removal(it) => vec![it.body.by, it.body.node],
        fact => vec![signer(fact)],
    }
}

/// Checks the fact in isolation: its details and its signature.
pub(super) fn validate(fact: &Fact) -> Result<(), RosterError> {
    match fact {
        Fact::Record(it) => it.body.details.check()?,
        Fact::Admission(it) => it.body.details.check()?,
        Fact::Removal(_) => {}
    }
    Ok(match fact {
        Fact::Record(it) => statement::check(it),
        Fact::Admission(it) => statement::check(it),
        Fact::Removal(it) => statement::check(it),
    }?)
}

/// Whether a restricted member may state this fact: its own record, or an admission that adds no node and no
/// restriction.
pub(super) fn is_harmless(
    fact: &Fact,
    known: &BTreeSet<NodeId>,
    restricted: &BTreeMap<NodeId, Restriction>,
) -> bool {
    match fact {
        Fact::Record(_) => true,
        Fact::Admission(it) => {
            let stated = Restriction::of_label(&it.body.details.domain);
            known.contains(&it.body.node)
                && (stated.is_none() || stated.as_ref() == restricted.get(&it.body.node))
        }
        Fact::Removal(_) => false,
    }
}
