//! Logic: the table of download jobs and their outstanding requests.

use std::collections::{BTreeMap, BTreeSet};

use sustain_mesh::placement::holdings::Fragment;
use sustain_proto::{NodeId, PackId};

use super::message::Request;
use super::part::{Pack, Part, parts_of};
use super::ranges::Ranges;
use crate::limits;

/// The urgency of a download. Each class has its own requests, so none waits for another's transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// A small pack of a branch's target.
    Urgent,
    /// A large pack of a target, a pack in a list, or any pack of a branch without a target.
    Bulk,
    /// A pack of a staged rebase.
    Staged,
    /// A pack that only other snapshots need.
    Skipped,
    /// The same, while the target is late. It waits until nothing urgent or bulky is left.
    Postponed,
}

impl Class {
    /// The number of requests that may be outstanding to one peer.
    pub(super) fn requests_max(self) -> usize {
        if self <= Self::Bulk { limits::REQUESTS_PER_PEER } else { 1 }
    }
}

const CLASSES: [Class; 5] = [Class::Urgent, Class::Bulk, Class::Staged, Class::Skipped, Class::Postponed];

/// Determines a job's place among the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Priority {
    pub(super) class: Class,
    /// Whether it belongs to a long backlog, which must not hold up other jobs.
    pub(super) is_one_of_many: bool,
}

/// An outstanding request.
#[derive(Debug, Clone)]
pub(super) struct PendingRequest {
    pub(super) from: NodeId,
    pub(super) class: Class,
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
    /// Whether it last answered that it neither has nor expects the part.
    pub(super) is_lacking: bool,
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
    pub(super) priority: Priority,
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
    /// The time until which it waited for other jobs that made progress.
    pub(super) queued_ms: u64,
    /// The last scheduling pass that considered it.
    pass: u64,
    /// The fragments from which the part will be rebuilt, because no peer supplies it.
    pub(super) rebuild: Option<BTreeSet<Fragment>>,
    /// The earliest time to start a rebuild.
    pub(super) rebuild_ms: u64,
    /// Set if this fragment is needed only to rebuild that part.
    pub(super) input_of: Option<Part>,
    /// Whether the driver is building the part.
    pub(super) is_building: bool,
}

type Order = (Class, u32, bool, u64, Part);

impl Job {
    /// Within a class: lowest penalty first, then oldest first. Skipped snapshots are fetched newest first, because
    /// the next target is likely to share their packs.
    fn order(&self) -> Order {
        let Priority { class, is_one_of_many } = self.priority;
        let age = if class >= Class::Skipped { u64::MAX - self.pack.added } else { self.pack.added };
        (class, self.penalty, is_one_of_many, age, self.part)
    }

    /// The time since which it has had its turn and made no progress.
    pub(super) fn idle_since_ms(&self) -> u64 {
        self.progress_ms.max(self.queued_ms)
    }
}

/// All download jobs.
#[derive(Debug, Clone, Default)]
pub(super) struct Jobs {
    all: BTreeMap<Part, Job>,
    order: BTreeSet<Order>,
    requests: BTreeMap<Request, Part>,
    /// The parts that may be being rebuilt from fragments.
    rebuilding: BTreeSet<Part>,
    /// The peer and class of each outstanding request.
    loads: Vec<(Request, NodeId, Class)>,
    next_request: Request,
    pass: u64,
    /// The time at which any job last made progress.
    pub(super) progress_ms: u64,
}

impl Jobs {
    /// Starts a job, unless the part has one. `input_of` is the part to rebuild, if it is needed only for that.
    pub(super) fn begin(
        &mut self,
        now_ms: u64,
        pack: Pack,
        part: Part,
        (priority, input_of): (Priority, Option<Part>),
    ) {
        if let Some(job) = self.all.get_mut(&part) {
            job.input_of = job.input_of.and(input_of);
            return;
        }
        let job = Job {
            part,
            pack,
            priority,
            penalty: 0,
            pending: BTreeMap::new(),
            peers: BTreeMap::new(),
            hinted: BTreeSet::new(),
            sources: Vec::new(),
            epoch: 0,
            sourced_ms: 0,
            progress_ms: now_ms,
            queued_ms: 0,
            pass: 0,
            rebuild: None,
            rebuild_ms: 0,
            input_of,
            is_building: false,
        };
        self.order.insert(job.order());
        self.all.insert(part, job);
    }

    /// Removes a job and its outstanding requests.
    pub(super) fn end(&mut self, part: &Part) -> Option<Job> {
        let job = self.all.remove(part)?;
        self.order.remove(&job.order());
        self.rebuilding.remove(part);
        job.pending.keys().for_each(|request| _ = self.requests.remove(request));
        self.loads.retain(|(request, ..)| !job.pending.contains_key(request));
        Some(job)
    }

    fn reorder(order: &mut BTreeSet<Order>, job: &mut Job, change: impl FnOnce(&mut Job)) {
        let before = job.order();
        change(job);
        if before != job.order() {
            order.remove(&before);
            order.insert(job.order());
        }
    }

    /// Sets a job's penalty; jobs with a higher penalty run later.
    pub(super) fn penalise(&mut self, part: &Part, penalty: u32) {
        if let Some(job) = self.all.get_mut(part) {
            Self::reorder(&mut self.order, job, |job| job.penalty = penalty);
        }
    }

    /// Sets the class of a pack's jobs.
    pub(super) fn classify(&mut self, pack: PackId, class: Class) {
        for (_, job) in self.all.range_mut(parts_of(pack)) {
            Self::reorder(&mut self.order, job, |job| job.priority.class = class);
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

    fn of_class(&self, class: Class, penalty: u32) -> impl Iterator<Item = &Order> {
        let first = *parts_of(PackId::from_bytes([0; 32])).start();
        self.order.range((class, penalty, false, 0, first)..).take_while(move |order| order.0 == class)
    }

    /// Starts a scheduling pass, and returns the first jobs of each class.
    pub(super) fn begin_pass(&mut self) -> Vec<Part> {
        let is_busy = |class| self.of_class(class, 0).next().is_some_and(|(_, penalty, ..)| *penalty == 0);
        let last =
            if is_busy(Class::Urgent) || is_busy(Class::Bulk) { Class::Skipped } else { Class::Postponed };
        let classes = CLASSES.into_iter().filter(|class| *class <= last);
        let active: Vec<Part> = classes
            .flat_map(|class| self.of_class(class, 0).take(limits::JOBS_ACTIVE))
            .map(|order| order.4)
            .collect();
        self.pass += 1;
        for part in &active {
            let Some(job) = self.all.get_mut(part) else { continue };
            if std::mem::replace(&mut job.pass, self.pass) + 1 != self.pass {
                job.queued_ms = self.progress_ms;
            }
        }
        active
    }

    /// The jobs with at least this penalty.
    pub(super) fn penalised(&self, penalty: u32) -> impl Iterator<Item = Part> {
        CLASSES.into_iter().flat_map(move |class| self.of_class(class, penalty)).map(|order| order.4)
    }

    /// The jobs for the parts of a pack.
    pub(super) fn of_pack(&self, pack: PackId) -> impl Iterator<Item = &Job> {
        self.all.range(parts_of(pack)).map(|(_, job)| job)
    }

    /// Records that a part is being rebuilt.
    pub(super) fn begin_rebuild(&mut self, part: Part) {
        self.rebuilding.insert(part);
    }

    /// The number of parts that are being rebuilt.
    pub(super) fn rebuilds(&mut self) -> usize {
        self.rebuilding.retain(|part| self.all.get(part).is_some_and(|job| job.rebuild.is_some()));
        self.rebuilding.len()
    }

    /// All outstanding requests.
    pub(super) fn pending(&self) -> impl Iterator<Item = (Request, &PendingRequest)> {
        let pending =
            |(request, part): (&Request, &Part)| Some((*request, self.all.get(part)?.pending.get(request)?));
        self.requests.iter().filter_map(pending)
    }

    /// Registers a request and returns its number.
    pub(super) fn add_request(&mut self, part: &Part, pending: PendingRequest) -> Option<Request> {
        let job = self.all.get_mut(part)?;
        self.next_request += 1;
        let request = self.next_request;
        self.loads.push((request, pending.from, pending.class));
        job.pending.insert(request, pending);
        self.requests.insert(request, *part);
        Some(request)
    }

    /// Removes a request that has succeeded or failed.
    pub(super) fn finish_request(&mut self, request: Request) -> Option<(&mut Job, PendingRequest)> {
        let part = self.requests.remove(&request)?;
        let pending = self.all.get_mut(&part)?.pending.remove(&request)?;
        self.loads.retain(|(other, ..)| *other != request);
        Some((self.all.get_mut(&part)?, pending))
    }

    pub(super) fn awaits(&self, request: Request) -> bool {
        self.requests.contains_key(&request)
    }

    /// The classes of the outstanding requests to a node.
    pub(super) fn load(&self, node: &NodeId) -> impl Iterator<Item = Class> + Clone {
        self.loads.iter().filter(move |(_, from, _)| from == node).map(|(.., class)| *class)
    }

    /// The total number of outstanding requests.
    pub(super) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }
}
