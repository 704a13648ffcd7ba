//! The tree of all states of the simulated service, and the check that no committed one is lost.

use std::collections::BTreeMap;

use sustain_proto::Term;

use super::world::Outcome;

/// A state's number, which is greater than its parent's.
pub(super) type State = usize;

#[derive(Debug, Default)]
pub(super) struct History {
    parents: Vec<Option<State>>,
    /// The state from which each term ran.
    starts: BTreeMap<Term, State>,
    /// The last state that each term committed.
    commits: BTreeMap<Term, State>,
    /// The terms that were allowed to lose what earlier ones committed.
    breaks: Vec<Term>,
    /// Every copy of a log was lost, so nothing is guaranteed until an operator's takeover.
    pub(super) is_void: bool,
}

impl History {
    pub(super) fn add(&mut self, parent: Option<State>) -> State {
        self.parents.push(parent);
        self.parents.len() - 1
    }

    pub(super) fn parent(&self, state: State) -> Option<State> {
        self.parents[state]
    }

    pub(super) fn committing_terms(&self) -> usize {
        self.commits.len()
    }

    pub(super) fn excuse(&mut self, term: Term) {
        self.breaks.push(term);
    }

    pub(super) fn started(&mut self, term: Term, state: State) -> Outcome {
        self.starts.insert(term, state);
        self.commits.range(..term).try_for_each(|(earlier, it)| self.check((*earlier, *it), (term, state)))
    }

    pub(super) fn committed(&mut self, term: Term, state: State) -> Outcome {
        self.commits.insert(term, state);
        let mut later = self.starts.range(term..).filter(|(later, _)| **later > term);
        later.try_for_each(|(later, start)| self.check((term, state), (*later, *start)))
    }

    fn check(&self, (earlier, committed): (Term, State), (later, start): (Term, State)) -> Outcome {
        let mut ancestors = std::iter::successors(Some(start), |state| self.parent(*state));
        let is_excused = self.is_void || self.breaks.iter().any(|term| earlier < *term && *term <= later);
        if is_excused || ancestors.find(|state| *state <= committed) == Some(committed) {
            return Ok(());
        }
        Err(format!("term {} lacks a state that term {} committed", later.counter, earlier.counter))
    }
}
