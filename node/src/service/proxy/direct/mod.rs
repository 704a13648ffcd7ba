//! One stream for each connection, which ends with its primary. Clients take this way to the command driver, to a copy
//! on another node, and to a VM without a gateway. Health probes take it too.
//!
//! ```text
//! accepted ─▶ held until there is a primary ─▶ connected ─▶ bytes both ways ─▶ closed
//!                 ▲          ▲                    │            │ the primary fails before it answers
//!                 │          └── no connection ───┘            │
//!                 └────────────────────────────────────────────┘ the request is replayed
//! ```
//!
//! No byte is sent before the primary has accepted the connection, so a failed attempt can be repeated. `replay`
//! decides when a request may be replayed to a successor. The guest's output waits in `types::direct`.

mod backend;
mod dial;
mod replay;

use std::io;

use tokio::io::copy_bidirectional;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub(super) use self::backend::connect_guest;
pub(crate) use self::backend::serve_forwarded;
pub(crate) use self::dial::connect_with_priority;
pub(super) use self::replay::ReplayStream;
use super::{Stream, changed};
use crate::limits;
use crate::service::commit::Target;

/// How a client's stream to one primary has ended.
pub(super) enum Ending {
    /// Both ends have closed the connection.
    Closed,
    /// The target has changed, and the client's request is unanswered and still buffered.
    Replayable,
    /// The target has changed, and the connection cannot continue.
    Lost,
}

/// Connects to the target, retrying until the deadline. Returns none if the target changes meanwhile.
pub(super) async fn reach<F: Future<Output = io::Result<Box<dyn Stream>>>>(
    target: &mut watch::Receiver<Target>,
    chosen: &Target,
    deadline: Instant,
    connect: impl Fn() -> F,
) -> io::Result<Option<Box<dyn Stream>>> {
    let mut reason = io::Error::from(io::ErrorKind::TimedOut);
    let trying = async {
        loop {
            match connect().await {
                Ok(upstream) => return upstream,
                Err(error) => reason = error,
            }
            sleep(limits::CLIENT_RETRY).await;
        }
    };
    tokio::select! {
        changed = changed(target, chosen) => changed.map(|()| None),
        tried = timeout_at(deadline, trying) => match tried {
            Ok(upstream) => Ok(Some(upstream)),
            Err(_) => Err(reason),
        },
    }
}

/// Copies bytes both ways until the connection is closed or the target changes.
pub(super) async fn relay(
    client: &mut ReplayStream<impl Stream>,
    mut upstream: Box<dyn Stream>,
    target: &mut watch::Receiver<Target>,
    chosen: &Target,
) -> io::Result<Ending> {
    tokio::select! {
        changed = changed(target, chosen) => changed?,
        result = copy_bidirectional(client, &mut upstream) => match result {
            Ok(_) => return Ok(Ending::Closed),
            // The error may be the first sign that the primary has failed.
            Err(error) if client.is_replayable() => {
                let news = timeout(limits::CLIENT_DOUBT, changed(target, chosen)).await;
                news.map_err(|_| error)??;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(if client.is_replayable() { Ending::Replayable } else { Ending::Lost })
}
