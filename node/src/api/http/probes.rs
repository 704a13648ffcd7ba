//! `/healthz` and `/readyz`, for process supervisors and load balancers. The status code is the answer, and the body
//! gives the reasons.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use serde::Deserialize;

use crate::api::admin::AdminState;
use crate::api::monitor::{Board, Safety, Verdict};
use crate::table::PublicService;

type Answer = (StatusCode, String);

#[derive(Deserialize)]
pub(super) struct Selection {
    service: Option<String>,
}

/// The answer while the monitor has no recent sample.
pub(super) fn unresponsive() -> Answer {
    (StatusCode::SERVICE_UNAVAILABLE, "the node is starting, stopping or hung\n".to_owned())
}

fn verdicts(board: &Board) -> impl Iterator<Item = &Verdict> {
    board.services.values().map(|tracked| &tracked.verdict)
}

fn ok_unless<'a>(failing: impl Iterator<Item = &'a Verdict>) -> Answer {
    answer(failing.map(headline).collect())
}

fn headline(verdict: &Verdict) -> String {
    format!("{}\n", verdict.headline)
}

/// Why a public entry node cannot pass clients to a service, as a line of the answer.
fn obstacle(service: &PublicService) -> Option<String> {
    let what = if service.handle.refuses_clients() {
        "is stopped"
    } else if !service.closed.is_empty() {
        "has a port that this node cannot open"
    } else if service.handle.primary().is_none() {
        "has no primary"
    } else {
        return None;
    };
    Some(format!("{} {what}\n", service.handle.name()))
}

fn answer(reasons: String) -> Answer {
    if reasons.is_empty() {
        (StatusCode::OK, "ok\n".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, reasons)
    }
}

/// Depends on this node alone, because a supervisor restarts the node when it fails.
pub(super) async fn healthz(State(state): State<Arc<AdminState>>) -> Answer {
    let check =
        |board: &Board| ok_unless(verdicts(board).filter(|verdict| verdict.safety == Safety::Unknown));
    state.monitor.read(check).unwrap_or_else(unresponsive)
}

pub(super) async fn readyz(
    State(state): State<Arc<AdminState>>,
    Query(Selection { service }): Query<Selection>,
) -> Answer {
    let public = state.table.public();
    let check = |board: &Board| {
        let Some(service) = service else {
            if board.services.is_empty() && public.is_empty() && !state.definitions.can_author() {
                return (StatusCode::SERVICE_UNAVAILABLE, "this node only stores data\n".to_owned());
            }
            // A service that was stopped on purpose must not take the others out of a load balancer.
            let wanted = board.services.values().filter(|tracked| !tracked.is_powered_off());
            let failing = wanted.map(|tracked| &tracked.verdict).filter(|verdict| !verdict.is_serving);
            let obstacles = public.iter().filter(|it| !it.handle.refuses_clients()).filter_map(obstacle);
            return answer(failing.map(headline).chain(obstacles).collect());
        };
        if let Some(found) = public.iter().find(|it| it.handle.name().as_str() == service) {
            return answer(obstacle(found).unwrap_or_default());
        }
        match verdicts(board).find(|verdict| verdict.service.as_str() == service) {
            Some(verdict) => ok_unless((!verdict.is_serving).then_some(verdict).into_iter()),
            None => (StatusCode::NOT_FOUND, "there is no such service\n".to_owned()),
        }
    };
    state.monitor.read(check).unwrap_or_else(unresponsive)
}
