//! `snapctl service update`: gives a Compose application new files, images or a new appliance, as one transaction.

use std::num::NonZeroU16;

use clap::Args;
use serde::Serialize;
use sustain_node::admin::lifecycle::Outcome;
use sustain_node::admin::services::{Changed, SetCall};
use sustain_node::config::ServiceSpec;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, UpdateCall};
use sustain_proto::human::escaped;
use sustain_proto::{PinName, ServiceName};

use super::application::{ApplicationArgs, ImportArgs};
use super::changed::describe_ports;
use super::explain::marked;
use super::next_revision::Next;
use crate::compose;
use crate::compose::ports::{Network, Published, SavedForwards, adapt_forwards};
use crate::compose::stage::Stager;
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;

/// How often a revision is staged. A failover of an asynchronous service can lose what was staged.
const STAGINGS_MAX: u32 = 3;

/// Update a Compose application, and undo that if it does not become healthy
///
/// Run it on any node that has the cluster secret. Without options, it fetches the newer images of all projects. Only
/// --compose, --stacks, --image and --appliance need the appliance on that node.
///
/// Files and images are uploaded while the old version serves, and a tag is looked up anew unless `pull_policy` says
/// otherwise. Clients then wait while the VM is pinned and the new version starts. If that does not become healthy,
/// code and data return to the pin, and the command exits with 1. Forwards follow the published ports. See
/// docs/guide/compose.md.
///
/// Example: snapctl service update git --compose ./gitea
///
/// Example: snapctl service update home --add --compose ./wiki --import-volumes
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
#[command(mut_group("ImportArgs", |it| it.requires("add")))]
#[command(mut_arg("stacks", |it| it.requires("add").conflicts_with("project")))]
pub(crate) struct UpdateArgs {
    /// Service name
    pub(super) name: ServiceName,

    #[command(flatten)]
    pub(super) application: ApplicationArgs,

    /// Project to update or to add [default: the one that has the files' name under Docker, or without files all]
    #[arg(long, value_name = "NAME")]
    pub(super) project: Option<String>,

    /// Put the project beside those that the guest has
    #[arg(long, requires = "projects")]
    pub(super) add: bool,

    #[command(flatten)]
    pub(super) imports: ImportArgs,

    /// Remove the containers of a project, and keep its volumes and files
    #[arg(long, value_name = "PROJECT", conflicts_with_all = ["application", "project", "appliance", "reply_barrier"])]
    pub(super) remove: Option<String>,

    /// Also delete the volumes and files of that project, unless another one uses them
    #[arg(long, requires = "remove")]
    pub(super) purge: bool,

    #[command(flatten)]
    pub(super) confirm: Confirm,

    /// Replace the guest's kernel and Docker by this machine's appliance, with a reboot; volumes stay
    #[arg(long)]
    pub(super) appliance: bool,

    /// Let the new version open connections before it is healthy
    ///
    /// Undoing the update does not undo what it has sent or fetched, such as mail, or answers through a tunnel.
    #[arg(long)]
    allow_downloads: bool,
}

/// The command's result.
#[derive(Serialize)]
struct Report<'a> {
    service: &'a ServiceName,
    /// The pin of the state before the update, unless that was undone.
    pinned: Option<PinName>,
    durable: bool,
    /// Why the update was undone, if it was.
    undone: Option<String>,
    changes: &'a [String],
    warnings: Vec<String>,
}

struct Update<'a> {
    args: &'a UpdateArgs,
    stager: Stager,
    next: Next,
}

pub(super) fn run(args: &UpdateArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let name = &args.name;
    let client = selection.client()?;
    let stager = Stager::new(Guest::new(client.clone(), name.clone()), output)?;
    let Some(next) = Next::prepare(args, &stager)? else { return Ok(exit::SUCCESS) };
    let update = Update { args, stager, next };
    let Next { changes, problems, .. } = &update.next;
    let exit_code = if problems.is_empty() { exit::SUCCESS } else { exit::PARTIAL };
    let mut report = Report {
        service: name,
        pinned: None,
        durable: true,
        undone: None,
        changes,
        warnings: problems.clone(),
    };
    let listed: String = changes.iter().map(|change| format!("change: {}\n", escaped(change))).collect();
    if args.application.dry_run || !update.next.is_needed {
        let verdict = match (update.next.is_needed, problems.is_empty()) {
            (false, true) => format!("{name} has the newest images"),
            _ => "nothing was changed".to_owned(),
        };
        output
            .result(&report, |report| format!("{listed}{}{verdict}", marked("warning", &report.warnings)))?;
        return Ok(exit_code);
    }
    if !listed.is_empty() {
        update.stager.host.say(listed.trim_end());
    }
    let Outcome { pinned, durable, undone, .. } = update.apply()?;
    report = Report { pinned, durable, undone, ..report };
    if let Some(why) = &report.undone {
        let mut failure =
            Failure::new(exit::FAILURE, format!("the new version of {name} has failed:\n{why}"));
        if !args.allow_downloads
            && compose::definition(&update.stager.guest).is_ok_and(|it| holds_downloads(&it.spec))
        {
            failure = failure.with_hint("if it must reach other machines to start, add --allow-downloads");
        }
        output.report(&failure);
        output
            .result(&report, |_| format!("the update was undone: {name} has its previous code and data"))?;
        return Ok(exit::FAILURE);
    }
    let changed = update.finish(&mut report.warnings).map_err(|failure| {
        let what = format!("{name} was updated, but its forwards may be the old ones: {}", failure.error);
        Failure::new(exit::PARTIAL, what).with_hint("run the command again")
    })?;
    let mut text = format!("updated {name}\n");
    if let Some(pin) = &report.pinned {
        text += &format!("`snapctl rollback {name} --to {pin}` returns to the previous code and data\n");
    }
    if let Some(changed) = changed {
        text += &describe_ports(&changed, &client.status()?);
        report.warnings.extend(changed.warnings);
    }
    if !report.durable {
        report.warnings.push("the update is not durable yet: `snapctl status` shows when it is".to_owned());
    }
    output.result(&report, |report| text + &marked("warning", &report.warnings))?;
    Ok(exit_code)
}

fn probed_port(spec: &ServiceSpec) -> Option<NonZeroU16> {
    Some(super::probe::chosen(spec)?.forward(&spec.service.forwards)?.guest_port)
}

/// Whether the guest can reach other machines, but not during an update without --allow-downloads.
fn holds_downloads(spec: &ServiceSpec) -> bool {
    let is_outbound = spec.service.vm.as_ref().is_some_and(|vm| vm.outbound);
    is_outbound || Network::of(spec) == Network::Lan
}

/// Returns the call that adapts the forwards to other published ports, if that changes any.
pub(super) fn change_of_forwards(
    guest: &Guest,
    old: &[Published],
    new: &[Published],
) -> Result<Option<SetCall>, Failure> {
    let current = compose::definition(guest)?;
    let mut spec = current.spec.clone();
    adapt_forwards(&mut spec, old, new);
    Ok((spec != current.spec).then(|| SetCall::new(current.definition.target(), spec)))
}

impl Update<'_> {
    fn change_of_forwards(&self) -> Result<Option<SetCall>, Failure> {
        change_of_forwards(&self.stager.guest, &self.next.old_ports, &self.next.new_ports)
    }

    fn apply(&self) -> Result<Outcome, Failure> {
        let Stager { guest, host, .. } = &self.stager;
        let timeout_ms = u64::try_from(self.args.application.health_timeout.as_millis()).unwrap_or(u64::MAX);
        let old = compose::definition(guest)?.spec;
        let new = self.change_of_forwards()?.map(|call| call.spec);
        let call = UpdateCall {
            service: guest.service.clone(),
            revision: self.next.revision.id,
            timeout_ms,
            may_download: self.args.allow_downloads,
            has_shares: self.next.has_shares,
            skips_probe: new.as_ref().is_some_and(|new| probed_port(new) != probed_port(&old)),
        };
        if call.skips_probe {
            host.output.message("warning: the probe moves to another port, and does not judge this update");
        }
        let mut stagings = 0;
        loop {
            self.stager.insist(|| self.stager.stage(&self.next.revision))?;
            if self.next.old_ports != self.next.new_ports && Network::of(&old) == Network::Gateway {
                self.stager
                    .insist(|| self.stager.save_forwards(&SavedForwards::of(&old, &self.next.old_ports)))?;
            }
            stagings += 1;
            guest.check_interrupt()?;
            host.say("starting the new version while clients wait; this step cannot be cancelled");
            let updated = guest.client.post(routes::UPDATE, &call)?;
            if stagings == STAGINGS_MAX || updated.undone.is_none() {
                return Ok(updated);
            }
            // Only a revision that was incomplete in the guest deserves another attempt.
            if self.stager.has_staged(&self.next.revision).unwrap_or(true) {
                return Ok(updated);
            }
        }
    }

    /// Adapts the forwards, and returns the new definition if they have changed.
    fn finish(&self, warnings: &mut Vec<String>) -> Result<Option<Changed>, Failure> {
        let client = &self.stager.guest.client;
        let changed =
            self.change_of_forwards()?.map(|call| client.post(routes::SET_SERVICE, &call)).transpose()?;
        warnings.extend(self.stager.insist(|| self.stager.finish(&self.next.revision))?);
        Ok(changed)
    }
}
