//! The routes that reach a guest: its console, its programs and its disk.
//!
//! | route | response |
//! |---|---|
//! | `POST /v1/access` [`AccessCall`] | the [`AccessReply`] of the primary |
//! | `POST /v1/export` [`ExportCall`] | a stream of [`ExportEvent`]s; cancelled if the caller disconnects |

mod export;
mod export_stream;
mod relay;

use std::sync::Arc;

use axum::routing::post;
use axum::{Extension, Router};

use super::routes::AdminState;

pub use export::{ExportCall, export_from_store};
pub use export_stream::{ExportDecoder, ExportEvent, ExportSink, Exported};
pub use relay::AccessCall;

pub use crate::service::access::protocol::{
    ACCESS_PART_BYTES, AccessReply, AccessRequest, ConsolePart, Data, ExecOutput, SESSION_LEASE,
};

pub(super) fn routes() -> Router<Arc<AdminState>> {
    let access = post(relay::relay).layer(Extension(Arc::new(relay::Throttle::default())));
    Router::new().route("/v1/access", access).route("/v1/export", post(export::export))
}
