//! Sends a message with the program `apprise` (<https://github.com/caronc/apprise>).

use std::io;
use std::process::Stdio;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tokio::process::Command;

use crate::api::admin::AdminState;
use crate::api::monitor::{Alarm, Notification};
use crate::definitions::SecretUrl;
use crate::service::printable;

const PROGRAM: &str = "apprise";

/// The program takes seconds to start on a small PC, and a mail server may be slow.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What a recipient gets.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    /// Apprise's type of notification, which some services show as a colour.
    kind: &'static str,
    title: String,
    body: String,
}

impl Message {
    pub(super) fn of(state: &AdminState, notification: &Notification) -> Self {
        let kind = match notification.event {
            Alarm::ProtectionRestored | Alarm::Reconnected => "success",
            Alarm::Down | Alarm::Alone => "failure",
            _ => "warning",
        };
        let subject = notification.verdict.as_ref().map_or(&*state.config.name, |it| it.service.as_str());
        let event: &str = notification.event.into();
        // A message may arrive much later.
        let zone = TimeZone::get(state.store.calendar().name()).unwrap_or(TimeZone::UTC);
        let time = Timestamp::from_millisecond(notification.time_ms.cast_signed()).unwrap_or_default();
        let time = time.to_zoned_datetime(zone).strftime("%F %T %Z").to_string();
        Self {
            kind,
            title: format!("sustain {}: {subject}: {event}", state.config.cluster),
            body: format!("{}\n\nReported by {} at {time}.", notification.message, state.config.name),
        }
    }

    pub(crate) fn test(state: &AdminState) -> Self {
        Self {
            kind: "info",
            title: format!("sustain {}: test", state.config.cluster),
            body: format!("This is a test from {}. Notifications will arrive like this.", state.config.name),
        }
    }
}

/// Why a message was not sent. `Display` shows nothing of the URL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("apprise is not installed")]
    Missing,
    #[error("apprise cannot be started: {0}")]
    Start(io::Error),
    #[error("apprise has not finished within {} s", TIMEOUT.as_secs())]
    Timeout,
    /// The program's first complaint may quote parts of the URL.
    #[error("apprise has failed")]
    Failed { complaint: String },
}

impl SendError {
    /// The cause with the program's complaint, which only the operator may see.
    pub(crate) fn for_operator(&self) -> String {
        match self {
            Self::Failed { complaint } if !complaint.is_empty() => format!("{self}: {complaint}"),
            Self::Missing => format!("{self}; run `apt install apprise`"),
            _ => self.to_string(),
        }
    }
}

pub(crate) fn is_installed() -> bool {
    which::which(PROGRAM).is_ok()
}

pub(crate) async fn send(url: &SecretUrl, message: &Message) -> Result<(), SendError> {
    let mut command = Command::new(PROGRAM);
    // Other users can read a process's arguments, but not its environment.
    command.env("APPRISE_URLS", &url.0).stdin(Stdio::null()).kill_on_drop(true);
    command.args(["--verbose", "--notification-type", message.kind]);
    command.arg(format!("--title={}", message.title)).arg(format!("--body={}", message.body));
    let output = match tokio::time::timeout(TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => return Err(SendError::Missing),
        Ok(Err(error)) => return Err(SendError::Start(error)),
        Err(_) => return Err(SendError::Timeout),
    };
    if output.status.success() {
        return Ok(());
    }
    // Its log has lines of the form `TIME - LEVEL - TEXT`.
    let log = String::from_utf8_lossy(&output.stdout).replace(&url.0, "URL");
    let complaint = log.lines().find_map(|line| line.splitn(3, " - ").nth(2)).unwrap_or_default();
    Err(SendError::Failed { complaint: printable(complaint) })
}
