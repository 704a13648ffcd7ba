//! Operators' requests about a service's lifecycle, and the answers. They travel as JSON on the control path.

use serde::{Deserialize, Serialize};
use sustain_failover::operation::Goal;
use sustain_proto::wire::Hardware;
use sustain_proto::{Held, PinName, ServiceName, SnapshotId};
use sustain_vmdriver::images::{self, SeedError, SshKeys, UserData};

use super::data::Data;
use crate::failure::Failure;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Finds a snapshot in the receiver's store.
    Choose(Selector),
    /// Asks whether the receiver could boot the service with this hardware.
    Check(Hardware),
    /// Begins a command on the primary, or asks for its progress if it has begun.
    Run(Order),
    /// Does the same for a start with a new cloud-init seed.
    RunWithSeed(Order, Seed),
    /// Asks the primary for an early snapshot, however long the interval.
    Save,
    /// Begins the garbage collection with this random ID on the primary, or asks for its progress if it has begun.
    Collect(u64),
    /// Begins or polls the sync with this random ID, in which the guest writes its cache back to its disk.
    Sync(u64),
}

/// The contents of a cloud-init seed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seed {
    /// A random number for the instance ID. A new ID makes cloud-init configure even a system that has booted before.
    pub instance: u64,
    /// The public keys, each as a line of `authorized_keys`.
    pub ssh_keys: Vec<String>,
    /// The user data, in base64.
    pub user_data: Option<Data>,
}

impl Seed {
    /// Builds the seed's file system.
    ///
    /// # Errors
    /// If a key or the user data is invalid.
    pub fn image(&self, service: &ServiceName) -> Result<Vec<u8>, SeedError> {
        let mut keys = SshKeys::default();
        for key in &self.ssh_keys {
            keys.add_text(key.as_bytes(), "an SSH key")?;
        }
        let user_data =
            self.user_data.as_ref().map(|data| UserData::parse(&data.0, "the user data")).transpose()?;
        images::seed(
            service.as_str(),
            &format!("{service}-{:016x}", self.instance),
            &keys,
            user_data.as_ref(),
        )
    }
}

/// An operator's command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    /// Random, and the same in each repetition.
    pub(crate) id: u64,
    pub(crate) goal: Goal,
    /// A stopped service is left as it is.
    pub(crate) if_running: bool,
    /// The command waits until the primary's settings have this hardware.
    pub(crate) hardware: Option<Hardware>,
}

/// A snapshot, as the operator named it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selector {
    /// A pin's name, an id, a prefix of one, or `SERVICE@...`.
    pub(crate) text: String,
    /// The text as a time, in milliseconds since 1970, if it is one.
    pub(crate) time_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Progress {
    Chosen(Chosen),
    /// The command cannot begin yet, for this reason.
    Busy(String),
    Pending,
    /// The hardware would boot.
    Fits,
    Done(Outcome),
    /// This snapshot will be the first that includes all work so far. There is none while the VM does not run.
    Saving(Option<Held>),
    Collected(Freed),
    /// The disk has all that the guest wrote before the request.
    Synced,
}

/// The result of a garbage collection on a service's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freed {
    /// The number of snapshots that were dropped.
    pub snapshots_dropped: u64,
    /// The size of the files that are removed, some of them only after their readers and the peers have finished.
    pub bytes_freed: u64,
    /// The size of the packs written.
    pub bytes_rewritten: u64,
}

pub(crate) type Response = Result<Progress, Failure>;

/// The snapshot that a rollback would restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chosen {
    /// Its id.
    pub snapshot: SnapshotId,
    /// Its term and number, which stay the same when a rebase changes the id.
    pub position: Held,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Whether the service is powered on now.
    pub running: bool,
    /// False if the service was in the requested state already.
    pub changed: bool,
    /// Whether the result is durable.
    pub durable: bool,
    /// Whether the cluster has enough members for any snapshot to be durable.
    pub enough_members: bool,
    /// The pin of the state that a rollback or an update has left.
    pub pinned: Option<PinName>,
    /// Whether the guest was booted because its saved memory could not be restored.
    pub cold_boot: bool,
    /// Why an update was undone, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undone: Option<String>,
}
