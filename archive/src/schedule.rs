//! Logic: decides when a node uploads a service, and how old the service's archive is.

use serde::{Deserialize, Serialize};
use sustain_proto::{Held, NodeId, ServiceName, SnapshotId, Term};

use crate::history::{Histories, History, Namesake};
use crate::layout::Summary;
use crate::limits;
use crate::standing::Standing;
use crate::upload::Unpruned;

/// A node's clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// The milliseconds since 1970, which may be wrong.
    pub wall_ms: u64,
    /// The milliseconds since some moment in the life of this process.
    pub monotonic_ms: u64,
}

/// How often a node uploads.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    /// The time between two uploads.
    pub every_ms: u64,
    /// The age above which the archive is a problem.
    pub stale_ms: u64,
}

impl Schedule {
    /// The time between two looks at the archive.
    #[must_use]
    pub fn poll_ms(self) -> u64 {
        (self.every_ms / 4).min(limits::POLL_MS_MAX)
    }

    /// Whether it is a node's turn to upload. The primary and the last uploader are due after the interval, and any
    /// other node two polls later. A head from another term or from a copy of the cluster postpones nothing.
    #[must_use]
    pub fn is_due(self, histories: &Histories, standing: &Standing, record: &Record, now_ms: u64) -> bool {
        let Some(own) = histories.of(&standing.members) else { return true };
        let head = &own.head;
        let is_uploader = head.node == standing.node;
        let takes_back = histories.owner() != Some(own) && histories.may_own(standing);
        let resumes = is_uploader && record.failing.is_some();
        if head.is_deleted || takes_back || resumes || standing.differs_from(head) {
            return true;
        }
        let wait_ms = if standing.is_primary() || is_uploader {
            self.every_ms - self.poll_ms() / 2
        } else {
            self.every_ms.saturating_add(2 * self.poll_ms())
        };
        let since_ms = head.began_ms.min(standing.outdated_ms(head).unwrap_or(u64::MAX));
        // A head from the future must not postpone uploads until then.
        now_ms.abs_diff(since_ms) >= wait_ms
    }
}

/// Another cluster that writes to the series of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rival {
    /// The node that made its last upload.
    pub node: NodeId,
    /// Whether `recover` returns its snapshot.
    pub is_owner: bool,
}

/// What a node remembers about the archive of one service, also across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// When this node began to expect the service in the archive.
    expected_ms: u64,
    /// When the service last had no newer state than the one that `recover` returns.
    current_ms: Option<u64>,
    /// The snapshot that `recover` returns.
    latest: Option<SnapshotId>,
    /// The term in which this cluster has uploaded it.
    term: Option<Term>,
    /// Since when this node's attempts have failed, and the last error.
    pub failing: Option<(u64, String)>,
    /// Whether the last verification on this node has found damage.
    pub is_damaged: bool,
    /// Whether the archive records damage that an upload has found and could not repair.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_recorded_damage: bool,
    rival: Option<Rival>,
    /// Why this node's last upload has left expired snapshots in the archive.
    pub unpruned: Option<Unpruned>,
    /// When this process learnt `current_ms`.
    #[serde(skip)]
    learnt: Option<Learnt>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Learnt {
    monotonic_ms: u64,
    age_ms: u64,
}

impl Record {
    /// The record of a service of which nothing is known.
    #[must_use]
    pub const fn new(now_ms: u64) -> Self {
        Self {
            expected_ms: now_ms,
            current_ms: None,
            latest: None,
            term: None,
            failing: None,
            is_damaged: false,
            has_recorded_damage: false,
            rival: None,
            unpruned: None,
            learnt: None,
        }
    }

    /// Records a failed attempt.
    pub fn fail(&mut self, now_ms: u64, error: String) {
        let since_ms = self.failing.as_ref().map_or(now_ms, |(since_ms, _)| *since_ms);
        self.failing = Some((since_ms, error));
    }

    /// Records what the archive has now.
    pub fn observe(&mut self, histories: &Histories, standing: &Standing, schedule: Schedule, now: Now) {
        let owner = histories.owner().filter(|owner| !owner.head.is_deleted);
        let current_ms = owner.and_then(|owner| self.current_ms_of(owner, standing));
        if current_ms != self.current_ms || self.learnt.is_none() {
            let age_ms = now.wall_ms.saturating_sub(current_ms.unwrap_or(now.wall_ms));
            self.learnt = Some(Learnt { monotonic_ms: now.monotonic_ms, age_ms });
        }
        self.current_ms = current_ms;
        self.latest = owner.map(|owner| owner.head.latest);
        self.term = owner.filter(|it| it.is_of(&standing.members)).and_then(|it| Some(it.head.branch?.term));
        self.rival =
            rival(histories, standing, |head| now.wall_ms.abs_diff(head.began_ms) <= schedule.stale_ms);
    }

    /// Records what another series with the service's name means for the service's own. This follows each
    /// [`Record::observe`].
    pub fn compare(&mut self, own: Namesake<'_>, other: Namesake<'_>, schedule: Schedule, now: Now) {
        let Some(writer) = other.histories.owner() else { return };
        let node = writer.head.node;
        let is_writing =
            !writer.head.is_deleted && now.wall_ms.abs_diff(writer.head.began_ms) <= schedule.stale_ms;
        let is_copy = own
            .histories
            .owner()
            .is_some_and(|it| !it.is_of(&writer.members) && it.is_older_than_head_of(writer));
        if other.prevails_over(own) {
            self.rival = Some(Rival { node, is_owner: true });
        } else if own.prevails_over(other) && is_writing && is_copy {
            self.rival.get_or_insert(Rival { node, is_owner: false });
        }
    }

    /// When a head was last the service's newest state. A replaced primary may not have known of its successor, so its
    /// word counts only as far as this node has followed it, or has the snapshot on its own branch.
    fn current_ms_of(&self, owner: &History, standing: &Standing) -> Option<u64> {
        let head = &owner.head;
        if !owner.is_of(&standing.members) || standing.is_superseded_by(head) {
            return Some(head.current_ms);
        }
        if !standing.differs_from(head) {
            return Some(head.current_ms.min(standing.outdated_ms(head).unwrap_or(u64::MAX)));
        }
        let Some(branch) = head.branch else {
            return Some(head.current_ms.min(self.current_ms.unwrap_or(u64::MAX)));
        };
        let followed_ms = if self.term == Some(branch.term) { self.current_ms } else { None };
        let is_on_branch =
            standing.branch.iter().any(|it| Held { term: it.term, seq: it.seq } == branch.position);
        Some(followed_ms.max(is_on_branch.then_some(branch.time_ms))?.min(head.current_ms))
    }

    /// Describes the archive of the service. Its age grows with the monotonic clock even if the other goes back.
    #[must_use]
    pub fn report(&self, service: &ServiceName, schedule: Schedule, now: Now) -> ArchivedService {
        let is_long_ago = |time_ms: u64| now.wall_ms.abs_diff(time_ms) > schedule.stale_ms;
        let keeps_failing = self.failing.as_ref().is_some_and(|(since_ms, _)| is_long_ago(*since_ms));
        let least_ms =
            self.learnt.map_or(0, |it| it.age_ms + now.monotonic_ms.saturating_sub(it.monotonic_ms));
        let age_ms = self.current_ms.map(|current_ms| now.wall_ms.saturating_sub(current_ms).max(least_ms));
        let is_old =
            is_long_ago(self.current_ms.unwrap_or(self.expected_ms)) || age_ms > Some(schedule.stale_ms);
        let is_damaged = self.is_damaged || self.has_recorded_damage;
        ArchivedService {
            service: service.clone(),
            latest: self.latest,
            age_ms,
            is_damaged,
            is_stale: is_damaged || keeps_failing || is_old || self.rival.is_some_and(|it| it.is_owner),
            error: self.failing.as_ref().map(|(_, error)| error.clone()),
            rival: self.rival,
            unpruned: self.unpruned,
        }
    }
}

/// Finds another cluster that owns the series, or that has recently written beside this one.
fn rival(histories: &Histories, standing: &Standing, is_recent: impl Fn(&Summary) -> bool) -> Option<Rival> {
    let owner = histories.owner()?;
    let own = histories.of(&standing.members);
    if own != Some(owner) {
        // A recovered cluster is about to continue the history of one that is presumably gone.
        let is_successor = own.is_none() && histories.may_own(standing);
        return (!is_successor).then_some(Rival { node: owner.head.node, is_owner: true });
    }
    let is_rival = |other: &&History| histories.is_displaced(other) && owner.is_older_than_head_of(other);
    let mut others = histories.all().iter().filter(is_rival);
    let other =
        others.find(|it| !it.is_of(&standing.members) && !it.head.is_deleted && is_recent(&it.head))?;
    Some(Rival { node: other.head.node, is_owner: false })
}

/// The state of one service's archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedService {
    /// The service.
    pub service: ServiceName,
    /// The snapshot that `recover` returns, when this node last looked.
    #[serde(skip)]
    pub latest: Option<SnapshotId>,
    /// The time since the service last had no newer state; none if the archive has no state of a known age.
    pub age_ms: Option<u64>,
    /// Whether that time, or the time for which attempts have failed, exceeds the limit, or the archive is damaged, or
    /// another cluster owns it.
    pub is_stale: bool,
    /// Whether an upload, or the last verification on this node, has found damage that remains.
    pub is_damaged: bool,
    /// Why this node's last attempt failed.
    pub error: Option<String>,
    /// Another cluster that archives the same service there.
    pub rival: Option<Rival>,
    /// Why this node's last upload has pruned nothing.
    pub unpruned: Option<Unpruned>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Branch;
    use crate::standing::Lead;

    const MINUTE_MS: u64 = 60_000;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// The first minute at which a node is due, after node 1 began an upload at `began_minute`.
    fn due_minute(own: u8, primary: u8, has_failed: bool, began_minute: u64) -> u64 {
        let term = Term { counter: 1, node: node(primary), nonce: 0 };
        let head = Summary {
            latest: SnapshotId::from_bytes([0; 32]),
            node: node(1),
            began_ms: began_minute * MINUTE_MS,
            current_ms: 0,
            is_deleted: false,
            branch: Some(Branch { term, greatest_term: term, position: Held { term, seq: 1 }, time_ms: 0 }),
        };
        let histories = Histories::default().with_summary(Some(head));
        let standing = Standing {
            node: node(own),
            members: [1, 2, 3].map(node).into(),
            lead: Lead::Running { term, has_majority: true },
            branch: Vec::new(),
            is_current: true,
        };
        let mut record = Record::new(0);
        if has_failed {
            record.fail(0, "a prune failed".to_owned());
        }
        let schedule = Schedule { every_ms: 60 * MINUTE_MS, stale_ms: 0 };
        (0..1_000).find(|minute| schedule.is_due(&histories, &standing, &record, minute * MINUTE_MS)).unwrap()
    }

    #[test]
    fn a_standby_steps_in_only_after_the_primary_and_the_last_uploader() {
        assert_eq!(due_minute(1, 3, false, 0), 58);
        assert_eq!(due_minute(2, 2, false, 0), 58);
        assert_eq!(due_minute(2, 3, true, 0), 70);
        assert_eq!(due_minute(1, 3, true, 0), 0, "unfinished work is resumed");
        assert_eq!(due_minute(1, 1, false, 500_000), 0, "a wrong clock delays nothing");
    }

    #[test]
    fn an_archive_is_stale_if_it_is_absent_old_or_failing_for_too_long() {
        let is_stale = |record: &Record, wall_ms| {
            let schedule = Schedule { every_ms: 0, stale_ms: 100 };
            record.report(&"mail".parse().unwrap(), schedule, Now { wall_ms, monotonic_ms: 0 }).is_stale
        };
        let mut record = Record::new(1_000);
        assert!(!is_stale(&record, 1_100) && is_stale(&record, 1_101));
        record.current_ms = Some(2_000);
        assert!(!is_stale(&record, 2_100) && is_stale(&record, 2_101));
        assert!(is_stale(&record, 1_899), "a date in the future says nothing");
        record.fail(1_950, "a prune failed".to_owned());
        record.fail(2_040, "a prune failed".to_owned());
        assert!(!is_stale(&record, 2_050) && is_stale(&record, 2_051));
    }

    #[test]
    fn the_record_is_frozen() {
        let records = [Unpruned::UnknownRetention, Unpruned::Denied].map(|unpruned| Record {
            expected_ms: 5,
            current_ms: Some(6),
            latest: Some(SnapshotId::from_bytes([0x33; 32])),
            term: Some(Term { counter: 3, node: node(0x11), nonce: 300 }),
            failing: Some((7, "full".to_owned())),
            is_damaged: true,
            has_recorded_damage: false,
            rival: Some(Rival { node: node(2), is_owner: true }),
            unpruned: Some(unpruned),
            learnt: None,
        });
        crate::frozen::assert_values(
            "archive-state",
            &records,
            |value| serde_json::to_vec(value).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }
}
