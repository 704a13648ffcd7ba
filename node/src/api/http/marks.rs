//! Lets a client find out whether its write is durable.
//!
//! The client takes a mark, sends its request, and takes a second mark after the response. If both marks come from
//! the same primary, every snapshot from the second mark on includes the write, so the write is durable once that
//! snapshot is. If the primary fails first and a successor resumes from an older snapshot, the client is told so and
//! retries.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{Held, NodeId, ServiceName, Term};
use tokio::time::Instant;

use crate::api::admin::AdminState;
use crate::limits;
use crate::service::{Fate, ServiceHandle};

#[derive(Serialize)]
pub(super) struct Marked {
    mark: String,
}

#[derive(Deserialize)]
pub(super) struct After {
    /// The mark taken before the write.
    #[serde(default)]
    after: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Wait {
    /// How long to wait for a decision.
    #[serde(default)]
    wait_ms: u64,
}

type Refusal = (StatusCode, String);

fn handle(state: &AdminState, name: &str) -> Result<ServiceHandle, Refusal> {
    let found = state.services().into_iter().find(|handle| handle.name().as_str() == name);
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
        None => Err("there is currently no primary".to_owned()),
        Some(server) if server == state.cluster.node_id() => handle.mark().await,
        Some(server) => ask(&state, server, handle.name().clone()).await,
    };
    let mark = marked.map_err(|why| (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")))?;
    if after.is_some_and(|after| after.term.run() != mark.term.run()) {
        let what = "another primary has taken over since that mark: retry the request\n".to_owned();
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
        Ok(_) => Err("the primary sent an unexpected response".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}

pub(super) async fn fate(
    State(state): State<Arc<AdminState>>,
    Path((service, mark)): Path<(String, String)>,
    Query(Wait { wait_ms }): Query<Wait>,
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

/// A mark. Its text form is `NUMBER-COUNTER-NONCE-NODE`, with the nonce and the node in hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark(Held);

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Held { term: Term { counter, node, nonce }, seq } = &self.0;
        write!(f, "{seq}-{counter}-{nonce:x}-{node}")
    }
}

impl FromStr for Mark {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let read = || {
            let mut parts = text.split('-');
            let (seq, counter, nonce, node) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
            let node: NodeId = node.parse().ok()?;
            let nonce = u64::from_str_radix(nonce, 16).ok()?;
            let term = Term { counter: counter.parse().ok()?, node, nonce };
            parts.next().is_none().then_some(Self(Held { term, seq: seq.parse().ok()? }))
        };
        read().ok_or("invalid mark: use the text that `mark` returned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_round_trip_and_invalid_text_is_rejected() {
        let term = Term { counter: 3, node: NodeId::from_bytes([0xab; 32]), nonce: u64::MAX };
        let mark = Mark(Held { term, seq: 17 });
        let text = mark.to_string();
        assert!(text.starts_with("17-3-ffffffffffffffff-abab"), "{text}");
        assert_eq!(text.parse(), Ok(mark));
        for wrong in ["", "17", "17-3-f", "17-3-f-ab", &format!("{text}-1"), &text.replace('f', "g")] {
            assert!(wrong.parse::<Mark>().is_err(), "{wrong}");
        }
    }
}
