//! `snapctl copy` and `snapctl shrink`: run a read-only service on several nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use sustain_node::admin::{CopyCall, Copying};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;

use crate::client::Client;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Interval between status queries.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Run an additional copy of a service on another node
///
/// Applies only to services of type 0, whose data never changes. The copy starts from the newest durable snapshot and
/// takes no snapshots itself. It serves the clients of its own node; nodes without a copy use all copies in turn. The
/// copy starts again when its node restarts. Run this command on any node.
///
/// Example: snapctl copy site attic --config node-1/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct CopyArgs {
    /// Service name
    service: ServiceName,

    /// Node name, or an ID prefix of at least four characters
    node: String,

    /// Wait this long for the copy to start, in seconds or with a unit
    #[arg(long, value_name = "TIME", default_value = "60", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

/// Stop copies of a service, leaving the primary
///
/// Example: snapctl shrink site --config node-1/config.toml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ShrinkArgs {
    /// Service name
    service: ServiceName,

    /// Node whose copy to stop [default: all]
    node: Option<String>,

    /// Wait this long for the copies to stop, in seconds or with a unit
    #[arg(long, value_name = "TIME", default_value = "60", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

pub(crate) fn copy(args: CopyArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let call = CopyCall { service: args.service, node: Some(args.node), is_to_end: false };
    execute(&call, args.timeout, selection, output)
}

pub(crate) fn shrink(args: ShrinkArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let call = CopyCall { service: args.service, node: args.node, is_to_end: true };
    execute(&call, args.timeout, selection, output)
}

fn execute(
    call: &CopyCall,
    timeout: Duration,
    selection: &Selection,
    output: &Output,
) -> Result<u8, Failure> {
    let client = selection.client()?;
    let copying = client.post(routes::COPY, call)?;
    wait(&client, &copying, call.is_to_end, timeout)?;
    output.result(&copying, |copying| {
        let names: Vec<&str> = copying.nodes.iter().map(|node| node.name.as_str()).collect();
        let (service, names) = (&copying.service, names.join(", "));
        match (call.is_to_end, names.is_empty()) {
            (true, true) => format!("there is no copy of {service}"),
            (true, false) => format!("stopped the copies of {service} on {names}"),
            (false, _) => format!("{service} now also runs on {names}"),
        }
    })?;
    Ok(exit::SUCCESS)
}

/// Waits until this node's status shows the change.
fn wait(client: &Client, copying: &Copying, is_stop: bool, timeout: Duration) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let status = client.status()?;
        let service = status.service(&copying.service);
        let copies: BTreeSet<_> = service.iter().flat_map(|service| &service.status.copies).collect();
        if copying.nodes.iter().all(|node| copies.contains(&node.id) != is_stop) {
            return Ok(());
        }
        if started.elapsed() >= timeout {
            let state = if is_stop { "still runs" } else { "does not run yet" };
            let what = format!("the copy of {} {state} after {} s", copying.service, timeout.as_secs_f64());
            return Err(Failure::new(exit::PARTIAL, what)
                .with_hint("run `snapctl status` on its node for the reason"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
