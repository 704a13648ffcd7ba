//! The route that gives up what a lost server did.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use sustain_proto::{Held, SnapshotId};

use super::api::DeclareLostCall;
use super::moving::{handle_of, server_of};
use super::routes::{AdminState, Answer, Shared, blocking, body};
use crate::failure::Failure;
use crate::logic::Head;
use crate::service::Loss;

/// Shorter beginnings of ids are not looked for.
const ID_CHARS_MIN: usize = 4;

pub(super) async fn declare(
    State(state): Shared,
    call: Result<Json<DeclareLostCall>, JsonRejection>,
) -> Answer<Loss> {
    let call = body(call)?;
    let handle = handle_of(&state, &call.service)?;
    let (server, name) = server_of(&state, handle).await?;
    if server != state.cluster.node_id() {
        let what = format!("{} runs on {name}", call.service);
        return Err(Failure::new(11, what).with_hint("run it there: only the server gives something up"));
    }
    let head = last_state(&state, &call).await?;
    handle.declare_lost(head, "declared lost".to_owned()).await.map(Json).map_err(|reason| {
        let what = format!("snapshot {} is not given up: {reason}", head.snapshot.short());
        Failure::new(11, what)
            .with_hint(format!("`snapctl log {} --graph` shows what is not merged", call.service))
    })
}

/// The state that a text names, which must be the last one of its server.
async fn last_state(state: &AdminState, call: &DeclareLostCall) -> Result<Head, Failure> {
    let (store, service) = (state.store.clone(), call.service.clone());
    let stored =
        blocking(move || store.snapshots(Some(&service)).map_err(|error| Failure::of(&error, error.kind())));
    let stored = stored.await?.into_iter().map(|one| (one.id, Held { term: one.term, seq: one.seq }));
    let stored: BTreeMap<SnapshotId, Held> = stored.collect();
    let lines = state.cluster.lines(&call.service).await.into_iter().flat_map(|line| line.snapshots);
    let known: BTreeMap<SnapshotId, Held> = lines.chain(stored.clone()).collect();
    let named: Vec<(&SnapshotId, &Held)> =
        known.iter().filter(|(id, _)| id.to_string().starts_with(&call.snapshot)).collect();
    let (snapshot, held) = match named[..] {
        [(snapshot, held)] if call.snapshot.len() >= ID_CHARS_MIN => (*snapshot, *held),
        [] => {
            let what = format!("no snapshot of {} is called {}", call.service, call.snapshot);
            return Err(Failure::new(10, what).with_hint("`snapctl log` lists those that are here"));
        }
        _ => return Err(Failure::new(2, format!("{} may be several snapshots", call.snapshot))),
    };
    let last = known.iter().filter(|(_, other)| other.term == held.term).max_by_key(|(_, other)| other.seq);
    match last {
        Some((last, other)) if other.seq > held.seq => {
            let what = format!("snapshot {} is not the last one of its server", snapshot.short());
            Err(Failure::new(2, what).with_hint(format!("that is {}", last.short())))
        }
        _ => {
            // Where the last one is nowhere, the store is to let go of the one before it.
            let here = stored.into_iter().filter(|(_, other)| other.term == held.term);
            let here = here.max_by_key(|(_, other)| other.seq).map_or(snapshot, |(id, _)| id);
            Ok(Head { snapshot: here, held, time_ms: 0 })
        }
    }
}
