//! The optional, unauthenticated HTTP API: the status page, health checks, metrics, and durability checks for clients.
//! It is read-only; changes go through the admin API. It answers only under [its own host names](hosts).
//!
//! | route | response |
//! |---|---|
//! | `GET /services/NAME/mark` | `{"mark": TEXT}`, which covers everything that the service has done so far |
//! | `GET /services/NAME/mark?after=TEXT` | the same, or 409 if another primary has taken over since that mark |
//! | `GET /services/NAME/marks/TEXT?wait_ms=T` | the mark's [`Fate`](crate::Fate), as soon as it is decided |
//! | `GET /metrics` | metrics of the node and its services, in the Prometheus text format |
//! | `GET /healthz` | 200 if this node's tasks respond, else 503 |
//! | `GET /readyz`, `GET /readyz?service=NAME` | 200 if this node can pass clients on, else 503 |
//! | `GET /`, `GET /page/...` | the status page, and its files and data, which may change in any release |

mod connections;
mod hosts;
mod marks;
mod metrics;
mod page;
mod probes;

use std::sync::Arc;

use axum::Router;
use axum::http::header;
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::admin::AdminState;
use crate::limits;
use connections::LimitedListener;
use hosts::Hosts;

/// The page may load only its own files, may not be framed, and may not parse text as markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

async fn add_headers(response: Response) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, response)
}

/// Serves requests until cancelled.
pub(crate) async fn serve(listener: TcpListener, state: Arc<AdminState>, cancel: CancellationToken) {
    let routes = Router::new()
        .route("/services/{service}/mark", get(marks::mark))
        .route("/services/{service}/marks/{mark}", get(marks::fate))
        .route("/metrics", get(metrics::metrics))
        .route("/healthz", get(probes::healthz))
        .route("/readyz", get(probes::readyz))
        .merge(page::routes())
        .layer(from_fn_with_state(Arc::new(Hosts::of(&state)), hosts::check))
        .layer(map_response(add_headers))
        .with_state(state);
    let serving = axum::serve(LimitedListener::new(listener), routes)
        .with_graceful_shutdown(cancel.clone().cancelled_owned());
    let grace_expired = async {
        cancel.cancelled().await;
        tokio::time::sleep(limits::HTTP_GRACE).await;
    };
    tokio::select! {
        outcome = serving => if let Err(error) = outcome {
            tracing::error!(%error, "the HTTP API failed");
        },
        () = grace_expired => {}
    }
}
