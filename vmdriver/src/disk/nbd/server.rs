//! Accepts a bounded number of NBD connections.

use std::os::unix::net::UnixListener;
use std::sync::Arc;

use super::budget::Budget;
use super::connection;
use super::slots::Slots;
use super::timeouts::Timeouts;
use crate::disk::storage::volume::Volume;
use crate::limits::{NBD_CONNECTIONS_MAX, POLL_INTERVAL};
use crate::sys::label::Label;

/// Serves clients forever.
pub(crate) fn serve(listener: &UnixListener, volume: &Arc<Volume>) {
    let budget = Budget::shared();
    let slots = Arc::new(Slots::new(NBD_CONNECTIONS_MAX));
    for stream in listener.incoming() {
        let stream = match stream {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept an NBD connection");
                // For example, out of descriptors. Avoid a busy loop.
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        if Label::own().is_some_and(|label| !label.admits(&stream)) {
            tracing::warn!("NBD connection rejected: the client does not belong to this VM");
            continue;
        }
        let Some(slot) = slots.take(&stream) else {
            tracing::warn!("NBD connection rejected: all slots are busy");
            continue;
        };
        let (volume, budget, all, own) =
            (Arc::clone(volume), Arc::clone(&budget), Arc::clone(&slots), Arc::clone(&slot));
        let thread = std::thread::Builder::new().name("disk-client".into()).spawn(move || {
            match connection::run(stream, &volume, &budget, &own, Timeouts::default()) {
                Ok(()) => tracing::debug!("NBD client disconnected"),
                Err(error) => tracing::info!(%error, "NBD connection failed"),
            }
            all.leave(&own);
        });
        if let Err(error) = thread {
            tracing::warn!(%error, "cannot start a thread for an NBD client");
            slots.leave(&slot);
        }
    }
}
