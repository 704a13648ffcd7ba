//! The route that abandons an unmerged branch.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_failover::Head;
use sustain_proto::{Held, SnapshotId};

use super::membership::require_secret;
use super::move_service::{handle_of, primary_of};
use super::state::AdminState;
use super::types::DeclareLostCall;
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;
use crate::ops::snapshot_name::{as_missing, branch_id};
use crate::service::Loss;

/// Minimum length of an ID prefix.
const ID_CHARS_MIN: usize = 4;

pub(super) async fn declare(state: Arc<AdminState>, call: DeclareLostCall) -> Result<Loss, Failure> {
    require_secret(&state, "declare branches lost")?;
    let handle = &handle_of(&state, &call.service)?;
    let (server, name) = primary_of(&state, handle).await?;
    if server != state.cluster.node_id() {
        let what = format!("{} runs on {name}", call.service);
        return Err(Failure::new(exit::BUSY, what)
            .with_hint("run the command there: only the primary can abandon a branch"));
    }
    let head = find_head(&state, &call).await?;
    handle.declare_lost(head, "declared lost".to_owned()).await.map_err(|reason| {
        let what = format!("cannot abandon snapshot {}: {reason}", head.snapshot.short());
        Failure::new(exit::BUSY, what)
            .with_hint(format!("`snapctl log {} --graph` shows the unmerged branches", call.service))
    })
}

/// Resolves the requested snapshot, which must be the last one of its term.
async fn find_head(state: &AdminState, call: &DeclareLostCall) -> Result<Head, Failure> {
    let prefix = branch_id(&state.store, &call.service, &call.snapshot).map_err(as_missing)?;
    let (store, service) = (state.store.clone(), call.service.clone());
    let stored =
        blocking(move || store.snapshots(Some(&service)).map_err(|error| Failure::of(&error, error.kind())));
    let stored = stored.await?.into_iter().map(|one| (one.id, Held { term: one.term, seq: one.seq }));
    let stored: BTreeMap<SnapshotId, Held> = stored.collect();
    let lines = state.cluster.lines(&call.service).await.into_iter().flat_map(|line| line.snapshots);
    let known: BTreeMap<SnapshotId, Held> = lines.chain(stored.clone()).collect();
    let named: Vec<(&SnapshotId, &Held)> =
        known.iter().filter(|(id, _)| id.to_string().starts_with(&prefix)).collect();
    let (snapshot, held) = match named[..] {
        [(snapshot, held)] if prefix.len() >= ID_CHARS_MIN => (*snapshot, *held),
        [] => {
            let what = format!("no snapshot of {} matches {}", call.service, call.snapshot);
            return Err(Failure::new(exit::NOT_FOUND, what)
                .with_hint("`snapctl log` lists the snapshots on this node"));
        }
        _ => {
            return Err(Failure::new(
                exit::USAGE,
                format!("the prefix {} is too short or ambiguous", call.snapshot),
            ));
        }
    };
    let last = known.iter().filter(|(_, other)| other.term == held.term).max_by_key(|(_, other)| other.seq);
    match last {
        Some((last, other)) if other.seq > held.seq => {
            let what = format!("snapshot {} is not the last one of its branch", snapshot.short());
            Err(Failure::new(exit::USAGE, what).with_hint(format!("the last one is {}", last.short())))
        }
        _ => {
            // If the last snapshot is not stored here, the store must release the newest one that is.
            let here = stored.into_iter().filter(|(_, other)| other.term == held.term);
            let here = here.max_by_key(|(_, other)| other.seq).map_or(snapshot, |(id, _)| id);
            Ok(Head { snapshot: here, held, time_ms: 0 })
        }
    }
}
