//! Logic: orders disk jobs. The jobs for one part run one at a time, in order. Pending syncs are batched.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::replication::logic::Part;

/// A job for one part. `O` is the driver's context for opening it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Job<O> {
    /// Prepare to receive the part.
    Open(O),
    /// Sync the part.
    Sync,
    /// Build the part from these parts.
    Make(Vec<Part>),
    /// Remove the part.
    Drop,
}

/// A job, or a batch of jobs, that may start.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Start<O> {
    /// Sync these parts together.
    Sync(Vec<Part>),
    /// Remove these parts.
    Drop(Vec<Part>),
    /// Prepare to receive a part.
    Open(Part, O),
    /// Build a part from these parts.
    Make(Part, Vec<Part>),
}

/// The pending and running disk jobs.
#[derive(Debug)]
pub(super) struct DiskQueue<O> {
    queues: BTreeMap<Part, VecDeque<Job<O>>>,
    /// Parts with a running job.
    busy: BTreeSet<Part>,
    /// The number of running builds that read each part.
    read: BTreeMap<Part, usize>,
    /// The inputs of each running build.
    making: BTreeMap<Part, Vec<Part>>,
    is_syncing: bool,
    makes_max: usize,
}

impl<O> DiskQueue<O> {
    /// Creates an empty queue that runs at most `makes_max` builds at once.
    pub(super) fn new(makes_max: usize) -> Self {
        Self {
            queues: BTreeMap::new(),
            busy: BTreeSet::new(),
            read: BTreeMap::new(),
            making: BTreeMap::new(),
            is_syncing: false,
            makes_max,
        }
    }

    /// Queues a job after all earlier jobs for the same part.
    pub(super) fn push(&mut self, part: Part, work: Job<O>) {
        self.queues.entry(part).or_default().push_back(work);
    }

    fn may_begin(&self, part: &Part, work: &Job<O>) -> bool {
        !self.busy.contains(part)
            && match work {
                Job::Open(_) => true,
                Job::Sync => !self.is_syncing,
                Job::Make(_) => self.making.len() < self.makes_max,
                Job::Drop => !self.read.contains_key(part),
            }
    }

    /// Returns the jobs that may start. The driver reports each through [`done`](Self::done).
    pub(super) fn begin(&mut self) -> Vec<Start<O>> {
        let (mut starts, mut syncs, mut drops) = (Vec::new(), Vec::new(), Vec::new());
        let parts: Vec<Part> = self.queues.keys().copied().collect();
        for part in parts {
            let Some(work) = self.queues.get(&part).and_then(VecDeque::front) else { continue };
            if !self.may_begin(&part, work) {
                continue;
            }
            let Some(work) = self.queues.get_mut(&part).and_then(VecDeque::pop_front) else { continue };
            self.busy.insert(part);
            match work {
                Job::Sync => syncs.push(part),
                Job::Drop => drops.push(part),
                Job::Make(from) => {
                    from.iter().for_each(|part| *self.read.entry(*part).or_default() += 1);
                    self.making.insert(part, from.clone());
                    starts.push(Start::Make(part, from));
                }
                Job::Open(opening) => starts.push(Start::Open(part, opening)),
            }
        }
        if !drops.is_empty() {
            starts.push(Start::Drop(drops));
        }
        if !syncs.is_empty() {
            self.is_syncing = true;
            starts.push(Start::Sync(syncs));
        }
        starts
    }

    /// Records that a part's job ended, successfully or not.
    pub(super) fn done(&mut self, part: &Part) {
        self.busy.remove(part);
        for from in self.making.remove(part).unwrap_or_default() {
            if let Some(count) = self.read.get_mut(&from) {
                *count -= 1;
                if *count == 0 {
                    self.read.remove(&from);
                }
            }
        }
        if self.queues.get(part).is_some_and(VecDeque::is_empty) {
            self.queues.remove(part);
        }
    }

    /// Records that a batch of syncs ended, successfully or not.
    pub(super) fn synced(&mut self, parts: &[Part]) {
        self.is_syncing = false;
        parts.iter().for_each(|part| self.done(part));
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::PackId;

    use super::*;
    use crate::replication::logic::Which;

    fn part(number: u8) -> Part {
        Part { pack: PackId::from_bytes([number; 32]), which: Which::Whole }
    }

    fn disk_queue() -> DiskQueue<()> {
        DiskQueue::new(1)
    }

    #[test]
    fn pending_syncs_are_batched_after_the_running_one() {
        let mut disk_queue = disk_queue();
        disk_queue.push(part(1), Job::Sync);
        assert_eq!(disk_queue.begin(), [Start::Sync(vec![part(1)])]);
        disk_queue.push(part(2), Job::Sync);
        disk_queue.push(part(3), Job::Sync);
        assert_eq!(disk_queue.begin(), []);
        disk_queue.synced(&[part(1)]);
        assert_eq!(disk_queue.begin(), [Start::Sync(vec![part(2), part(3)])]);
        disk_queue.synced(&[part(2), part(3)]);
        assert!(disk_queue.queues.is_empty() && disk_queue.busy.is_empty());
    }

    #[test]
    fn sync_removal_and_reopening_of_a_part_run_in_order() {
        let mut disk_queue = disk_queue();
        for work in [Job::Sync, Job::Drop, Job::Open(())] {
            disk_queue.push(part(1), work);
        }
        disk_queue.push(part(2), Job::Drop);
        assert_eq!(disk_queue.begin(), [Start::Drop(vec![part(2)]), Start::Sync(vec![part(1)])]);
        disk_queue.synced(&[part(1)]);
        assert_eq!(disk_queue.begin(), [Start::Drop(vec![part(1)])]);
        assert_eq!(disk_queue.begin(), []);
        disk_queue.done(&part(1));
        assert_eq!(disk_queue.begin(), [Start::Open(part(1), ())]);
    }

    #[test]
    fn the_inputs_of_a_build_are_removed_only_after_it() {
        let mut disk_queue = disk_queue();
        disk_queue.push(part(1), Job::Make(vec![part(2), part(3)]));
        disk_queue.push(part(4), Job::Make(vec![part(2)]));
        assert_eq!(disk_queue.begin(), [Start::Make(part(1), vec![part(2), part(3)])]);
        disk_queue.push(part(2), Job::Drop);
        assert_eq!(
            disk_queue.begin(),
            [],
            "builds run one at a time, and the next one reads the part to be removed"
        );
        disk_queue.done(&part(1));
        // The removal was queued first, but no build had started to read the part.
        let both = [Start::Make(part(4), vec![part(2)]), Start::Drop(vec![part(2)])];
        assert_eq!(disk_queue.begin(), both);
    }
}
