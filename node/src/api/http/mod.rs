//! The optional, unauthenticated HTTP API: durability checks for clients, and metrics. It is read-only; changes go
//! through the admin API.
//!
//! | route | response |
//! |---|---|
//! | `GET /services/NAME/mark` | `{"mark": TEXT}`, which covers everything that the service has done so far |
//! | `GET /services/NAME/mark?after=TEXT` | the same, or 409 if another primary has taken over since that mark |
//! | `GET /services/NAME/marks/TEXT?wait_ms=T` | the mark's [`Fate`](crate::Fate), as soon as it is decided |
//! | `GET /metrics` | metrics of the node and its services, in the Prometheus text format |

mod connections;
mod marks;
mod metrics;

use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::admin::AdminState;
use crate::limits;
use connections::LimitedListener;

/// Serves requests until cancelled.
pub(crate) async fn serve(listener: TcpListener, state: Arc<AdminState>, cancel: CancellationToken) {
    let routes = Router::new()
        .route("/services/{service}/mark", get(marks::mark))
        .route("/services/{service}/marks/{mark}", get(marks::fate))
        .route("/metrics", get(metrics::metrics))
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
