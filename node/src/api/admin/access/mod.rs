//! The routes that reach a guest: its console, its programs and its disk.

mod export;
mod export_stream;
pub(super) mod relay;

use std::sync::Arc;

use super::dispatch::Handlers;
use super::routes;

pub use export::{ExportCall, export_from_store};
pub use export_stream::{ExportDecoder, ExportEvent, ExportSink, Exported};
pub use relay::AccessCall;

pub use crate::service::access::protocol::{
    ACCESS_PART_BYTES, AccessReply, AccessRequest, ConsolePart, Data, ExecOutput, SESSION_LEASE,
};

pub(super) fn register(handlers: &mut Handlers) {
    let throttle = Arc::new(relay::Throttle::default());
    handlers.post(routes::ACCESS, move |state, call| relay::relay(state, throttle.clone(), call));
    handlers.octets(routes::ACCESS_INPUT, relay::relay_input);
    handlers.stream(routes::EXPORT, export::export);
}
