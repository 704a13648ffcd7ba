//! Fetches the cluster's heartbeat URL while `snapctl status --check` passes on every node with the cluster's secret.
//!
//! Each of those nodes checks itself. The one with the least ID asks the others, and fetches the URL.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::Uri;
use http_body_util::Empty;
use hyper_rustls::{ConfigBuilderExt, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use sustain_base::error_chain;
use sustain_proto::NodeId;
use tokio::time::{sleep, timeout};

use crate::api::admin::{AdminState, node_report};
use crate::definitions::{Heartbeat, SecretUrl};
use crate::hosting::messages::{Answer, Question};
use crate::names::members_ever;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FETCH_INTERVAL: Duration = Duration::from_secs(55);
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a heartbeat came with a recovery. The cluster that has set it may still be running, or may be in trouble
/// that this one must not hide.
pub(crate) fn is_paused(state: &AdminState, heartbeat: &Heartbeat) -> bool {
    !members_ever(&state.cluster).contains(&heartbeat.set_on)
}

/// Runs for ever.
pub(super) async fn run(state: &AdminState) {
    let mut fetched: Option<Instant> = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(heartbeat) = state.definitions.heartbeat().filter(|it| !is_paused(state, it)) else {
            *state.monitor.deliveries.heartbeat_failure.lock() = None;
            continue;
        };
        let passes = node_report(state).await.0.problems.is_some_and(|problems| problems.is_empty());
        state.hosting.note_check(passes);
        if passes && fetched.is_none_or(|at| at.elapsed() >= FETCH_INTERVAL) && speaks_for_all(state).await {
            let failure = fetch(&heartbeat.url).await.err();
            match &failure {
                Some(why) => tracing::warn!("cannot fetch the heartbeat: {why}"),
                None => fetched = Some(Instant::now()),
            }
            *state.monitor.deliveries.heartbeat_failure.lock() = failure;
        }
    }
}

/// Whether this node is the one that fetches, and the others have passed their checks.
async fn speaks_for_all(state: &AdminState) -> bool {
    let unrestricted = state.cluster.peers().into_iter().filter(|status| status.granted_ports.is_none());
    let others: Vec<NodeId> =
        unrestricted.map(|status| status.peer.id).filter(|id| !state.definitions.lacks_secret(*id)).collect();
    if others.iter().any(|id| *id < state.cluster.node_id()) {
        return false;
    }
    for node in others {
        if state.hosting.clone().ask(state.cluster.clone(), node, Question::Check).await
            != Answer::Passes(true)
        {
            return false;
        }
    }
    true
}

/// Requests a URL, and follows no redirect. An error has neither its path nor its query.
pub(crate) async fn fetch(url: &SecretUrl) -> Result<(), String> {
    let uri: Uri = url.0.parse().map_err(|error| format!("the URL is invalid: {error}"))?;
    #[expect(deprecated, reason = "the nodes have no other provider")]
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let tls = if uri.scheme_str() == Some("https") {
        tls.with_native_roots().map_err(|error| error.to_string())?
    } else {
        tls.with_root_certificates(RootCertStore::empty())
    };
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth());
    let client: Client<_, Empty<Bytes>> =
        Client::builder(TokioExecutor::new()).build(connector.https_or_http().enable_http1().build());
    match timeout(FETCH_TIMEOUT, client.get(uri)).await {
        Ok(Ok(response)) if response.status().is_success() => Ok(()),
        Ok(Ok(response)) => Err(format!("the server has answered {}", response.status())),
        Ok(Err(error)) => Err(error_chain(&error)),
        Err(_) => Err(format!("the server has not answered within {} s", FETCH_TIMEOUT.as_secs())),
    }
}
