//! One service on this node.

mod driver;
mod handle;
mod jobs;
mod proxy;
mod types;
mod vm;

pub use driver::fate::Fate;
pub use driver::status::{ServiceHealth, ServiceStatus};
pub(crate) use driver::{Commands, ServiceParts, start};
pub(crate) use handle::ServiceHandle;
pub use jobs::conflicts::{Conflict, ConflictKind};
pub use jobs::drill::DrillReport;
pub(crate) use jobs::drill::DrillSettings;
pub(crate) use jobs::hook::Hook;
pub use jobs::host::Standby;
pub(crate) use jobs::host::definition::definition_of;
pub(crate) use jobs::host::printable;
pub(crate) use jobs::host::reserve::ReserveDisk;
pub use jobs::merge::Unmerged;
pub(crate) use jobs::merge::export::Helper;
pub use jobs::merge::losses::Loss;
pub(crate) use jobs::probe::Probing;
pub(crate) use proxy::ingress::{ClientPort, serve_clients, serve_forwarded};
pub use types::trouble::Problem;
pub(crate) use vm::thread::VmSettings;
