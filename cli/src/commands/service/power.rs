//! `snapctl service stop`, `start`, `restart`, `take-over` and `cold-boot`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;
use sustain_node::admin::lifecycle::{Outcome, PowerAction, PowerCall, TakeOverCall};
use sustain_node::operations::Failure;
use sustain_node::{ServiceReport, exit, routes};
use sustain_proto::ServiceName;
use sustain_proto::wire::PowerState;

use crate::client::Client;
use crate::commands::rollback::exit_code;
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

#[derive(Debug, Subcommand)]
pub(super) enum PowerCommand {
    /// Shut a service down, and keep it off
    ///
    /// The guest's power button is pressed. The service keeps its data and stays stopped, also through failovers and
    /// restarts of the nodes, and its ports refuse clients. Returns when that is durable. Run it at any node.
    ///
    /// Example: snapctl service stop web
    #[command(after_help = EXIT_CODES)]
    Stop(ShutdownCommand),

    /// Start a stopped service
    ///
    /// The guest boots from its disk, with the hardware in its current settings. Returns when its first snapshot is
    /// durable; if the service has a probe, that is after the probe has passed. Run it at any node.
    ///
    /// Example: snapctl service start web
    #[command(after_help = EXIT_CODES)]
    Start {
        /// Service name
        service: ServiceName,
    },

    /// Shut a service down and start it again
    ///
    /// The guest boots with the hardware in its current settings. If that fails, it boots with its previous hardware
    /// and the command fails. Run it at any node.
    ///
    /// Example: snapctl service restart web
    #[command(after_help = EXIT_CODES)]
    Restart(ShutdownCommand),

    /// Resume a service on this node although most nodes are unreachable
    ///
    /// Use it when `snapctl status` says that the service waits for it, and you know that the other nodes are down. If
    /// they still run the service, the two sides diverge, and you must choose one with `snapctl resolve` later.
    ///
    /// In sync or disk mode, a minority never takes over. If the other nodes are gone for good, run `snapctl
    /// remove` for each of them, and then, if the service still waits, this command with --accept-data-loss.
    ///
    /// Example: snapctl service take-over web
    #[command(after_help = EXIT_CODES)]
    TakeOver(TakeOverCommand),

    /// Boot a service from the disk of its newest snapshot, without the saved memory
    ///
    /// Use it when no node can resume the service because its CPU, accelerator or QEMU differs. The guest sees a power
    /// cut. The service boots on this node; if it has a primary, this is the same as `restart --force`.
    ///
    /// Example: snapctl service cold-boot web
    #[command(after_help = EXIT_CODES)]
    ColdBoot(TakeOverCommand),
}

impl PowerCommand {
    /// The service that the command boots with the hardware in its settings.
    const fn booted_service(&self) -> Option<&ServiceName> {
        match self {
            Self::Start { service }
            | Self::Restart(ShutdownCommand { service, .. })
            | Self::ColdBoot(TakeOverCommand { service, .. }) => Some(service),
            Self::Stop(_) | Self::TakeOver(_) => None,
        }
    }
}

/// How a guest is powered off.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct ShutdownArgs {
    /// Fail if the guest has not powered off after this time [default: 3m]
    #[arg(long, value_name = "TIME", value_parser = crate::sizes::timeout, conflicts_with = "force")]
    pub(super) timeout: Option<Duration>,

    /// Cut the power instead of shutting down; the guest loses what it has not written to its disk
    #[arg(long)]
    pub(super) force: bool,
}

#[derive(Debug, Args)]
pub(super) struct ShutdownCommand {
    /// Service name
    service: ServiceName,

    #[command(flatten)]
    shutdown: ShutdownArgs,

    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Debug, Args)]
pub(super) struct TakeOverCommand {
    /// Service name
    service: ServiceName,

    /// In sync or disk mode, continue from what the remaining nodes have; acknowledged writes may be lost
    ///
    /// Use it when the service waits for voters that were removed or have lost their data, or when its log cannot be
    /// replayed. It also works on a primary that waits for such voters. See docs/guide/durability.md.
    #[arg(long)]
    accept_data_loss: bool,

    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Serialize)]
struct Report<'a> {
    service: &'a ServiceName,
    #[serde(flatten)]
    outcome: &'a Outcome,
}

pub(super) fn run(command: PowerCommand, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    if let Some(service) = command.booted_service() {
        super::large_disk::check_pending_growth(&client, service, selection, output)?;
    }
    let (service, action, shutdown) = match command {
        PowerCommand::Start { service } => {
            (service, PowerAction::Start, ShutdownArgs { timeout: None, force: false })
        }
        PowerCommand::Stop(command) => command.confirmed(&client, PowerAction::Stop, output)?,
        PowerCommand::Restart(command) => command.confirmed(&client, PowerAction::Restart, output)?,
        PowerCommand::TakeOver(command) => return take_over(&client, command, false, output),
        PowerCommand::ColdBoot(command) => return take_over(&client, command, true, output),
    };
    let outcome = change(&client, &service, action, shutdown)?;
    let what = match (action, outcome.changed) {
        (PowerAction::Stop, true) => "is stopped",
        (PowerAction::Stop, false) => "is already stopped",
        (PowerAction::Start, true) => "is started",
        (PowerAction::Start, false) => "is already running",
        _ => "is restarted",
    };
    output.result(&Report { service: &service, outcome: &outcome }, |_| format!("{service} {what}"))?;
    Ok(exit_code(&outcome, output))
}

impl ShutdownCommand {
    fn confirmed(
        self,
        client: &Client,
        action: PowerAction,
        output: &Output,
    ) -> Result<(ServiceName, PowerAction, ShutdownArgs), Failure> {
        let Self { service, shutdown, confirm } = self;
        if power(client, &service)? == Some(PowerState::Stopped) {
            return Ok((service, action, shutdown));
        }
        let how = if shutdown.force {
            "loses power, and what it has not written to its disk"
        } else {
            "shuts down"
        };
        let then = if action == PowerAction::Stop { "it is started again" } else { "it has booted again" };
        confirm.ask(&format!("{service} {how}; it serves no clients until {then}"), output)?;
        Ok((service, action, shutdown))
    }
}

/// The service's state. Fails unless the node may command it, so that nobody confirms in vain.
fn power(client: &Client, service: &ServiceName) -> Result<Option<PowerState>, Failure> {
    client.get(routes::POWER_STATE.of(service))
}

fn change(
    client: &Client,
    service: &ServiceName,
    action: PowerAction,
    shutdown: ShutdownArgs,
) -> Result<Outcome, Failure> {
    let mut call = PowerCall::new(service.clone(), action);
    call.force = shutdown.force;
    call.timeout_ms = shutdown.timeout.map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
    client.post(routes::POWER, &call)
}

/// Restarts a running service with the hardware in this node's settings. A stopped service is left unchanged.
pub(super) fn reboot(
    client: &Client,
    service: &ServiceName,
    shutdown: ShutdownArgs,
    output: &Output,
) -> Result<Outcome, Failure> {
    let outcome = change(client, service, PowerAction::RestartIfRunning, shutdown)?;
    exit_code(&outcome, output);
    Ok(outcome)
}

fn take_over(
    client: &Client,
    command: TakeOverCommand,
    cold_boot: bool,
    output: &Output,
) -> Result<u8, Failure> {
    let TakeOverCommand { service, accept_data_loss, confirm } = command;
    let has_primary = power(client, &service)?.is_some();
    let node = client.status()?;
    let report = node.service(&service);
    let has_log = report.is_some_and(ServiceReport::has_log);
    if accept_data_loss && !has_log {
        let what = format!("--accept-data-loss is for synchronous services, and {service} is asynchronous");
        return Err(Failure::new(exit::USAGE, what).with_hint("run the command without it"));
    }
    if has_primary && !cold_boot && !accept_data_loss {
        let message = format!("{service} already has a primary");
        return Err(
            Failure::new(exit::BUSY, message).with_hint(format!("`snapctl move {service} NODE` moves it"))
        );
    }
    if accept_data_loss && let Some(fallback) = report.and_then(|report| report.fallback) {
        output.message(&format!("warning: {fallback}"));
    }
    let consequences = [
        cold_boot.then(|| format!("{service} loses its memory, as in a power cut")),
        accept_data_loss.then(|| format!("{service} may lose writes that it has acknowledged")),
        (!has_primary && !has_log)
            .then(|| format!("if unreachable nodes still run {service}, its data diverges")),
    ];
    let consequences: Vec<String> = consequences.into_iter().flatten().collect();
    if !consequences.is_empty() {
        confirm.ask(&consequences.join("; "), output)?;
    }
    let mut call = TakeOverCall::new(service.clone(), cold_boot);
    call.accept_data_loss = accept_data_loss;
    let outcome = client.post(routes::TAKE_OVER, &call)?;
    let what = match (outcome.changed, cold_boot, outcome.running) {
        (false, ..) => "already has a primary",
        (true, false, _) if has_primary => "continues with the remaining nodes",
        (true, true, _) => "is booting from its disk",
        (true, false, true) => "runs on this node",
        (true, false, false) => "is on this node, and is stopped",
    };
    output.result(&Report { service: &service, outcome: &outcome }, |_| format!("{service} {what}"))?;
    Ok(exit::SUCCESS)
}
