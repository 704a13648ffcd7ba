//! `snapctl drain` and `snapctl undrain`: keep services away from a node during maintenance.

use std::time::{Duration, Instant};

use clap::Args;
use sustain_node::operations::Failure;
use sustain_node::{DrainCall, exit, routes};

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Move all services away from a node, and keep them away
///
/// The command returns when the machine can be switched off. Until `snapctl undrain`, also after a reboot, the node
/// runs a service only while no other node can. It still stores snapshots, votes and accepts clients. Run this command
/// on any node that has the cluster's secret.
///
/// The exit code is 11 if switching the machine off would stop a service, and nothing is changed then. It is 3 if the
/// timeout has expired. After that or Ctrl-C, the node stays drained and goes on moving its services.
///
/// Example: snapctl drain attic
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct DrainArgs {
    /// Node name, or an ID prefix of at least four characters
    node: String,

    /// Wait this long until the machine can be switched off, in seconds or with a unit
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

/// Let a drained node run services again
///
/// No service returns by itself. Use `snapctl move` for that.
///
/// Example: snapctl undrain attic
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct UndrainArgs {
    /// Node name, or an ID prefix of at least four characters
    node: String,
}

pub(crate) fn drain(args: DrainArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let call = DrainCall { node: args.node };
    let started = Instant::now();
    let mut state = client.post(routes::DRAIN, &call)?;
    let mut shown = String::new();
    while state.drained && !state.waits_for.is_empty() {
        let reasons = state.waits_for.join("; ");
        if started.elapsed() >= args.timeout {
            let what = format!("{} cannot be switched off yet: {reasons}", state.node);
            return Err(Failure::new(exit::PARTIAL, what).with_hint(
                "the node stays drained; repeat the command to wait longer, or see `snapctl status`",
            ));
        }
        if reasons != shown {
            output.message(&format!("waiting: {reasons}"));
            shown = reasons;
        }
        std::thread::sleep(POLL_INTERVAL);
        state = client.post(routes::DRAIN_PROGRESS, &call)?;
    }
    if !state.drained {
        return Err(Failure::new(exit::PARTIAL, format!("{} was undrained meanwhile", state.node)));
    }
    output.result(&state, |state| format!("{} is drained, and can be switched off", state.node))?;
    Ok(exit::SUCCESS)
}

pub(crate) fn undrain(args: UndrainArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let state = selection.client()?.post(routes::UNDRAIN, &DrainCall { node: args.node })?;
    output.result(&state, |state| format!("{} may run services again", state.node))?;
    Ok(exit::SUCCESS)
}
