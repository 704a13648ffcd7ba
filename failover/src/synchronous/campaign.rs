//! A campaign for the leadership of a checkpoint log: from the replicas' promises to a leader and its state.

use sustain_log::limits::REPLICA_BYTES_MAX;
use sustain_log::{
    Chain, Election, Entry, Head, Leader, NoQuorum, Plan, Point, Position, Reply, Request, Voter,
};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, NodeId, Term};

#[derive(Debug, Clone, Copy)]
pub struct Campaign {
    pub term: Term,
    pub(crate) purpose: Purpose,
    /// An operator accepts the loss of data.
    pub is_forced: bool,
}

/// What a candidate wants to lead.
#[derive(Debug, Clone, Copy)]
pub enum Purpose {
    /// A takeover, for which the failover machine proposes this snapshot.
    Restore(SnapshotSummary),
    /// A primary continues from this snapshot of another branch, on an operator's order.
    Switch(SnapshotSummary),
    /// A VM that runs already.
    Running { is_first_boot: bool },
}

/// The outcome of a campaign after which this node may lead the log.
#[derive(Debug, Clone)]
pub struct Elected {
    pub campaign: Campaign,
    pub origin: Origin,
    voters: Vec<Voter>,
    /// The last index that a replica has reported.
    last_index: u64,
}

/// The state from which a term continues.
#[derive(Debug, Clone)]
pub enum Origin {
    /// The state of the VM that runs on this node.
    Running,
    /// A snapshot that includes or replaces the whole log.
    Snapshot(Held),
    /// A snapshot and the entries that follow it.
    Log(Box<Recovery>),
}

/// The log that a takeover fetches from a replica, whose promise keeps it from changing.
#[derive(Debug, Clone)]
pub struct Recovery {
    source: NodeId,
    /// The entries that come from another replica, because the source is a witness.
    head: Option<Head>,
    /// The entries so far. They may begin before `from`, for the replicas that lag.
    chain: Chain,
    /// The restore point of the snapshot that the takeover restores.
    from: Point,
    until: Position,
    fetched_bytes: usize,
}

#[derive(Debug, Clone)]
pub enum NotElected {
    Superseded(Term),
    /// The log continues this snapshot, not the proposed one.
    Propose(Box<SnapshotSummary>),
    NoQuorum(NoQuorum),
    /// A witness knows that this primary has committed more than the other replicas that have answered can restore.
    Stale(NodeId),
    /// The log cannot be fetched, for this reason.
    Fetch(String),
}

impl Campaign {
    /// Whether promises beyond a quorum are worth a wait. A forced takeover loses least with all of them, and a new log
    /// chooses its voters from them.
    pub const fn wants_all_promises(&self) -> bool {
        self.is_forced || matches!(self.purpose, Purpose::Running { .. })
    }

    /// Decides the campaign from the promises so far. The caller must complete the recovery of an [`Origin::Log`].
    pub fn decide(self, election: &Election) -> Result<Elected, NotElected> {
        let elected =
            |origin, voters| Elected { campaign: self, origin, voters, last_index: election.last_index() };
        let proposed = match self.purpose {
            Purpose::Restore(proposed) => proposed,
            Purpose::Switch(chosen) => {
                let voters = election.begin(false).map_err(NotElected::NoQuorum)?;
                return Ok(elected(Origin::Snapshot(Held { term: chosen.term, seq: chosen.seq }), voters));
            }
            Purpose::Running { is_first_boot } => {
                let voters = election.begin(is_first_boot).map_err(NotElected::NoQuorum)?;
                return Ok(elected(Origin::Running, voters));
            }
        };
        let (plan, voters) =
            election.decide(&proposed).map_err(|why| match election.witnessed_primary() {
                Some(primary) if why == NoQuorum::NoSnapshot => NotElected::Stale(primary),
                _ => NotElected::NoQuorum(why),
            })?;
        let origin = match plan {
            Plan::Restore => Origin::Snapshot(Held { term: proposed.term, seq: proposed.seq }),
            Plan::Propose(snapshot) => return Err(NotElected::Propose(Box::new(snapshot))),
            Plan::Replay { source, from, until } => {
                let chain = Chain::new(election.fetch_start(&from));
                let head = election.head();
                Origin::Log(Box::new(Recovery { source, head, chain, from, until, fetched_bytes: 0 }))
            }
        };
        Ok(elected(origin, voters))
    }
}

impl Recovery {
    /// The replica that has the next entries, and the last index to take from it.
    fn part(&self) -> Head {
        match self.head {
            Some(head) if self.chain.last().index < head.until => head,
            _ => Head { source: self.source, until: u64::MAX },
        }
    }

    /// The replica that gets the next request.
    pub fn source(&self) -> NodeId {
        self.part().source
    }

    /// The next request for the source, until the log is complete.
    pub fn next_request(&self, term: Term) -> Option<Request> {
        let last = self.chain.last();
        if last == self.until {
            return None;
        }
        Some(Request::Fetch { term, after: last.index })
    }

    /// Adds the entries in the source's reply to the log.
    pub fn receive(&mut self, reply: Reply) -> Result<(), NotElected> {
        let mut entries = match reply {
            Reply::Entries(entries) => entries,
            Reply::Superseded(greater) => return Err(NotElected::Superseded(greater)),
            Reply::Failed(why) => return Err(NotElected::Fetch(why)),
            _ => return Err(NotElected::Fetch("the reply is unexpected".to_owned())),
        };
        entries.retain(|entry| entry.position().index <= self.part().until);
        let before = self.chain.last().index;
        self.fetched_bytes += entries.iter().map(|entry| entry.payload().len() + 1).sum::<usize>();
        let is_intact = entries.into_iter().all(|entry| self.chain.put(entry));
        let last = self.chain.last().index;
        // A replica takes twice its bound in sealed chunks, and one more message before it is full.
        let is_within = last <= self.until.index && self.fetched_bytes <= 3 * REPLICA_BYTES_MAX;
        if !is_intact || !is_within || last <= before {
            return Err(NotElected::Fetch("the entries do not form the promised log".to_owned()));
        }
        Ok(())
    }
}

impl Elected {
    /// The entries that a takeover replays after its snapshot, or none if the VM runs already.
    pub fn tail(&self) -> Option<Vec<Entry>> {
        match &self.origin {
            Origin::Running => None,
            Origin::Snapshot(_) => Some(Vec::new()),
            Origin::Log(log) => {
                let tail =
                    log.chain.entries().filter(|entry| entry.position().index > log.from.position.index);
                Some(tail.cloned().collect())
            }
        }
    }

    /// Builds the leader of the term. `used_index` is the greatest index that any leader of this process has used.
    pub fn into_leader(self, now_ms: u64, used_index: u64) -> Leader {
        let term = self.campaign.term;
        let last_index = self.last_index.max(used_index);
        match self.origin {
            Origin::Running => Leader::new(now_ms, term, self.voters, last_index),
            Origin::Snapshot(snapshot) => {
                let mut leader = Leader::new(now_ms, term, self.voters, last_index);
                leader.restart_at(snapshot);
                leader
            }
            Origin::Log(log) => Leader::continuing(now_ms, term, self.voters, log.chain),
        }
    }
}
