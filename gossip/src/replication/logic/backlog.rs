//! Logic: the missing parts of lists that wait for a download job.
//!
//! A joining node may lack hundreds of thousands of parts. Only a few of each service have a job at a time, so one
//! service's initial replication does not hold up another's snapshots.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{PackId, ServiceName};

use super::jobs::Class;
use super::part::{Part, parts_of};
use crate::limits;

/// The waiting parts of one service and class, oldest first, and those whose jobs are running.
#[derive(Debug, Clone)]
struct Queue {
    service: ServiceName,
    class: Class,
    waiting: BTreeSet<(u64, Part)>,
    running: BTreeSet<Part>,
}

/// A part that gets a job now.
pub(super) struct Admitted {
    pub(super) part: Part,
    /// Whether more parts wait behind it. Short queues are served first.
    pub(super) is_one_of_many: bool,
}

/// The waiting parts.
#[derive(Debug, Clone, Default)]
pub(super) struct Backlog {
    queues: BTreeMap<u32, Queue>,
    /// The queue of each part, and its age.
    places: BTreeMap<Part, (u32, u64)>,
}

impl Backlog {
    pub(super) fn push(&mut self, service: &ServiceName, class: Class, added: u64, part: Part) {
        let known = self.queues.iter().find(|(_, queue)| (&queue.service, queue.class) == (service, class));
        let unused = || (0..).find(|number| !self.queues.contains_key(number)).unwrap_or_default();
        let number = known.map_or_else(unused, |(number, _)| *number);
        let queue = self.queues.entry(number).or_insert_with(|| Queue {
            service: service.clone(),
            class,
            waiting: BTreeSet::new(),
            running: BTreeSet::new(),
        });
        queue.waiting.insert((added, part));
        self.places.insert(part, (number, added));
    }

    /// Removes all parts of a pack.
    pub(super) fn remove(&mut self, pack: PackId) {
        while let Some((&part, &(number, added))) = self.places.range(parts_of(pack)).next() {
            self.places.remove(&part);
            if let Some(queue) = self.queues.get_mut(&number) {
                queue.waiting.remove(&(added, part));
            }
        }
    }

    /// Takes the next parts of each queue. `is_running` tells whether a part has a job that has not stalled.
    pub(super) fn admit(&mut self, is_running: impl Fn(&Part) -> bool) -> Vec<Admitted> {
        let mut admitted = Vec::new();
        self.queues.retain(|_, queue| {
            queue.running.retain(&is_running);
            while queue.running.len() < limits::JOBS_ACTIVE {
                let Some((_, part)) = queue.waiting.pop_first() else { break };
                self.places.remove(&part);
                queue.running.insert(part);
                admitted.push(Admitted { part, is_one_of_many: queue.waiting.len() > limits::JOBS_ACTIVE });
            }
            !queue.running.is_empty()
        });
        admitted
    }

    /// Whether a service's snapshots lack more parts than have jobs at once.
    pub(super) fn is_long(&self, service: &ServiceName) -> bool {
        let mut queues = self.queues.values().filter(|queue| queue.service == *service);
        queues.any(|queue| queue.class == Class::Bulk && queue.waiting.len() > limits::JOBS_ACTIVE)
    }

    pub(super) fn contains(&self, part: &Part) -> bool {
        self.places.contains_key(part)
    }

    pub(super) fn len(&self) -> usize {
        self.places.len()
    }
}
