//! The options for the keys of a created service that belong to its forwards, its merge helper or its programs.

use std::num::NonZeroU16;

use clap::Args;
use sustain_node::config::{Duration, ServiceConfig};
use sustain_node::exit;
use sustain_node::operations::Failure;

#[derive(Debug, Args)]
pub(super) struct DetailArgs {
    /// Text for the clients of this guest port while the service refuses them; none closes the port (can be repeated)
    #[arg(long = "refusal", value_name = "GUEST=TEXT", value_parser = refusal)]
    refusals: Vec<(NonZeroU16, String)>,

    /// Time that the merge helper may take to export a branch's changes, and to import them [at creation: 10m]
    #[arg(long, value_name = "TIME", value_parser = positive)]
    merge_timeout: Option<Duration>,

    /// Time that the program `snapshot` of --command-dir may take [at creation: 10s]
    #[arg(long, value_name = "TIME", value_parser = positive)]
    command_snapshot_timeout: Option<Duration>,

    /// Time that a service of --command-dir may take to be restored, and to be alive [at creation: 1m]
    #[arg(long, value_name = "TIME", value_parser = positive)]
    command_start_timeout: Option<Duration>,
}

pub(super) fn positive(text: &str) -> Result<Duration, String> {
    let time = text.parse::<Duration>().map_err(|error| error.to_string())?;
    if time.as_millis() == 0 { Err("expected more than 0".to_owned()) } else { Ok(time) }
}

fn refusal(text: &str) -> Result<(NonZeroU16, String), &'static str> {
    let parsed = text.split_once('=').and_then(|(port, text)| Some((port.parse().ok()?, text.to_owned())));
    parsed.ok_or("expected a guest port, `=` and the text")
}

impl DetailArgs {
    /// Applies the options that were given.
    pub(super) fn apply(&self, service: &mut ServiceConfig) -> Result<(), Failure> {
        let lacks = |what: &str| Failure::new(exit::USAGE, format!("{} has no {what}", service.name));
        for (port, text) in &self.refusals {
            if service.forwards.iter().all(|forward| forward.guest_port != *port) {
                return Err(lacks(&format!("forward to TCP port {port}")));
            }
            for forward in service.forwards.iter_mut().filter(|forward| forward.guest_port == *port) {
                forward.refusal = if text.is_empty() { None } else { Some(text.clone()) };
            }
        }
        if let Some(timeout) = self.merge_timeout {
            service.merge.as_mut().ok_or_else(|| lacks("merge helper"))?.timeout = timeout;
        }
        if let Some(timeout) = self.command_snapshot_timeout {
            service.command.as_mut().ok_or_else(|| lacks("--command-dir"))?.snapshot_timeout = timeout;
        }
        if let Some(timeout) = self.command_start_timeout {
            service.command.as_mut().ok_or_else(|| lacks("--command-dir"))?.start_timeout = timeout;
        }
        Ok(())
    }
}
