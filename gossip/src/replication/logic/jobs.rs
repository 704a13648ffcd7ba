//! Logic: the table of download jobs and their outstanding requests.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::NodeId;

use super::message::Request;
use super::part::{Pack, Part};
use super::ranges::Ranges;
use crate::limits;
use crate::placement::holdings::Fragment;

/// An outstanding request.
#[derive(Debug, Clone)]
pub(super) struct PendingRequest {
    pub(super) from: NodeId,
    /// The requested or granted range; `None` while the peer has yet to choose it.
    pub(super) range: Option<(u64, u64)>,
    pub(super) deadline_ms: u64,
    /// The peer has since announced more data, so a refusal of this request is stale.
    pub(super) is_overtaken: bool,
}

/// The state of one peer as a source of a part.
#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    /// The ranges that it announced, and when.
    pub(super) has: Option<(Ranges, u64)>,
    pub(super) failures: u32,
    pub(super) not_before_ms: u64,
    /// Whether it delivered the last request.
    pub(super) is_supplying: bool,
    /// Whether it sent wrong bytes.
    pub(super) sent_wrong_bytes: bool,
}

/// A node that may have a part, and the time without progress after which it is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) node: NodeId,
    pub(super) after_ms: u64,
    /// Whether the source chooses the range.
    pub(super) chooses: bool,
}

/// The download of one part.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) part: Part,
    pub(super) pack: Pack,
    /// How often the job was moved behind the others for lack of progress.
    pub(super) penalty: u32,
    pub(super) pending: BTreeMap<Request, PendingRequest>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// Nodes that peers redirected to.
    pub(super) hinted: BTreeSet<NodeId>,
    pub(super) sources: Vec<Source>,
    /// The replicator's epoch when the sources were computed.
    pub(super) epoch: u64,
    pub(super) sourced_ms: u64,
    pub(super) progress_ms: u64,
    /// The fragments from which the part will be rebuilt, because no peer supplies it.
    pub(super) rebuild: Option<BTreeSet<Fragment>>,
    /// The earliest time to start a rebuild.
    pub(super) rebuild_ms: u64,
    /// Set if this fragment is needed only to rebuild that part.
    pub(super) input_of: Option<Part>,
    /// Whether the driver is building the part.
    pub(super) is_building: bool,
}

type Order = (u32, u64, Part);

/// All download jobs.
#[derive(Debug, Clone, Default)]
pub(super) struct Jobs {
    all: BTreeMap<Part, Job>,
    order: BTreeSet<Order>,
    requests: BTreeMap<Request, Part>,
    loads: BTreeMap<NodeId, usize>,
    next_request: Request,
}

impl Jobs {
    pub(super) fn begin(&mut self, now_ms: u64, pack: Pack, part: Part, input_of: Option<Part>) {
        if let Some(job) = self.all.get_mut(&part) {
            job.input_of = job.input_of.and(input_of);
            return;
        }
        let job = Job {
            part,
            pack,
            penalty: 0,
            pending: BTreeMap::new(),
            peers: BTreeMap::new(),
            hinted: BTreeSet::new(),
            sources: Vec::new(),
            epoch: 0,
            sourced_ms: 0,
            progress_ms: now_ms,
            rebuild: None,
            rebuild_ms: 0,
            input_of,
            is_building: false,
        };
        self.order.insert((0, pack.added, part));
        self.all.insert(part, job);
    }

    /// Removes a job and its outstanding requests.
    pub(super) fn end(&mut self, part: &Part) -> Option<Job> {
        let job = self.all.remove(part)?;
        self.order.remove(&(job.penalty, job.pack.added, job.part));
        for (request, pending) in &job.pending {
            self.requests.remove(request);
            self.unload(pending.from);
        }
        Some(job)
    }

    /// Sets a job's penalty; jobs with a higher penalty run later.
    pub(super) fn penalise(&mut self, part: &Part, penalty: u32) {
        if let Some(job) = self.all.get_mut(part) {
            self.order.remove(&(job.penalty, job.pack.added, *part));
            job.penalty = penalty;
            self.order.insert((job.penalty, job.pack.added, *part));
        }
    }

    /// Lets stalled jobs retry a node that is alive again.
    pub(super) fn on_node_alive(&mut self, node: &NodeId) {
        for job in self.all.values_mut().filter(|job| job.penalty > 0) {
            job.peers.remove(node);
            job.rebuild_ms = 0;
        }
    }

    pub(super) fn get(&self, part: &Part) -> Option<&Job> {
        self.all.get(part)
    }

    pub(super) fn get_mut(&mut self, part: &Part) -> Option<&mut Job> {
        self.all.get_mut(part)
    }

    /// The job that a request belongs to.
    pub(super) fn of(&mut self, request: Request) -> Option<&mut Job> {
        self.all.get_mut(self.requests.get(&request)?)
    }

    /// The jobs to run now: lowest penalty first, then oldest first.
    pub(super) fn active(&self) -> Vec<Part> {
        self.order.iter().take(limits::JOBS_ACTIVE).map(|(.., part)| *part).collect()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Job> {
        self.all.values()
    }

    /// Registers a request and returns its number.
    pub(super) fn add_request(&mut self, part: &Part, pending: PendingRequest) -> Option<Request> {
        let job = self.all.get_mut(part)?;
        self.next_request += 1;
        let request = self.next_request;
        *self.loads.entry(pending.from).or_default() += 1;
        job.pending.insert(request, pending);
        self.requests.insert(request, *part);
        Some(request)
    }

    /// Removes a request that has succeeded or failed.
    pub(super) fn finish_request(&mut self, request: Request) -> Option<(&mut Job, PendingRequest)> {
        let part = self.requests.remove(&request)?;
        let pending = self.all.get_mut(&part)?.pending.remove(&request)?;
        self.unload(pending.from);
        Some((self.all.get_mut(&part)?, pending))
    }

    fn unload(&mut self, from: NodeId) {
        if let Some(load) = self.loads.get_mut(&from) {
            *load = load.saturating_sub(1);
            if *load == 0 {
                self.loads.remove(&from);
            }
        }
    }

    pub(super) fn awaits(&self, request: Request) -> bool {
        self.requests.contains_key(&request)
    }

    /// The number of outstanding requests to a node.
    pub(super) fn load(&self, node: &NodeId) -> usize {
        self.loads.get(node).copied().unwrap_or(0)
    }

    /// The total number of outstanding requests.
    pub(super) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }
}
