//! The route that chooses the branch from which a service continues.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_proto::wire::{Call, Reply, Resolution};
use sustain_proto::{Held, PinName, ServiceName, SnapshotId, Term};
use sustain_store::ReadError;
use tokio::time::{Instant, sleep};

use super::membership::require_secret;
use super::move_service::{handle_of, primary_of};
use super::state::AdminState;
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;
use crate::ops::snapshot_name::branch_id;
use crate::service::{ServiceHandle, printable};

/// How long to retry while the primary is busy, and how long it may take for its last snapshot.
const TIMEOUT: Duration = Duration::from_secs(30);

const RETRY: Duration = Duration::from_millis(250);

/// A request to continue a service from one of its branches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResolveCall {
    /// The service.
    pub service: ServiceName,
    /// A snapshot of the branch: its id, a prefix of that, or a pin.
    pub keep: String,
    /// Proceed without a majority, and without snapshots that are unavailable.
    #[serde(default)]
    pub force: bool,
}

impl ResolveCall {
    /// A request with these values.
    #[must_use]
    pub const fn new(service: ServiceName, keep: String, force: bool) -> Self {
        Self { service, keep, force }
    }
}

/// The outcome of a [`ResolveCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolved {
    /// The service.
    pub service: ServiceName,
    /// The snapshot that is restored, or the named one if its branch was running already.
    pub kept: SnapshotId,
    /// The number of the snapshot that is restored; none if the VM keeps running.
    pub restored_seq: Option<u64>,
    /// The term in which the service continues.
    pub term: Term,
    /// The other branches.
    pub pinned: Vec<PinnedBranch>,
}

/// A branch that a resolution has left behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedBranch {
    /// The name of its pin on every node.
    pub name: PinName,
    /// Its last snapshot.
    pub snapshot: SnapshotId,
}

pub(super) async fn resolve(state: Arc<AdminState>, call: ResolveCall) -> Result<Resolved, Failure> {
    require_secret(&state, "resolve conflicts")?;
    let ResolveCall { service, keep, force } = call;
    let handle = &handle_of(&state, &service)?;
    let (named, keep) = find(&state, &service, keep).await?;
    let Resolution { term, restored, pinned } =
        ask_primary(&state, handle, Call::Resolve { keep, force }).await?;
    Ok(Resolved {
        service,
        kept: restored.map_or(named, |summary| summary.id),
        restored_seq: restored.map(|summary| summary.seq),
        term,
        pinned: pinned.into_iter().map(|(name, snapshot)| PinnedBranch { name, snapshot }).collect(),
    })
}

/// Looks a snapshot up in this node's store, and then among those that the cluster replicates.
async fn find(
    state: &AdminState,
    service: &ServiceName,
    text: String,
) -> Result<(SnapshotId, Held), Failure> {
    let hint = "give a snapshot id: `snapctl status` names one for each branch, and `snapctl pins` for resolved ones";
    let text = branch_id(&state.store, service, &text)?;
    let (store, selector) = (state.store.clone(), text.clone());
    let stored =
        blocking(move || Ok(store.resolve(&selector).and_then(|id| Ok((id, store.manifest(id)?.0)))));
    let error = match stored.await? {
        Ok((id, manifest)) if manifest.service == *service => {
            return Ok((id, Held { term: manifest.term, seq: manifest.seq }));
        }
        Ok((id, manifest)) => {
            let what = format!("snapshot {} belongs to {}, not to {service}", id.short(), manifest.service);
            return Err(Failure::new(exit::USAGE, what).with_hint(hint));
        }
        Err(error) => error,
    };
    let replicated = state.cluster.lines(service).await.into_iter().flat_map(|line| line.snapshots);
    let mut found: Vec<_> = replicated.filter(|(id, _)| id.to_string().starts_with(&text)).collect();
    found.dedup();
    match (&error, &found[..]) {
        (ReadError::NotFound { .. }, [only]) => Ok(*only),
        _ => Err(Failure::of(&error, error.kind()).with_hint(hint)),
    }
}

async fn ask_primary(state: &AdminState, handle: &ServiceHandle, call: Call) -> Result<Resolution, Failure> {
    let (deadline, service) = (Instant::now() + TIMEOUT, handle.name());
    let failure = |code: u8, why: &str| {
        Failure::new(code, format!("cannot resolve {service}: {}", printable(why)))
            .with_hint("`snapctl status` shows the running branch and the conflicts")
    };
    loop {
        let (primary, _) = primary_of(state, handle).await?;
        let reply = if primary == state.cluster.node_id() {
            tokio::time::timeout(TIMEOUT, handle.call(call.clone())).await.map_err(|error| error.to_string())
        } else {
            state
                .cluster
                .call(primary, service.clone(), call.clone(), TIMEOUT)
                .await
                .map_err(|error| error_chain(&error))
        };
        match reply.map_err(|why| {
            failure(exit::UNREACHABLE, &format!("the primary did not answer, and may still proceed: {why}"))
        })? {
            Reply::Resolved(resolution) => return Ok(*resolution),
            Reply::Busy(_) if Instant::now() < deadline => sleep(RETRY).await,
            Reply::Busy(why) => return Err(failure(exit::BUSY, &why)),
            Reply::Refused(why) => return Err(failure(exit::FAILURE, &why)),
            _ => return Err(failure(exit::FAILURE, "the primary sent an unexpected reply")),
        }
    }
}
