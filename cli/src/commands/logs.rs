//! `snapctl logs`: prints the output of a Compose application's containers.

use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use sustain_node::admin::access::AccessRequest;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::console::history::plain;
use crate::compose::{self, lines::Lines};
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;

/// The pause before following continues on another primary.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);

/// Print the logs of a service's containers
///
/// Works on any node, for a service that was created with --compose or --image. Terminal control sequences are removed.
///
/// Example: snapctl logs git -f --tail 20 db
#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Service name
    service: ServiceName,

    /// Services of the Compose file; with several projects also PROJECT/SERVICE, or a PROJECT [default: all]
    #[arg(value_name = "CONTAINER")]
    containers: Vec<String>,

    /// Keep printing new lines, also after a failover
    #[arg(long, short)]
    follow: bool,

    /// Start with this many lines of each container [default: all]
    #[arg(long, short = 'n', value_name = "N")]
    tail: Option<u32>,

    /// Show the time of each line
    #[arg(long, short)]
    timestamps: bool,
}

impl LogsArgs {
    fn command(&self, since: Option<Timestamp>) -> Vec<String> {
        let mut command = vec!["compose".to_owned(), "logs".to_owned()];
        command.push(format!("--follow={}", self.follow));
        command.push(format!("--timestamps={}", self.timestamps));
        match since {
            Some(time) => command.push(format!("--since={time}")),
            None => command.extend(self.tail.map(|lines| format!("--tail={lines}"))),
        }
        command.push("--".to_owned());
        command.extend_from_slice(&self.containers);
        command
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    First,
    /// The guest was lost, and has sent no line since.
    Reconnecting,
    Resumed,
}

/// Whether a later attempt may get further lines.
fn is_temporary(outcome: &Result<u8, Failure>, phase: Phase, guest: &Guest) -> bool {
    match outcome {
        Err(failure) if failure.exit_code == exit::UNREACHABLE => guest.client.is_listening(),
        // The agent is absent while the guest boots, and can be silent while it is throttled.
        Err(failure) => failure.exit_code == exit::FAILURE && guest.is_powered(),
        // After a boot, Compose ends at once until Docker and the containers run.
        Ok(_) => phase != Phase::First,
    }
}

pub(crate) fn run(args: LogsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if output.is_json() {
        return Err(Failure::new(
            exit::USAGE,
            "`logs` prints the containers' own output and does not support JSON",
        ));
    }
    let guest = Guest::new(selection.client()?, args.service.clone());
    compose::definition(&guest)?;
    let mut stdout = output.data()?;
    let mut last_line = None;
    let mut phase = Phase::First;
    loop {
        let command = args.command(last_line);
        let start =
            |session| AccessRequest::Start { session, command, environment: Vec::new(), timeout_ms: None };
        let mut lines = Lines::default();
        let mut is_output_closed = false;
        let outcome = guest.run(start, Box::new(io::empty()), &mut |part| {
            let complete = lines.push(&part.stdout.0, part.outcome.is_some());
            if !complete.is_empty() {
                last_line = Some(Timestamp::now());
                if phase == Phase::Reconnecting {
                    phase = Phase::Resumed;
                }
            }
            if !part.stderr.0.is_empty() && phase != Phase::Reconnecting {
                output.message(plain(&part.stderr.0).trim_end());
            }
            let written = stdout.write_all(plain(&complete).as_bytes());
            is_output_closed = written.is_err();
            written.map_err(|error| Output::write_failure(&error))
        });
        if guest.interrupt.is_set() {
            return Ok(exit::INTERRUPTED);
        }
        if !args.follow || is_output_closed || !is_temporary(&outcome, phase, &guest) {
            return outcome;
        }
        if phase != Phase::Reconnecting {
            output.message(&format!("reconnecting to {}", args.service));
            phase = Phase::Reconnecting;
        }
        std::thread::sleep(RECONNECT_PAUSE);
    }
}
