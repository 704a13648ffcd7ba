//! `snapctl move`: hands a service over to another node.

use std::time::{Duration, Instant};

use clap::Args;
use serde::Serialize;
use sustain_node::admin::{MoveCall, Moving};
use sustain_node::internal::{exit, routes};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_proto::wire::PowerState;

use crate::client::Client;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// Interval between status queries.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Move a service to another node
///
/// No data is lost: the primary takes a final snapshot, the new primary resumes from it, and clients wait in the
/// meantime. Use it before maintenance, for example. Run this command on any node. If the new node is still starting
/// the service, the command waits up to 10 s for it.
///
/// Example: snapctl move mail attic --config node-1/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct MoveArgs {
    /// Service name
    service: ServiceName,

    /// Node name, or an ID prefix of at least four characters
    node: String,

    /// Wait this long for the service to run on the new node, in seconds or with a unit
    #[arg(long, value_name = "TIME", default_value = "60", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

#[derive(Debug, Serialize)]
struct Moved {
    #[serde(flatten)]
    moving: Moving,
    seconds: f64,
}

pub(crate) fn run(args: MoveArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (client, started) = (selection.client()?, Instant::now());
    let call = MoveCall { service: args.service.clone(), to: args.node };
    let moving = client.post(routes::MOVE, &call)?;
    if moving.from != moving.to {
        wait_until_running(&client, &moving, args.timeout)?;
    }
    let moved = Moved { moving, seconds: started.elapsed().as_secs_f64() };
    output.result(&moved, |Moved { moving: Moving { service, from, to, .. }, seconds }| {
        if from == to {
            return format!("{service} already runs on {to}");
        }
        format!("{service} moved from {from} to {to} in {}", text::seconds(*seconds))
    })?;
    Ok(exit::SUCCESS)
}

/// Waits until the service runs on its new node.
fn wait_until_running(client: &Client, moving: &Moving, timeout: Duration) -> Result<(), Failure> {
    let (started, mut initial_seq) = (Instant::now(), None);
    loop {
        let node = client.status()?;
        let service = node.service(&moving.service);
        // A stopped service takes no further snapshots. Its state is known once the takeover is complete.
        let is_stopped = service.is_some_and(|it| it.health.power == Some(PowerState::Stopped));
        let seq =
            service.filter(|it| it.status.server == Some(moving.id)).and_then(|it| it.status.running_seq);
        // During a takeover the reported number stays constant until the new primary takes its first snapshot.
        if seq.is_some_and(|seq| is_stopped || seq > *initial_seq.get_or_insert(seq)) {
            return Ok(());
        }
        if started.elapsed() >= timeout {
            let message = format!("{} is not running {} yet", moving.to, moving.service);
            return Err(
                Failure::new(exit::PARTIAL, message).with_hint("`snapctl status` shows the current primary")
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
