//! What anybody may ask a node over HTTP, if its configuration says where: whether what a client did is safe, and
//! numbers for monitoring. Nothing can be changed here; the admin API is for that.
//!
//! | route | answer |
//! |---|---|
//! | `GET /services/NAME/mark` | `{"mark": TEXT}`: stands for all that the service has done until now |
//! | `GET /services/NAME/mark?after=TEXT` | the same, unless another server has taken over since that one: then 409 |
//! | `GET /services/NAME/marks/TEXT?wait_ms=T` | what became of it: a [`Fate`](crate::Fate), as soon as it is decided |
//! | `GET /metrics` | the node and its services, in the text format of Prometheus |

mod connections;
mod mark;
mod marks;
mod metrics;

use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::admin::AdminState;
use crate::limits;
use connections::Few;

/// Answers until cancelled.
pub(crate) async fn serve(listener: TcpListener, state: Arc<AdminState>, cancel: CancellationToken) {
    let routes = Router::new()
        .route("/services/{service}/mark", get(marks::mark))
        .route("/services/{service}/marks/{mark}", get(marks::fate))
        .route("/metrics", get(metrics::metrics))
        .with_state(state);
    let serving =
        axum::serve(Few::new(listener), routes).with_graceful_shutdown(cancel.clone().cancelled_owned());
    let given_up = async {
        cancel.cancelled().await;
        tokio::time::sleep(limits::HTTP_GRACE).await;
    };
    tokio::select! {
        outcome = serving => if let Err(error) = outcome {
            tracing::error!(%error, "HTTP has ended");
        },
        () = given_up => {}
    }
}
