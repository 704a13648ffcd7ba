//! The reports about a service that the admin and HTTP APIs return.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use sustain_failover::Role;
use sustain_failover::pacing::PaceCause;
use sustain_failover::throttle::ThrottleCause;
use sustain_proto::wire::{Hardware, PowerState};
use sustain_proto::{NodeId, ServiceName, SnapshotId, Term};

use crate::config::DurabilityMode;

/// A service's status on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent keys of the status")]
pub struct ServiceStatus {
    /// The service.
    pub service: ServiceName,
    /// This node's role.
    pub role: Role,
    /// The term of the primary, which may be this node.
    pub term: Option<Term>,
    /// The primary.
    pub server: Option<NodeId>,
    /// The number of the newest snapshot, as last reported by the primary.
    pub running_seq: Option<u64>,
    /// The number of the newest durable snapshot, as last reported by the primary. Clients may rely on it.
    pub durable_seq: Option<u64>,
    /// The newest durable snapshot.
    pub durable: Option<SnapshotId>,
    /// The node losses, besides the primary, that the newest durable snapshot survives now, as far as the primary
    /// knows. None if no snapshot is durable.
    pub durable_survives: Option<u32>,
    /// Where this node accepts the service's clients: the address of the first forward.
    pub listen: Option<SocketAddr>,
    /// The process id of the VM, if it runs here.
    pub vm_pid: Option<u32>,
    /// Snapshots taken here since the node started.
    pub snapshots_taken: u64,
    /// Milliseconds since the newest of those was taken, or since the VM was started or restored: the work that is lost
    /// if this node fails before the next snapshot is durable. None if the VM runs elsewhere.
    pub snapshot_age_ms: Option<u64>,
    /// Whether a snapshot has been overdue for several intervals and the time of a slow one. The newest snapshot may
    /// be durable all the while. Waiting on purpose, as [`ServiceStatus::pace`] reports it, does not count.
    #[serde(default)]
    pub snapshot_late: bool,
    /// Whether the guest is paused because its disk cannot be read or written. It resumes when the disk recovers.
    #[serde(default)]
    pub stalled: bool,
    /// Bytes of the restored snapshot that are still being fetched; none once it is complete. In store format 1, no
    /// snapshot is taken until then.
    #[serde(default)]
    pub bytes_left: Option<u64>,
    /// The median pause of the guest in milliseconds, over the recent snapshots taken here.
    pub pause_ms_median: Option<f64>,
    /// Snapshots of the service that are complete in this node's store.
    pub snapshots_held: usize,
    /// The most important current problem that this node knows of.
    pub problem: Option<Problem>,
    /// The result of the last drill on this node.
    #[serde(default)]
    pub drill: Option<DrillReport>,
    /// The nodes that are known to run a copy of the service.
    #[serde(default)]
    pub copies: Vec<NodeId>,
    /// The unmerged branches of other primaries that are in this node's store.
    #[serde(default)]
    pub unmerged: Vec<Unmerged>,
    /// The branches that were declared lost while this node was the primary, oldest first.
    #[serde(default)]
    pub losses: Vec<Loss>,
    /// The conflicts and rollbacks that wait for `snapctl resolve`, oldest first.
    #[serde(default)]
    pub conflicts: Vec<Conflict>,
    /// The newest snapshot of the running branch in this node's store.
    pub running_snapshot: Option<SnapshotId>,
    /// The standbys, and why each could not take over.
    #[serde(default)]
    pub standbys: Vec<Standby>,
    /// Limitations that do not count as problems.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Whether the service runs or is stopped; none while there is no primary.
    #[serde(default)]
    pub power: Option<PowerState>,
    /// The hardware of the primary's VM.
    #[serde(default)]
    pub hardware: Option<Hardware>,
    /// The hardware that a created service gets at its next boot. Its disk size is a minimum.
    #[serde(default)]
    pub next_hardware: Option<Hardware>,
    /// The node losses, besides the primary, that a snapshot must survive now to be durable.
    #[serde(default)]
    pub tolerance: Option<u32>,
    /// Whether the service has no primary until more nodes return or an operator orders a takeover.
    #[serde(default)]
    pub awaits_operator: bool,
    /// How often the primary takes snapshots now; none while there is no primary.
    #[serde(default)]
    pub pace: Option<SnapshotPace>,
    /// What survives the loss of the primary's site; none without a primary, or if that has no failure domain.
    #[serde(default)]
    pub site: Option<SiteStatus>,
    /// The mode in this node's settings.
    #[serde(default)]
    pub durability: DurabilityMode,
    /// The checkpoint log. Only the primary of a synchronous service reports it.
    #[serde(default)]
    pub log: Option<LogStatus>,
    /// Why the primary of a synchronous service slows its guest down, if it does.
    #[serde(default)]
    pub throttle: Option<ThrottleCause>,
    /// The service has become asynchronous, but some acknowledged writes are still only in its log.
    #[serde(default)]
    pub leaving_sync: bool,
    /// The primary is handing the service over, and has not stepped down yet.
    #[serde(default)]
    pub handing_over: bool,
    /// A failover keeps only what the guest has synced: in disk mode, and until a switch from it to sync is complete.
    #[serde(default)]
    pub disk_only: bool,
    /// The mode whose promise the committed state keeps now. It is `async` without a primary, and until a switch has
    /// taken effect. None if the daemon is too old to report that.
    #[serde(default)]
    pub guarantee: Option<DurabilityMode>,
}

/// The checkpoint log of a synchronous service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LogStatus {
    /// The index of the last entry.
    pub last_index: u64,
    /// The last index of this primary that a majority of the voters has synced, or 0.
    pub committed_index: u64,
    /// The voters.
    pub voters: Vec<LogVoter>,
    /// The output that waits for a commit, or for its client.
    pub held_bytes: u64,
    /// The changes that await their commit; none while no majority of the voters is connected.
    #[serde(default)]
    pub backlog_bytes: Option<u64>,
    /// The time for which this node has slowed the guest down since it started.
    #[serde(default)]
    pub throttled_ms: u64,
    /// The time for which this node has paused or suspended the guest since it started.
    #[serde(default)]
    pub guest_held_ms: u64,
    /// The commits for which output has waited since this node started.
    #[serde(default)]
    pub output_waits: u64,
    /// The sum of the times for which the first output has waited for each of them.
    #[serde(default)]
    pub output_wait_ms: u64,
    /// The checkpoints that this node has taken since it started.
    pub checkpoints: u64,
    /// Their size, which is what each replica receives.
    pub checkpoint_bytes: u64,
    /// The median pause of recent checkpoints.
    pub pause_ms: Option<f64>,
    /// Their median time from the start to the log, including the pause.
    pub capture_ms: Option<f64>,
    /// The median time in which this node appends and syncs entries.
    pub sync_ms: Option<f64>,
}

// Its times are never NaN.
impl Eq for LogStatus {}

/// A voter of a checkpoint log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogVoter {
    /// The node's name.
    pub name: String,
    /// Whether it follows the log now.
    pub connected: bool,
    /// The last index that it is known to have.
    pub index: u64,
    /// Why it does not follow the log, if so.
    pub obstacle: Option<String>,
}

/// What survives the loss of all nodes in the primary's failure domain, as the primary last reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteStatus {
    /// The primary's failure domain.
    pub domain: String,
    /// Whether all members are in it.
    pub is_only_site: bool,
    /// Whether a snapshot must survive the loss to be durable.
    pub is_required: bool,
    /// Whether no snapshot can become durable, because the primary reaches no node outside the domain.
    pub is_cut_off: bool,
    /// Whether the newest snapshot survives.
    pub newest_survives: bool,
    /// Whether the newest durable snapshot survives, or a later one.
    pub durable_survives: bool,
    /// The number of the newest snapshot that survives. Only the primary reports it.
    pub surviving_seq: Option<u64>,
}

impl std::fmt::Display for SiteStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let loss = format!("the loss of the site {}", self.domain);
        match self.surviving_seq {
            _ if self.is_only_site => write!(f, "no snapshot survives {loss}, because all nodes are there"),
            _ if self.newest_survives => write!(f, "the newest snapshot survives {loss}"),
            Some(seq) => write!(f, "the newest snapshot does not survive {loss} yet; snapshot {seq} does"),
            None if self.durable_survives => {
                write!(f, "the newest snapshot does not survive {loss} yet; the durable one does")
            }
            None => write!(f, "the newest snapshot does not survive {loss}"),
        }?;
        if self.is_cut_off {
            f.write_str("; nothing becomes durable until a node outside it is reachable")?;
        }
        Ok(())
    }
}

/// The current pace of a service's snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPace {
    /// The time between snapshots in milliseconds.
    pub interval_ms: u64,
    /// Why that is not the configured interval; none if it is.
    pub cause: Option<PaceCause>,
    /// The work that a failover would lose now, in milliseconds; none if no snapshot is durable.
    pub lag_ms: Option<u64>,
}

impl ServiceStatus {
    /// Whether the VM gets different hardware at its next boot.
    #[must_use]
    pub fn needs_restart(&self) -> bool {
        self.hardware.as_ref().zip(self.next_hardware.as_ref()).is_some_and(|(now, next)| {
            let (disk_bytes, uses_kvm) =
                (next.disk_bytes.max(now.disk_bytes), next.uses_kvm.or(now.uses_kvm));
            *now != Hardware { disk_bytes, uses_kvm, ..next.clone() }
        })
    }
}

/// A current problem, as `snapctl status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The description, with its causes.
    pub what: String,
    /// How long the problem has lasted.
    pub age_ms: u64,
}

/// A node that has the service in its configuration and is not its primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub node: String,
    /// Why it could not take over now; none if it could.
    pub obstacle: Option<String>,
    /// Whether it is the hot standby: it has the guest's memory loaded.
    #[serde(default)]
    pub hot: bool,
    /// Whether its own QEMU has loaded the service; none if the node is of an older release or needs no QEMU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<RestoreProof>,
}

/// What a standby knows about its ability to restore the service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreProof {
    /// It has not tried a snapshot of the machine that runs now.
    Pending,
    /// This program has loaded such a snapshot.
    Passed(String),
    /// The attempt has failed, with this message.
    Failed(String),
}

/// A branch with writes that the running service lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// How it arose.
    pub kind: ConflictKind,
    /// The name of the node that was the branch's primary.
    pub node: String,
    /// The number of the branch's last snapshot.
    pub seq: u64,
    /// The branch's newest snapshot in this node's store.
    pub snapshot: Option<SnapshotId>,
}

/// How a [`Conflict`] arose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConflictKind {
    /// Two primaries served clients.
    Conflict,
    /// The service was restored from a snapshot older than a durable one, or than one that failed on every node.
    Rollback,
}

/// The head of another primary's branch that is in the store and that the running service does not include.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmerged {
    /// The branch's primary.
    pub node: NodeId,
    /// The snapshot's number.
    pub seq: u64,
}

/// A branch of another primary that was declared lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// The name of the branch's primary.
    pub node: String,
    /// The branch's last snapshot.
    pub snapshot: SnapshotId,
    /// That snapshot's number.
    pub seq: u64,
    /// The reason.
    pub why: String,
}

/// The result of a drill.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrillReport {
    /// When it ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// The snapshot that was restored.
    pub snapshot: SnapshotId,
    /// Its number.
    pub seq: u64,
    /// Its age when the drill began, in milliseconds: the work that a failover would have lost.
    pub age_ms: u64,
    /// Bytes fetched from other nodes.
    pub bytes_fetched: u64,
    /// Milliseconds until the snapshot was complete on this node.
    pub gather_ms: u64,
    /// Milliseconds from then until the service resumed.
    pub restore_ms: u64,
    /// Milliseconds from then until the first successful probe; none if no probe succeeded or the service has none.
    pub answer_ms: Option<u64>,
    /// Why the service would not have resumed; none if the drill passed.
    pub failure: Option<String>,
}

/// The result of a drill, as its command prints it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrillOutcome {
    /// The result.
    #[serde(flatten)]
    pub report: DrillReport,
    /// The entries of the log that were replayed after the snapshot; none if there were no such entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_entries: Option<usize>,
}

/// The durability of the work that a service did before a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum Fate {
    /// The running service includes it, and enough other nodes have it.
    Durable {
        /// The node losses, besides the primary, that it survives now.
        survives: u32,
    },
    /// The running service includes it, as far as is known, but it would be lost with the primary.
    Pending,
    /// The service resumed from an older state. A merge may bring the work back; until then it did not happen.
    Parted,
}
