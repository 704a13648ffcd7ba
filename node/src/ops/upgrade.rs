//! `snapctl upgrade`: moves a store to format 2.

use serde::{Deserialize, Serialize};
use sustain_proto::{NodeId, ServiceName, SnapshotId, StoreFormat, VersionedManifest};
use sustain_store::{Capabilities, Fault, Progress, Store};

use crate::exit;
use crate::ops::operations::Failure;
use crate::ops::upkeep;

/// A request for an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UpgradeCall {
    /// Checks and reports without changing anything.
    pub dry_run: bool,
    /// Also enables the capabilities that every member supports.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub logs: bool,
    /// The names of members without the cluster's secret to restrict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restrict: Vec<String>,
}

impl UpgradeCall {
    /// Creates a request.
    #[must_use]
    pub const fn new(dry_run: bool) -> Self {
        Self { dry_run, logs: false, restrict: Vec::new() }
    }
}

/// The result of an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeOutput {
    /// Whether it was a dry run.
    pub dry_run: bool,
    /// The store's format before the call.
    pub format_before: u16,
    /// Its format now.
    pub format: u16,
    /// The services in the store.
    pub services: Vec<ServiceUpgrade>,
    /// The other members of the cluster.
    pub nodes: Vec<NodeUpgrade>,
    /// The format of the cluster's checkpoint logs now. None for a standalone store.
    pub log_format: Option<u16>,
    /// Always empty. Programs that read it keep working.
    #[serde(default)]
    pub log_format_awaits: Vec<String>,
    /// The capabilities that the cluster has not enabled, each with the members that it awaits.
    #[serde(default)]
    pub disabled: std::collections::BTreeMap<String, Vec<String>>,
    /// The weaker defaults of earlier releases that services and members still have, and that nobody has confirmed.
    #[serde(default)]
    pub former_defaults: Vec<FormerDefault>,
}

/// A weaker default of an earlier release that a service or a member has kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerDefault {
    /// The service that has it.
    pub service: Option<ServiceName>,
    /// The member that has it.
    pub node: Option<String>,
    /// Its name, such as `async`.
    pub default: String,
    /// What follows from it.
    pub what: String,
    /// The command or the edit that changes it.
    pub change: String,
    /// The command or the edit that confirms it, if it can be kept.
    pub keep: Option<String>,
}

/// A service after an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceUpgrade {
    /// Its name.
    pub service: ServiceName,
    /// The format of its newest snapshot.
    pub format: u16,
    /// The format 2 base that the call wrote for that snapshot, if it wrote one.
    pub base: Option<SnapshotId>,
    /// Whether the conversion is left to the service's primary, which does it in its next rebase.
    pub left_to_primary: bool,
    /// Why the conversion failed, if it did.
    pub failure: Option<Failure>,
}

/// Another node after an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUpgrade {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: NodeId,
    /// The format of its store; none if it did not respond.
    pub format: Option<u16>,
}

/// The number by which users know a format.
pub(crate) fn number(format: StoreFormat) -> u16 {
    format.number()
}

/// Upgrades a standalone store, and converts the newest snapshot of each service. A service that cannot be converted
/// keeps working in format 1, and has its failure in the output. A repeated call does what is left.
///
/// # Errors
/// If the store belongs to a node or cannot be switched, or the call is interrupted.
pub fn upgrade(store: &Store, call: &UpgradeCall, progress: &dyn Progress) -> Result<UpgradeOutput, Failure> {
    // The store of a storage-only node names no cluster key, so it can be opened on its own.
    if store.disk().stamp(&store.path().join("keeping")).is_ok() {
        return Err(Failure::new(
            exit::USAGE,
            format!("the store at {} belongs to a cluster", store.path().display()),
        )
        .with_hint(
            "upgrade the cluster: name a running node's configuration with --config instead of --store",
        ));
    }
    let before = store.format();
    if !call.dry_run {
        switch(store)?;
    }
    let mut services = Vec::new();
    for mut service in survey(store)? {
        if !call.dry_run && service.format == 1 {
            service.record(convert(store, &service.service, progress));
        }
        if progress.cancelled() {
            return Err(Failure::new(exit::INTERRUPTED, "interrupted; nothing was lost")
                .with_hint("`snapctl upgrade` continues from here"));
        }
        services.push(service);
    }
    let (format_before, format) = (number(before), number(store.format()));
    Ok(UpgradeOutput {
        dry_run: call.dry_run,
        format_before,
        format,
        services,
        nodes: Vec::new(),
        log_format: None,
        log_format_awaits: Vec::new(),
        disabled: std::collections::BTreeMap::new(),
        former_defaults: Vec::new(),
    })
}

/// Switches the store to format 2.
fn switch(store: &Store) -> Result<(), Failure> {
    store.upgrade().map_err(|fault| {
        let failure = Failure::of(&fault, fault.kind());
        match fault {
            Fault::OlderProcess { .. } => failure.with_hint("end that process, and run the command again"),
            _ => failure,
        }
    })
}

/// Lists the store's services with the formats of their newest snapshots.
pub(crate) fn survey(store: &Store) -> Result<Vec<ServiceUpgrade>, Failure> {
    let describe = |service: ServiceName| {
        let (newest, _) = store.snapshots_known(&service).pop()?;
        let (_, manifest) = VersionedManifest::decode(&store.manifest(newest.id).ok()?.1).ok()?;
        let format = number(manifest.format());
        Some(ServiceUpgrade { service, format, base: None, left_to_primary: false, failure: None })
    };
    let services = store.services().map_err(|error| Failure::of(&error, error.kind()))?;
    Ok(services.into_iter().filter_map(describe).collect())
}

/// Writes a format 2 base for a service's newest snapshot, unless it has that format.
pub(crate) fn convert(
    store: &Store,
    service: &ServiceName,
    progress: &dyn Progress,
) -> Result<Option<SnapshotId>, Failure> {
    let report =
        store.upgrade_service(service, progress).map_err(|error| upkeep::failed(store, service, &error))?;
    Ok(report.map(|report| report.base))
}

impl ServiceUpgrade {
    /// Records the outcome of the conversion.
    pub(crate) fn record(&mut self, outcome: Result<Option<SnapshotId>, Failure>) {
        match outcome {
            Ok(base) => (self.format, self.base) = (2, base),
            Err(failure) => self.failure = Some(failure),
        }
    }
}
