//! What clients may rely on (P34): which snapshot has what they did, and what became of it.

use serde::{Deserialize, Serialize};
use sustain_proto::Held;

use super::Driver;

/// What became of what was done before a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum Fate {
    /// The service that runs now has it, and so have enough other nodes.
    Durable {
        /// Losses of nodes that it survives now, besides the server's.
        survives: u32,
    },
    /// The service that runs now has it, as far as is known, and would lose it with its server.
    Pending,
    /// The service goes on from an older state. What was done may come back by a merge; until then it did not happen.
    Parted,
}

impl Driver {
    /// The first snapshot that has all that the service has done until now.
    pub(crate) fn mark(&self) -> Result<Held, String> {
        let reign = self.machine.state().reign().filter(|_| self.machine.serves());
        let next = reign.and_then(|reign| Some(Held { term: reign.term, seq: self.vm.next_seq()? }));
        next.ok_or_else(|| "the service does not run here now".to_owned())
    }

    /// What became of a snapshot, by what the server that is followed has said last.
    pub(crate) fn fate(&self, mark: Held) -> Fate {
        let lineage = self.merger.forks.lineage(self.machine.lineage());
        let has = |term, seq| {
            lineage.contains(&term, seq, &mark.term, mark.seq)
                || self.machine.includes(Held { term, seq }, mark)
        };
        // Of a newer server than the one that is known here it can't be said yet.
        let Some(server) = self.machine.following().filter(|server| *server >= mark.term) else {
            return Fate::Pending;
        };
        let now_ms = self.clock.now_ms();
        let said = self.machine.watermark().filter(|said| said.term == server);
        match said.and_then(|said| Some((said.durable?.1, said.level))) {
            Some((seq, survives)) if has(server, seq) => Fate::Durable { survives },
            _ if has(server, u64::MAX) => Fate::Pending,
            // The mark may belong to the branch that is about to win.
            _ if self.machine.rival(now_ms).is_some() || self.machine.awaits_better_branch(now_ms) => {
                Fate::Pending
            }
            _ => Fate::Parted,
        }
    }
}
