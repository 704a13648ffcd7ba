//! Sends each notification to the node's `notify` program and to the cluster's recipients, and fetches the heartbeat.

pub(super) mod apprise;
pub(super) mod heartbeat;
mod outbox;
mod program;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::apprise::Message;
use self::outbox::Outbox;
use super::admin::AdminState;
use super::monitor::Notification;
use crate::clock::{self, Monotonic};

/// Notifications that may wait for the program. Further ones are logged and dropped.
const QUEUE_MAX: usize = 64;

/// The time between two looks for messages that are due.
const SEND_INTERVAL: Duration = Duration::from_millis(500);

/// What this node has not delivered yet, and the outcome of its last heartbeat.
#[derive(Debug, Default)]
pub(crate) struct Deliveries {
    outbox: Mutex<Outbox<Message>>,
    pub(super) heartbeat_failure: Mutex<Option<String>>,
}

impl Deliveries {
    /// The recipients to which the last attempt has failed, each with the number of waiting messages and the cause.
    pub(super) fn failures(&self) -> Vec<(String, usize, String)> {
        self.outbox.lock().failures()
    }
}

pub(super) struct Queue {
    state: Arc<AdminState>,
    program: mpsc::Sender<Notification>,
}

impl Queue {
    pub(super) fn push(&self, notification: Notification) {
        // A node that is alone cannot tell whether any other has the recipients.
        if notification.is_reporter || notification.verdict.is_none() {
            let message = Message::of(&self.state, &notification);
            for recipient in self.state.definitions.recipients().all {
                self.state.monitor.deliveries.outbox.lock().push(&recipient.name, message.clone());
            }
        }
        if let Err(mpsc::error::TrySendError::Full(dropped)) = self.program.try_send(notification) {
            tracing::warn!("the notify program is too slow; dropping a notification: {}", dropped.message);
        }
    }
}

/// Returns the queue, and the work that empties it.
pub(super) fn start(state: Arc<AdminState>) -> (Queue, impl Future<Output = ()>) {
    let (program, mut queue) = mpsc::channel(QUEUE_MAX);
    (Queue { state: state.clone(), program }, async move {
        let run_program = async {
            while let Some(notification) = queue.recv().await {
                program::deliver(&state, &notification).await;
            }
        };
        tokio::join!(run_program, send(&state), heartbeat::run(&state));
    })
}

/// Empties the outbox for ever. A slow recipient delays no other.
async fn send(state: &AdminState) {
    let clock = Monotonic::start();
    let outbox = &state.monitor.deliveries.outbox;
    let mut ticks = clock::shared_ticks(SEND_INTERVAL);
    let mut sending = JoinSet::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(Ok((name, outcome))) = sending.join_next() => {
                let name: String = name;
                match &outcome {
                    Ok(()) => tracing::info!(recipient = name, "sent a notification"),
                    Err(why) => tracing::warn!(recipient = name, "cannot send a notification yet: {why}"),
                }
                outbox.lock().finish(clock.now_ms(), &name, outcome);
            }
        }
        if outbox.lock().is_empty() {
            continue;
        }
        let recipients = state.definitions.recipients().all;
        outbox.lock().retain(|name| recipients.iter().any(|it| it.name == name));
        for recipient in recipients {
            let Some(message) = outbox.lock().begin(clock.now_ms(), &recipient.name) else { continue };
            sending.spawn(async move {
                let outcome = apprise::send(&recipient.url, &message).await;
                (recipient.name, outcome.map_err(|error| error.to_string()))
            });
        }
    }
}
