//! The node's recent events: a bounded ring that readers follow by number.

mod notices;
pub(crate) mod woken;

use std::collections::VecDeque;
use std::fmt;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_failover::Role;
use sustain_proto::human::{Size, counted};
use sustain_proto::{NodeId, PackId, ServiceName, SnapshotId, Term};
use tokio::sync::Notify;

pub use self::notices::{Notice, NoticeKind};
use crate::events::woken::Woken;
use crate::{clock, limits};

/// An event on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeEvent {
    /// Counts up from 1. A gap means that older events were dropped.
    pub number: u64,
    /// Wall clock in milliseconds since 1970.
    pub time_ms: u64,
    /// The event itself.
    #[serde(flatten)]
    pub what: Happening,
}

/// The kinds of event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Happening {
    /// The node's role for a service changed.
    Role {
        /// The service.
        service: ServiceName,
        /// The previous role.
        from: Role,
        /// The new role.
        to: Role,
        /// The term concerned.
        term: Option<Term>,
        /// The reason.
        why: String,
    },
    /// A snapshot was taken and committed to the local store.
    Snapshot {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        snapshot: SnapshotId,
        /// Its number.
        seq: u64,
        /// How long the guest was paused.
        pause_ms: f64,
        /// Bytes of the snapshot's regions.
        bytes_in: u64,
        /// Bytes written to the store.
        bytes_new: u64,
        /// Chunks that differ from the parent's.
        chunks_changed: u64,
        /// From the beginning of the pause to the end of the commit.
        seconds: f64,
    },
    /// A snapshot reached enough other nodes.
    Durable {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        snapshot: SnapshotId,
        /// Its number.
        seq: u64,
        /// How many other nodes have synced it.
        copies: usize,
    },
    /// Enough of a snapshot is here to restore it. The rest is fetched while its VM runs.
    Startable {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        snapshot: SnapshotId,
        /// Bytes fetched from other nodes.
        bytes_fetched: u64,
        /// Bytes that are still on other nodes.
        bytes_left: u64,
    },
    /// A snapshot is complete in the local store.
    Gathered {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        snapshot: SnapshotId,
        /// Bytes fetched from other nodes.
        bytes_fetched: u64,
    },
    /// A snapshot failed on every node that could run it. The service resumes from an older one and loses its later
    /// work. The snapshot stays in the stores.
    PassedOver {
        /// The service.
        service: ServiceName,
        /// The snapshot that failed.
        snapshot: SnapshotId,
        /// Its number.
        seq: u64,
        /// The snapshot that is restored instead.
        instead: SnapshotId,
        /// Its number.
        instead_seq: u64,
    },
    /// The primary has stepped down for a handover.
    HandedOver {
        /// The service.
        service: ServiceName,
        /// The number of its final snapshot, after which the VM stayed paused.
        seq: u64,
        /// The number of the newest durable snapshot. If it is lower, the successor resumes from what the peers have.
        durable_seq: Option<u64>,
    },
    /// Another primary's branch was imported into the running service.
    Joined {
        /// The service.
        service: ServiceName,
        /// The number of that branch's last snapshot.
        from_seq: u64,
        /// Bytes that the helper exported.
        bytes: u64,
        /// The number of the first local snapshot that includes it.
        seq: u64,
    },
    /// A merge is durable, so the stores prune the merged branch.
    Merged {
        /// The service.
        service: ServiceName,
        /// The name of the branch's primary.
        node: String,
        /// The number of the branch's last snapshot.
        from_seq: u64,
        /// The number of the durable snapshot.
        seq: u64,
    },
    /// Another primary's branch was declared lost, and will not be merged.
    GivenUp {
        /// The service.
        service: ServiceName,
        /// The name of the branch's primary.
        node: String,
        /// The number of the branch's last snapshot.
        from_seq: u64,
        /// The reason.
        why: String,
    },
    /// A VM was restored from a snapshot.
    Restored {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        snapshot: SnapshotId,
        /// Its number.
        seq: u64,
    },
    /// A restored guest's clock, network and entropy were adjusted.
    Woken {
        /// The service.
        service: ServiceName,
        /// The adjustments.
        report: Woken,
    },
    /// A rebase ended a generation: a newer snapshot is now the base.
    Rebased {
        /// The service.
        service: ServiceName,
        /// The new base.
        base: SnapshotId,
        /// Snapshots that were dropped.
        dropped: usize,
    },
    /// A damaged pack was repaired from another node.
    Mended {
        /// A service whose snapshots need it.
        service: Option<ServiceName>,
        /// The pack.
        pack: PackId,
        /// The damage that was found.
        reason: String,
    },
    /// A peer became reachable or unreachable.
    Peer {
        /// The peer.
        node: NodeId,
        /// Its name.
        name: String,
        /// Whether it answers.
        reachable: bool,
    },
    /// A peer is banned temporarily for violating the protocol.
    ShutOut {
        /// The peer.
        node: NodeId,
        /// Its name.
        name: String,
        /// The violation.
        reason: String,
        /// The duration of the ban.
        for_ms: u64,
    },
    /// Something went wrong.
    Problem {
        /// The service concerned.
        service: Option<ServiceName>,
        /// The description, with its causes.
        what: String,
    },
}

impl Happening {
    /// The service concerned.
    #[must_use]
    pub const fn service(&self) -> Option<&ServiceName> {
        match self {
            Self::Role { service, .. }
            | Self::Snapshot { service, .. }
            | Self::Durable { service, .. }
            | Self::Startable { service, .. }
            | Self::Gathered { service, .. }
            | Self::PassedOver { service, .. }
            | Self::HandedOver { service, .. }
            | Self::Joined { service, .. }
            | Self::Merged { service, .. }
            | Self::GivenUp { service, .. }
            | Self::Restored { service, .. }
            | Self::Woken { service, .. }
            | Self::Rebased { service, .. } => Some(service),
            Self::Mended { service, .. } | Self::Problem { service, .. } => service.as_ref(),
            Self::Peer { .. } | Self::ShutOut { .. } => None,
        }
    }

    /// A one-line description, without the service's name.
    #[must_use]
    pub fn words(&self) -> String {
        match self {
            Self::Role { from, to, why, .. } if from == to => format!("still {} ({why})", to.as_str()),
            Self::Role { from, to, why, .. } => format!("{} → {} ({why})", from.as_str(), to.as_str()),
            Self::Snapshot { seq, pause_ms, bytes_new, chunks_changed, .. } => {
                let (chunks, new) = (counted(*chunks_changed, "chunk", "chunks"), Size(*bytes_new));
                format!("snapshot {seq}: {chunks} changed, {new} new, the guest paused {pause_ms:.0} ms")
            }
            Self::Durable { seq, copies, .. } => {
                let copies = counted(*copies as u64, "other node", "other nodes");
                format!("snapshot {seq} is durable, on {copies}")
            }
            Self::Startable { snapshot, bytes_fetched, bytes_left, .. } => {
                let (fetched, left) = (Size(*bytes_fetched), Size(*bytes_left));
                format!("snapshot {} can be restored, {fetched} fetched, {left} to follow", snapshot.short())
            }
            Self::Gathered { snapshot, bytes_fetched, .. } => {
                format!("snapshot {} is complete, {} fetched", snapshot.short(), Size(*bytes_fetched))
            }
            Self::PassedOver { seq, instead_seq, .. } => {
                format!("snapshot {seq} failed on every node; restoring {instead_seq} instead")
            }
            Self::HandedOver { seq, durable_seq, .. } if *durable_seq == Some(*seq) => {
                format!("handed over without loss at snapshot {seq}")
            }
            Self::HandedOver { seq, .. } => {
                format!("stepped down after snapshot {seq}, which is not durable")
            }
            Self::Joined { from_seq, bytes, seq, .. } => {
                let bytes = Size(*bytes);
                format!(
                    "imported {bytes} from another branch up to its snapshot {from_seq}, saved in snapshot {seq}"
                )
            }
            Self::GivenUp { node, from_seq, why, .. } => {
                format!("the branch of {node} up to snapshot {from_seq} is declared lost: {why}")
            }
            Self::Merged { node, from_seq, seq, .. } => {
                format!(
                    "the branch of {node} up to snapshot {from_seq} is merged and durable in snapshot {seq}"
                )
            }
            Self::Restored { seq, .. } => format!("the VM resumed from snapshot {seq}"),
            Self::Woken { report, .. } => {
                let clock = match report.clock_before_ms {
                    Some(off_ms) => {
                        let set = if report.is_clock_set() { ", and is set" } else { "" };
                        format!("the restored guest's clock was {off_ms:.0} ms off{set}")
                    }
                    None => "the restored guest's clock was not set".to_owned(),
                };
                let undone: String = report.undone.iter().map(|what| format!("; not done: {what}")).collect();
                clock + &undone
            }
            Self::Rebased { base, dropped, .. } => {
                let dropped = counted(*dropped as u64, "snapshot", "snapshots");
                format!("{} is the base now, {dropped} dropped", base.short())
            }
            Self::Mended { pack, reason, .. } => {
                format!("pack {} was damaged ({reason}) and has been repaired", pack.short())
            }
            Self::Peer { name, reachable: true, .. } => format!("{name} is reachable"),
            Self::Peer { name, reachable: false, .. } => format!("{name} is unreachable"),
            Self::ShutOut { name, reason, for_ms, .. } => {
                format!("{name} is banned for {} s: {reason}", for_ms / 1_000)
            }
            Self::Problem { what, .. } => what.clone(),
        }
    }
}

/// One line for a log.
impl fmt::Display for Happening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.service() {
            Some(service) => write!(f, "{service}: {}", self.words()),
            None => f.write_str(&self.words()),
        }
    }
}

/// The ring of recent events.
#[derive(Debug, Default)]
pub struct EventLog {
    ring: Mutex<(u64, VecDeque<NodeEvent>)>,
    notices: Mutex<VecDeque<Notice>>,
    added: Notify,
}

impl EventLog {
    /// Records an event with the current time, and logs it.
    pub fn add(&self, what: Happening) {
        match &what {
            Happening::Problem { .. } => tracing::warn!("{what}"),
            Happening::Snapshot { .. } | Happening::Durable { .. } => tracing::debug!("{what}"),
            _ => tracing::info!("{what}"),
        }
        let mut guard = self.ring.lock();
        let (number, ring) = &mut *guard;
        *number += 1;
        if ring.len() == limits::EVENTS_KEPT {
            ring.pop_front();
        }
        ring.push_back(NodeEvent { number: *number, time_ms: clock::wall_ms(), what });
        drop(guard);
        self.added.notify_waiters();
    }

    /// Records a notice. The caller also adds the events that describe it.
    pub(crate) fn notify(&self, service: ServiceName, kind: NoticeKind, what: String) {
        let mut notices = self.notices.lock();
        let number = notices.back().map_or(0, |last| last.number) + 1;
        if notices.len() == limits::NOTICES_KEPT {
            notices.pop_front();
        }
        notices.push_back(Notice { number, time_ms: clock::wall_ms(), service, kind, what });
    }

    /// The notices after this number, oldest first.
    #[must_use]
    pub fn notices_after(&self, number: u64) -> Vec<Notice> {
        self.notices.lock().iter().filter(|notice| notice.number > number).cloned().collect()
    }

    /// The events after this number, oldest first.
    #[must_use]
    pub fn after(&self, number: u64) -> Vec<NodeEvent> {
        let guard = self.ring.lock();
        guard.1.range(guard.1.partition_point(|event| event.number <= number)..).cloned().collect()
    }

    /// Like [`EventLog::after`], but waits until there is an event or the timeout expires.
    pub async fn wait_after(&self, number: u64, timeout: std::time::Duration) -> Vec<NodeEvent> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let added = self.added.notified();
            let events = self.after(number);
            if !events.is_empty() || tokio::time::timeout_at(deadline, added).await.is_err() {
                return events;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Logs once showed events in their debug format, with braces, quotes and ten decimal places.
    #[test]
    fn an_event_is_one_readable_line() {
        let service: ServiceName = "wiki".parse().unwrap();
        let snapshot = SnapshotId::from_bytes([7; 32]);
        let role = |to| Happening::Role {
            service: service.clone(),
            from: Role::Candidate,
            to,
            term: None,
            why: "heartbeat from primary timed out".to_owned(),
        };
        let taken = Happening::Snapshot {
            service: service.clone(),
            snapshot,
            seq: 6,
            pause_ms: 3.724_418,
            bytes_in: 1 << 30,
            bytes_new: 635_600,
            chunks_changed: 1,
            seconds: 0.123_456,
        };
        let woken = Woken {
            clock_before_ms: Some(-1_234.567),
            clock_after_ms: Some(0.2),
            host_name: None,
            undone: vec!["reading the host name: the guest has no agent".to_owned()],
        };
        for (event, line) in [
            (role(Role::Electing), "wiki: candidate → electing (heartbeat from primary timed out)"),
            (role(Role::Candidate), "wiki: still candidate (heartbeat from primary timed out)"),
            (taken, "wiki: snapshot 6: 1 chunk changed, 620.7 KiB new, the guest paused 4 ms"),
            (
                Happening::Woken { service: service.clone(), report: woken },
                "wiki: the restored guest's clock was -1235 ms off, and is set; \
                 not done: reading the host name: the guest has no agent",
            ),
            (
                Happening::Rebased { service, base: snapshot, dropped: 1 },
                "wiki: 070707070707 is the base now, 1 snapshot dropped",
            ),
            (
                Happening::Peer {
                    node: NodeId::from_bytes([1; 32]),
                    name: "cellar".to_owned(),
                    reachable: false,
                },
                "cellar is unreachable",
            ),
        ] {
            assert_eq!(event.to_string(), line);
        }
    }

    #[test]
    fn the_ring_is_bounded_and_numbering_continues() {
        let log = EventLog::default();
        for _ in 0..limits::EVENTS_KEPT + 5 {
            log.add(Happening::Problem { service: None, what: "test".to_owned() });
        }
        let events = log.after(0);
        assert_eq!(events.len(), limits::EVENTS_KEPT);
        assert_eq!(events[0].number, 6);
        assert_eq!(log.after(events.last().unwrap().number), Vec::new());
    }
}
