//! Runs the node's `notify` program for a notification.

use std::time::Duration;

use serde::Serialize;
use tokio::process::Command;

use crate::api::admin::AdminState;
use crate::api::monitor::Notification;
use crate::events::Happening;
use crate::service::run_hook;

/// How long the program may run: enough for a mail server or web hook that is slow to answer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The program's standard input.
#[derive(Serialize)]
struct Input<'a> {
    cluster: &'a str,
    node: &'a str,
    #[serde(flatten)]
    notification: &'a Notification,
}

pub(super) async fn deliver(state: &AdminState, notification: &Notification) {
    let Some((program, arguments)) = state.config.notify.split_first() else { return };
    let cluster = &*state.config.cluster;
    let node = &*state.config.name;
    let verdict = notification.verdict.as_ref();
    let service = verdict.map_or("", |verdict| verdict.service.as_str());
    let event: &str = notification.event.into();
    let mut command = Command::new(program);
    // In a group of its own, so that a timeout also ends the programs that a script has started.
    command.args(arguments).process_group(0).envs([
        ("SUSTAIN_EVENT", event),
        ("SUSTAIN_MESSAGE", &notification.message),
        ("SUSTAIN_CLUSTER", cluster),
        ("SUSTAIN_NODE", node),
        ("SUSTAIN_SERVICE", service),
        ("SUSTAIN_SAFETY", verdict.map_or("", |verdict| verdict.safety.as_str())),
        ("SUSTAIN_PRIMARY", notification.primary.as_deref().unwrap_or_default()),
        ("SUSTAIN_PREVIOUS_PRIMARY", notification.previous_primary.as_deref().unwrap_or_default()),
        ("SUSTAIN_REPORTER", if notification.is_reporter { "1" } else { "0" }),
    ]);
    let outcome = match serde_json::to_string(&Input { cluster, node, notification }) {
        Ok(input) => run_hook(command, Some((input + "\n").as_bytes()), TIMEOUT).await,
        Err(error) => Err(error.to_string()),
    };
    match outcome {
        Ok(()) => tracing::info!(service, event, "sent a notification"),
        Err(why) => {
            let what = format!("the notify program {program} failed for `{event}`: {why}");
            state
                .events
                .add(Happening::Problem { service: verdict.map(|verdict| verdict.service.clone()), what });
        }
    }
}
