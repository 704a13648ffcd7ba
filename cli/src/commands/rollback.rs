//! `snapctl rollback`: returns a service to an earlier snapshot.

use clap::Args;
use jiff::{Timestamp, ZonedDateTime};
use serde::Serialize;
use sustain_node::admin::lifecycle::{ChooseCall, Chosen, Outcome, RollbackCall};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;

use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::{snapshot_name, text};

/// Return a service to an earlier snapshot
///
/// The service gets the memory, disk, hardware and power state of the snapshot. Connections that the snapshot cannot
/// continue are reset, including all that have carried data since. The state that the service leaves is pinned on every
/// node, and a rollback to that pin undoes this one. A time selects the newest snapshot up to then, which may be much
/// older; the command shows it before it asks. Run it at any node. A snapshot of disk mode has no memory, so the guest
/// boots. The forwards of a Compose application return to those of the restored version.
///
/// Example: snapctl rollback web --to '10m ago'
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct RollbackArgs {
    /// Service name
    service: ServiceName,

    #[arg(long, value_name = "SNAPSHOT|TIME", allow_negative_numbers = true)]
    #[arg(help = format!("{}. SERVICE@ is optional", snapshot_name::HELP))]
    to: String,

    /// Only show which snapshot would be restored
    #[arg(long)]
    dry_run: bool,

    /// Proceed without a majority of the nodes
    #[arg(long)]
    force: bool,

    /// Boot the snapshot's disk if its memory cannot be restored
    #[arg(long)]
    cold_boot: bool,

    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Serialize)]
struct Report {
    service: ServiceName,
    to: Chosen,
    /// None for a dry run.
    #[serde(flatten)]
    outcome: Option<Outcome>,
}

pub(crate) fn run(args: RollbackArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let RollbackArgs { service, to, dry_run, force, cold_boot, confirm } = args;
    let to = to.trim();
    // The time goes beside the text, which may name a pin that only the primary has.
    let time_ms = snapshot_name::time_ms(selection, to.strip_prefix(&format!("{service}@")).unwrap_or(to))?;
    let client = selection.client()?;
    let chosen =
        client.post(routes::CHOOSE_ROLLBACK, &ChooseCall::new(service.clone(), to.to_owned(), time_ms))?;
    let snapshot = describe(&chosen, &ZonedDateTime::now());
    let mut call = RollbackCall::new(service.clone(), chosen.position);
    (call.force, call.cold_boot) = (force, cold_boot);
    if dry_run {
        let text = format!("{service} would return to {snapshot}");
        return output
            .result(&Report { service, to: chosen, outcome: None }, |_| text)
            .map(|()| exit::SUCCESS);
    }
    confirm
        .ask(&format!("{service} returns to {snapshot}, and no longer has anything written since"), output)?;
    let has_published_ports = client
        .get_within(routes::DEFINITION.of(&service), None)
        .is_ok_and(|it| it.spec.options.compose && it.spec.options.lan_mac.is_none());
    let outcome = client.post(routes::ROLLBACK, &call)?;
    let state = match (outcome.running, outcome.cold_boot) {
        (false, _) => "\nit was stopped then, and is stopped now",
        (true, true) => "\nits memory could not be restored, so it has booted from its disk",
        (true, false) => "",
    };
    let mut text = format!("{service} is rolled back to {snapshot}{state}");
    if let Some(pin) = &outcome.pinned {
        text += &format!("\nto undo this: snapctl rollback {service} --to {pin}");
        text += &format!("\nto free that state's space: snapctl unpin {pin}");
    }
    let code = exit_code(&outcome, output);
    if let Some(pin) = outcome.pinned.as_ref().filter(|_| has_published_ports) {
        let snapshots: [&str; 2] = [&format!("{service}@{pin}"), &format!("{service}@{}", chosen.snapshot)];
        match super::service::restore_forwards(&service, snapshots, selection, output) {
            Ok(ports) => text += format!("\n{ports}").trim_end(),
            Err(failure) => output.message(&format!(
                "warning: the forwards stay until `snapctl service set {service}` changes them: {}",
                failure.error
            )),
        }
    }
    output.result(&Report { service, to: chosen, outcome: Some(outcome) }, |_| text)?;
    Ok(code)
}

/// Warns of a result that is not durable. That is only a partial success if the cluster could have made it durable.
pub(crate) fn exit_code(outcome: &Outcome, output: &Output) -> u8 {
    if outcome.durable {
        return exit::SUCCESS;
    }
    let (why, code) = if outcome.enough_members {
        ("too few other nodes have stored it", exit::PARTIAL)
    } else {
        ("the cluster has too few nodes", exit::SUCCESS)
    };
    output.message(&format!(
        "warning: this is not durable, because {why}; the loss of the primary may undo it"
    ));
    code
}

fn describe(chosen: &Chosen, now: &ZonedDateTime) -> String {
    // The time is rounded up, so that it does not name the snapshot before.
    let time =
        i64::try_from(chosen.time_ms.div_ceil(1_000)).ok().and_then(|it| Timestamp::from_second(it).ok());
    let time = time.unwrap_or_default().to_zoned_datetime(now.time_zone().clone());
    let age_ms = now.timestamp().as_millisecond().unsigned_abs().saturating_sub(chosen.time_ms);
    let (seq, id, time) =
        (chosen.position.seq, chosen.snapshot.short(), time.strftime("%Y-%m-%d %H:%M:%S %Z"));
    format!("snapshot {seq} ({id}) of {time}, {} ago", text::millis(age_ms))
}
