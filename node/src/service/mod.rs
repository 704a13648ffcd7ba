//! One service on this node.
//!
//! ```text
//! clients ──▶ proxy ──▶ the local VM, or the primary's proxy
//!               ▲ target
//! handle ──▶ driver task (state machine, jobs) ──commands──▶ VM thread ──snapshots──▶ store
//!               ▲─────────────────────────────────reports──────┘
//! ```
//!
//! The layers, lowest first: `status` (public reports), `types`, `errand` (commands that sync the guest), `commit` (the
//! commit path), `proxy`, `vm`, `command` (the driver's inbox), `handle`, `access` (console and programs in the guest),
//! `control` (operators' requests), `jobs` and `driver`.

pub(crate) mod access;
mod command;
mod commit;
mod control;
mod driver;
mod errand;
mod handle;
mod jobs;
mod proxy;
mod status;
mod types;
mod vm;

pub(crate) use command::{Downloaded, STOPPING};
pub(crate) use control::{ControlClient, PAYLOAD_BYTES_MAX, PinAnswer, SendError, Topic};
pub(crate) use driver::keyless::follow_primary;
pub(crate) use driver::{ServiceParts, ServicePolicy, ServiceTask, start};
pub(crate) use handle::{Endpoints, ServiceHandle};
pub(crate) use jobs::drill::DrillSettings;
pub(crate) use jobs::hook::{Hook, run_hook};
pub(crate) use jobs::host::{ReserveDisk, printable};
pub(crate) use jobs::merge::Helper;
pub(crate) use jobs::probe::Prober;
#[cfg(any(test, feature = "testing"))]
pub use proxy::opening::fuzzing as opening_fuzzing;
pub(crate) use proxy::{
    ClientPort, DatagramSocket, Destination, Refusals, Routes, SharedPort, Undecided, Uplink, serve_clients,
    serve_forwarded, serve_tunnel,
};
pub use status::{
    Conflict, ConflictKind, DrillOutcome, DrillReport, Fate, LogStatus, LogVoter, Loss, Problem,
    RestoreProof, ServiceStatus, SiteStatus, SnapshotPace, Standby, Unmerged,
};
pub(crate) use types::{
    ConditionBits, Flag, Life, ProblemKind, VmSettings, application, hardware_of, requests, service_health,
    with_running_hardware,
};
