//! Logic: decides when a node uploads a service, and when its archive is stale.

use serde::{Deserialize, Serialize};
use sustain_archive::internal::Summary;
use sustain_proto::{NodeId, ServiceName, SnapshotId};

use crate::limits;

/// The time between two looks at the archive.
pub(super) fn poll_ms(every_ms: u64) -> u64 {
    (every_ms / 4).min(limits::ARCHIVE_POLL_MS_MAX)
}

/// One node's turn to upload a service. The nodes coordinate only through the archive's summary.
pub(super) struct Turn {
    pub(super) node: NodeId,
    pub(super) is_primary: bool,
    /// Whether this node's last attempt has failed.
    pub(super) has_failed: bool,
    pub(super) every_ms: u64,
}

impl Turn {
    /// The primary and the last uploader are due after the interval. Any other node steps in two polls later.
    pub(super) fn is_due(&self, summary: Option<&Summary>, now_ms: u64) -> bool {
        let Some(summary) = summary else { return true };
        let is_own = summary.node == self.node;
        if summary.is_deleted || (is_own && self.has_failed) {
            return true;
        }
        let poll_ms = poll_ms(self.every_ms);
        let wait_ms = if self.is_primary || is_own {
            self.every_ms - poll_ms / 2
        } else {
            self.every_ms.saturating_add(2 * poll_ms)
        };
        // A summary from the future must not postpone uploads until then.
        now_ms.abs_diff(summary.began_ms) >= wait_ms
    }
}

/// What a node remembers about the archive of one service, also across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// When this node began to expect the service in the archive.
    expected_ms: u64,
    /// When the archive last had the service's newest snapshot.
    pub(super) current_ms: Option<u64>,
    /// The archive's newest snapshot when this node last read its summary.
    pub(super) latest: Option<SnapshotId>,
    /// Since when this node's attempts have failed, and the last error.
    pub(super) failing: Option<(u64, String)>,
    /// Whether the last verification on this node has found damage.
    pub(super) is_damaged: bool,
}

impl Record {
    pub(super) const fn new(now_ms: u64) -> Self {
        Self { expected_ms: now_ms, current_ms: None, latest: None, failing: None, is_damaged: false }
    }

    pub(super) fn fail(&mut self, now_ms: u64, error: String) {
        let since_ms = self.failing.as_ref().map_or(now_ms, |(since_ms, _)| *since_ms);
        self.failing = Some((since_ms, error));
    }

    pub(super) fn report(&self, service: &ServiceName, stale_ms: u64, now_ms: u64) -> ArchivedService {
        let is_long_ago = |time_ms: u64| now_ms.saturating_sub(time_ms) > stale_ms;
        let keeps_failing = self.failing.as_ref().is_some_and(|(since_ms, _)| is_long_ago(*since_ms));
        ArchivedService {
            service: service.clone(),
            latest: self.latest,
            age_ms: self.current_ms.map(|current_ms| now_ms.saturating_sub(current_ms)),
            is_damaged: self.is_damaged,
            is_stale: self.is_damaged
                || keeps_failing
                || is_long_ago(self.current_ms.unwrap_or(self.expected_ms)),
            error: self.failing.as_ref().map(|(_, error)| error.clone()),
        }
    }
}

/// The state of one service's archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedService {
    /// The service.
    pub service: ServiceName,
    /// The archive's newest snapshot when this node last read its summary.
    #[serde(skip)]
    pub latest: Option<SnapshotId>,
    /// The time since the archive last had its newest snapshot; none if it has no snapshot.
    pub age_ms: Option<u64>,
    /// Whether that time, or the time for which attempts have failed, exceeds the limit, or the archive is damaged.
    pub is_stale: bool,
    /// Whether the last verification on this node has found damage.
    pub is_damaged: bool,
    /// Why this node's last attempt failed.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use sustain_proto::SnapshotId;

    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// The first minute at which a node is due, after node 1 began an upload at `began_minute`.
    fn due_minute(node: u8, is_primary: bool, has_failed: bool, began_minute: u64) -> u64 {
        let summary = Summary {
            latest: SnapshotId::from_bytes([0; 32]),
            node: NodeId::from_bytes([1; 32]),
            began_ms: began_minute * MINUTE_MS,
            current_ms: 0,
            is_deleted: false,
        };
        let turn =
            Turn { node: NodeId::from_bytes([node; 32]), is_primary, has_failed, every_ms: 60 * MINUTE_MS };
        (0..1_000).find(|minute| turn.is_due(Some(&summary), minute * MINUTE_MS)).unwrap()
    }

    #[test]
    fn a_standby_steps_in_only_after_the_primary_and_the_last_uploader() {
        assert_eq!(due_minute(1, false, false, 0), 58);
        assert_eq!(due_minute(2, true, false, 0), 58);
        assert_eq!(due_minute(2, false, true, 0), 70);
        assert_eq!(due_minute(1, false, true, 0), 0, "unfinished work is resumed");
        assert_eq!(due_minute(1, true, false, 500_000), 0, "a wrong clock delays nothing");
    }

    #[test]
    fn an_archive_is_stale_if_it_is_absent_old_or_failing_for_too_long() {
        let is_stale =
            |record: &Record, now_ms| record.report(&"mail".parse().unwrap(), 100, now_ms).is_stale;
        let mut record = Record::new(1_000);
        assert!(!is_stale(&record, 1_100) && is_stale(&record, 1_101));
        record.current_ms = Some(2_000);
        assert!(!is_stale(&record, 2_100) && is_stale(&record, 2_101));
        record.fail(1_950, "a prune failed".to_owned());
        record.fail(2_040, "a prune failed".to_owned());
        assert!(!is_stale(&record, 2_050) && is_stale(&record, 2_051));
    }
}
