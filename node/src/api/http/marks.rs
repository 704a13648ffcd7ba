//! Whether what a client did is safe (P34).
//!
//! A client takes a mark, does something, and takes another one when it has its answer. If both are of one server,
//! every snapshot from the second mark on has what was done; when that is durable, so is this. If the server is lost
//! before, and another one goes on from an older state, the client is told that, and does it again.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sustain_proto::wire::{Request, Response};
use sustain_proto::{Held, NodeId, ServiceName};
use sustain_store::error_chain;
use tokio::time::Instant;

use super::mark::Mark;
use crate::api::admin::AdminState;
use crate::limits;
use crate::service::{Fate, ServiceHandle};

#[derive(Serialize)]
pub(super) struct Marked {
    mark: String,
}

#[derive(Deserialize)]
pub(super) struct After {
    /// The mark from before what was done.
    #[serde(default)]
    after: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Patience {
    /// How long to wait for a decision.
    #[serde(default)]
    wait_ms: u64,
}

type Refusal = (StatusCode, String);

fn handle<'a>(state: &'a AdminState, name: &str) -> Result<&'a ServiceHandle, Refusal> {
    let found = state.services.iter().find(|handle| handle.name().as_str() == name);
    found.ok_or_else(|| (StatusCode::NOT_FOUND, format!("there is no service {name}\n")))
}

pub(super) async fn mark(
    State(state): State<Arc<AdminState>>,
    Path(service): Path<String>,
    Query(After { after }): Query<After>,
) -> Result<Json<Marked>, Refusal> {
    let handle = handle(&state, &service)?;
    let after = after.map(|text| read(&text)).transpose()?;
    let marked = match handle.status().await.and_then(|status| status.server) {
        None => Err("there is no server now".to_owned()),
        Some(server) if server == state.cluster.node_id() => handle.mark().await,
        Some(server) => ask(&state, server, handle.name().clone()).await,
    };
    let mark = marked.map_err(|why| (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")))?;
    if after.is_some_and(|after| after.term.run() != mark.term.run()) {
        let what = "another server has taken over since that mark: do it again\n".to_owned();
        return Err((StatusCode::CONFLICT, what));
    }
    Ok(Json(Marked { mark: Mark(mark).to_string() }))
}

fn read(text: &str) -> Result<Held, Refusal> {
    text.parse().map(|Mark(mark)| mark).map_err(|why| (StatusCode::BAD_REQUEST, format!("{why}\n")))
}

async fn ask(state: &AdminState, server: NodeId, service: ServiceName) -> Result<Held, String> {
    match state.cluster.request(server, Request::Mark { service }, limits::MARK_PATIENCE).await {
        Ok(Response::Mark(mark)) => Ok(mark),
        Ok(_) => Err("the server answers something else".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}

pub(super) async fn fate(
    State(state): State<Arc<AdminState>>,
    Path((service, mark)): Path<(String, String)>,
    Query(Patience { wait_ms }): Query<Patience>,
) -> Result<Json<Fate>, Refusal> {
    let handle = handle(&state, &service)?;
    let mark = read(&mark)?;
    let deadline = Instant::now() + Duration::from_millis(wait_ms).min(limits::FATE_WAIT_MAX);
    loop {
        let fate = handle.fate(mark).await;
        let fate = fate.ok_or((StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n".to_owned()))?;
        if fate != Fate::Pending || Instant::now() >= deadline {
            return Ok(Json(fate));
        }
        tokio::time::sleep(limits::FATE_LOOK).await;
    }
}
