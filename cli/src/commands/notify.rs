//! `snapctl notify`: the cluster's recipients of notifications, and its heartbeat.

use std::io::{self, BufRead, IsTerminal, Read};

use clap::{Args, Subcommand};
use sustain_node::definitions::SecretUrl;
use sustain_node::operations::Failure;
use sustain_node::routes::{HeartbeatState, Notifications, NotifyChange};
use sustain_node::{exit, routes};

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// The longest line that is read as a URL.
const LINE_BYTES_MAX: u64 = 8_192;

/// Be told by mail or chat when a service fails over or needs attention
///
/// The settings apply to the whole cluster. See docs/operations/monitoring.md.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct NotifyArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a recipient, after sending it a test message
    ///
    /// The package apprise must be installed on each PC and on the witness.
    ///
    /// Example: sudo snapctl notify add ntfys://ntfy.sh/my-topic
    Add {
        /// An Apprise URL [default: read it from standard input, which keeps it out of the shell's history]
        #[arg(value_parser = secret_url)]
        url: Option<SecretUrl>,
    },
    /// Send a test message from this node to every recipient
    ///
    /// Example: sudo snapctl notify test
    Test,
    /// List the recipients, the nodes that send to them, and the heartbeat
    ///
    /// Example: sudo snapctl notify ls
    Ls,
    /// Remove a recipient
    ///
    /// Example: sudo snapctl notify rm mailtos-3fa9
    Rm {
        /// The recipient's name, as `notify ls` shows it
        name: String,
    },
    /// Give the recipients' URLs to a public entry node or a storage-only node
    ///
    /// That node then reports when it has lost all PCs. Any other witness does so without this command.
    ///
    /// Example: sudo snapctl notify share vps
    Share {
        /// Node name, or an ID prefix of at least four characters
        node: String,
    },
    /// Fetch a URL every minute while nothing needs attention
    ///
    /// The server behind it can then tell you that all machines are off. The command fetches the URL once as a test.
    ///
    /// Example: sudo snapctl notify heartbeat https://monitor.example.org/ping/1234
    Heartbeat {
        /// An HTTP or HTTPS URL [default: read it from standard input]
        #[arg(value_parser = secret_url)]
        url: Option<SecretUrl>,

        /// End the heartbeat
        #[arg(long, conflicts_with = "url")]
        off: bool,

        /// Continue the heartbeat that `snapctl recover` has brought back
        #[arg(long, conflicts_with_all = ["url", "off"])]
        resume: bool,
    },
}

/// Accepts any text, because clap would quote one that it refuses.
#[expect(clippy::unnecessary_wraps, reason = "clap's parsers return a result")]
fn secret_url(text: &str) -> Result<SecretUrl, String> {
    Ok(SecretUrl(text.trim_start_matches('\u{feff}').trim().to_owned()))
}

fn given_or_read(url: Option<SecretUrl>, output: &Output) -> Result<SecretUrl, Failure> {
    if let Some(url) = url {
        return Ok(url);
    }
    if io::stdin().is_terminal() {
        output.message("enter the URL:");
    }
    let mut line = String::new();
    let read =
        io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line).map_err(|error| error.to_string());
    read.and_then(|_| secret_url(&line))
        .map_err(|why| Failure::new(exit::USAGE, format!("cannot read the URL: {why}")))
}

pub(crate) fn run(args: NotifyArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let change = match args.action {
        Action::Ls => {
            output.result(&client.get(routes::NOTIFICATIONS)?, describe)?;
            return Ok(exit::SUCCESS);
        }
        Action::Test => {
            let tested = client.post(routes::TEST_NOTIFICATIONS, &())?;
            output.result(&tested, describe_test)?;
            let has_failed = tested.recipients.iter().any(|recipient| recipient.failure.is_some());
            return Ok(if has_failed { exit::FAILURE } else { exit::SUCCESS });
        }
        Action::Add { url } => NotifyChange::Add(given_or_read(url, output)?),
        Action::Rm { name } => NotifyChange::Remove(name),
        Action::Share { node } => NotifyChange::Share(node),
        Action::Heartbeat { off: true, .. } => NotifyChange::NoHeartbeat,
        Action::Heartbeat { resume: true, .. } => NotifyChange::ResumeHeartbeat,
        Action::Heartbeat { url, .. } => NotifyChange::Heartbeat(given_or_read(url, output)?),
    };
    let changed = client.post(routes::CHANGE_NOTIFICATIONS, &change)?;
    output.result(&changed, describe)?;
    note_lacking(&changed.lacking, output);
    Ok(exit::SUCCESS)
}

/// Names the members that lack a change of the cluster's settings.
pub(super) fn note_lacking(names: &[String], output: &Output) {
    if !names.is_empty() {
        output.message(&format!(
            "note: the change has not reached {} yet, and follows later",
            names.join(", ")
        ));
    }
}

fn describe(notifications: &Notifications) -> String {
    let mut lines = Vec::new();
    for recipient in &notifications.recipients {
        let failure = recipient.failure.as_ref().map(|why| format!(" (not delivered yet: {why})"));
        lines.push(format!("recipient: {}{}", recipient.name, failure.unwrap_or_default()));
    }
    if lines.is_empty() {
        lines.push("this node has no recipient".to_owned());
    } else {
        lines.push(format!("senders, which need apprise: {}", notifications.senders.join(", ")));
    }
    let heartbeat = notifications.heartbeat.map(|state| match state {
        HeartbeatState::Off => "off",
        HeartbeatState::On => "fetched every minute while nothing needs attention",
        HeartbeatState::Paused => {
            "paused since the recovery; `snapctl notify heartbeat --resume` continues it"
        }
    });
    lines.extend(heartbeat.map(|text| format!("heartbeat: {text}")));
    lines.join("\n")
}

fn describe_test(tested: &Notifications) -> String {
    let outcomes = tested
        .recipients
        .iter()
        .map(|it| format!("{}: {}", it.name, it.failure.as_deref().unwrap_or("sent")));
    outcomes.collect::<Vec<_>>().join("\n")
}
