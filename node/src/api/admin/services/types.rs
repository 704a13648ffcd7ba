//! The requests and responses of the routes for created services.

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;

use crate::config::{ServiceSettings, ServiceSpec};
use crate::definitions::{Definition, Member, Target};

/// A service as this node knows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceView {
    /// Its name.
    pub service: ServiceName,
    /// The settings of its definition, on this node; none also if this version cannot read them.
    pub settings: Option<ServiceSettings>,
    /// Its definition; none for a service in the node's configuration.
    pub definition: Option<Definition>,
    /// What keeps this node from doing its part, beyond the problems in the service's status.
    pub problems: Vec<String>,
}

/// A definition that this node may change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Editable {
    /// The definition.
    pub definition: Definition,
    /// Its settings.
    pub spec: ServiceSpec,
}

/// Creates a service. The upload continues with its [boot files](ServiceSpec::boot_files), in their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateCall {
    /// The settings. The node fills in the firmware, disk size and accelerator.
    pub spec: ServiceSpec,
    /// Whether to wait for the first snapshot, and not only for the start.
    pub waits_for_snapshot: bool,
}

impl CreateCall {
    /// A call with these fields.
    #[must_use]
    pub const fn new(spec: ServiceSpec, waits_for_snapshot: bool) -> Self {
        Self { spec, waits_for_snapshot }
    }
}

/// Replaces the settings of a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SetCall {
    /// The version that is replaced.
    pub target: Target,
    /// The new settings.
    pub spec: ServiceSpec,
    /// Whether to proceed without a majority.
    #[serde(default)]
    pub force: bool,
    /// Whether to stop after the checks.
    #[serde(default)]
    pub dry_run: bool,
    /// Whether to make the service asynchronous although other nodes may have replaced its primary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
}

impl SetCall {
    /// A call with no flag set.
    #[must_use]
    pub const fn new(target: Target, spec: ServiceSpec) -> Self {
        Self { target, spec, force: false, dry_run: false, accept_data_loss: false }
    }
}

/// Deletes, undeletes or purges a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeleteCall {
    /// The version that the caller has seen.
    pub target: Target,
    /// Whether to proceed without a majority.
    #[serde(default)]
    pub force: bool,
}

impl DeleteCall {
    /// A call with these fields.
    #[must_use]
    pub const fn new(target: Target, force: bool) -> Self {
        Self { target, force }
    }
}

/// The result of a change to a definition.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Changed {
    /// The service.
    pub service: ServiceName,
    /// Its definition now; none after a purge.
    pub definition: Option<Definition>,
    /// Its settings on this node; none after a purge.
    pub settings: Option<ServiceSettings>,
    /// The members, and whether each has the change.
    pub members: Vec<Member>,
    /// What the operator should know.
    pub warnings: Vec<String>,
}
