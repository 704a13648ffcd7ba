//! The concerns about keys: those that the archive needs and no recovery file has, and those that a removed node knows.
//! A removed node may also have been the only one that archived.

use sustain_base::error_chain;
use sustain_proto::NodeId;
use tokio::time::sleep;

use super::concern::{Concern, Impact};
use super::{SAMPLE_INTERVAL, STORE_INTERVAL};
use crate::api::admin::AdminState;
use crate::blocking::blocking;
use crate::clock;
use crate::definitions::{Cause, Rotation};

/// A concern about keys, with its remedy.
pub(crate) struct KeyConcern {
    impact: Impact,
    /// The sentence for readers who need no authentication.
    public: &'static str,
    pub(crate) what: String,
    pub(crate) step: String,
}

impl KeyConcern {
    pub(crate) fn fails_check(&self) -> bool {
        self.impact == Impact::Fault
    }
}

impl From<KeyConcern> for Concern {
    fn from(KeyConcern { impact, public, what, step }: KeyConcern) -> Self {
        Self::new(impact, public, "See the steps.")
            .command("snapctl doctor")
            .detail(format!("{what}; {step}"))
    }
}

/// Records exports and removals for the whole cluster, for ever.
pub(super) async fn record(state: &AdminState) {
    let definitions = state.definitions.clone();
    let config = state.config.clone();
    let has_archive = state.archiver.report().is_some();
    let record = move || {
        definitions.record_export(&config)?;
        Ok(definitions.record_archiving(has_archive)?)
    };
    if let Err(failure) = blocking(record).await {
        tracing::warn!("cannot record this node's recovery file and archive: {}", failure.error);
    }
    let mut changes = state.definitions.watch();
    let mut ticks = clock::shared_ticks(SAMPLE_INTERVAL);
    let mut recorded = 0;
    loop {
        ticks.tick().await;
        let removed = state.cluster.removed().len();
        if removed == recorded && !changes.has_changed().unwrap_or(false) {
            continue;
        }
        changes.mark_unchanged();
        match state.definitions.record_removals(state.archiver.access_key().as_deref()).await {
            Ok(()) => recorded = removed,
            Err(error) => {
                tracing::warn!(
                    error = error_chain(&error),
                    "cannot record the keys that a removed node knows"
                );
                changes.mark_changed();
                sleep(STORE_INTERVAL).await;
            }
        }
    }
}

/// Lists the concerns.
pub(crate) async fn key_concerns(state: &AdminState) -> Vec<KeyConcern> {
    let mut all = Vec::from_iter(of_recovery_file(state).await);
    for node in state.definitions.lost_archivers() {
        all.push(KeyConcern {
            impact: Impact::Fault,
            public: "No node archives any more.",
            what: format!("no node archives since the removal of {}", removed_name(state, node)),
            step: "run `snapctl archive set` on a PC, or `snapctl archive off` to do without an archive"
                .to_owned(),
        });
    }
    for (rotation, cause) in state.definitions.rotations(state.archiver.access_key().as_deref()) {
        all.push(of_rotation(state, &rotation, cause));
    }
    all
}

async fn of_recovery_file(state: &AdminState) -> Option<KeyConcern> {
    let has_archive = state.archiver.report().is_some();
    if !has_archive && !state.definitions.has_export() {
        return None;
    }
    let subject = if has_archive { "the archive" } else { "the cluster" };
    let definitions = state.definitions.clone();
    let config = state.config.clone();
    let (what, step) = match blocking(move || Ok(definitions.has_recovery_file(&config)?)).await {
        Ok(true) => return None,
        Ok(false) => (
            format!("{subject} has no current recovery file"),
            "run `snapctl key export --recovery --to FILE` on this node, and keep the file away from the nodes",
        ),
        Err(failure) => (
            format!("cannot tell whether {subject} has a current recovery file: {}", failure.error),
            "repair or restore that file",
        ),
    };
    let public =
        "There is no current recovery file, so the snapshots may be unreadable once the nodes are lost.";
    Some(KeyConcern { impact: Impact::Fault, public, what, step: step.to_owned() })
}

fn removed_name(state: &AdminState, id: NodeId) -> String {
    let removed = state.cluster.removed().into_iter().find(|(node, _)| *node == id);
    removed.and_then(|(_, it)| it.name).unwrap_or_else(|| id.short())
}

fn of_rotation(state: &AdminState, rotation: &Rotation, cause: Cause) -> KeyConcern {
    let (key, step) = match rotation {
        Rotation::ChangeClusterSecret => (
            "the cluster's secret".to_owned(),
            "run `snapctl key change` on one PC only, copy its secret file to the others, and restart each".to_owned(),
        ),
        Rotation::ForgetClusterSecret => (
            "a former secret of the cluster".to_owned(),
            "once every node has the new one, run `snapctl key forget` on this node, and restart it".to_owned(),
        ),
        Rotation::ChangeDistributedKey(service) => (
            format!("the key of {service}"),
            format!("once no node has the former secret of the cluster, run `snapctl key change {service}`"),
        ),
        Rotation::ChangeOwnSecret(service) => (
            format!("the secret of {service}"),
            format!(
                "run `snapctl key change {service}` on one node, copy its secret file to the others, and restart each"
            ),
        ),
        Rotation::ChangeAccessKey => (
            "the archive's access key".to_owned(),
            "run `snapctl archive set --credentials FILE` with a new key on each node, and revoke the former one"
                .to_owned(),
        ),
    };
    let name = removed_name(state, cause.removed);
    let (impact, doubt) = if cause.is_certain {
        (Impact::Fault, "")
    } else {
        (Impact::Remark, ", unless that was changed since")
    };
    let public = "A removed node may know keys that are still in use.";
    KeyConcern { impact, public, what: format!("the removed node {name} may know {key}{doubt}"), step }
}
