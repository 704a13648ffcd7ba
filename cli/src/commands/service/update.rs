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
use sustain_proto::{PinName, ServiceName};

use super::application::ApplicationArgs;
use super::changed::describe_ports;
use super::explain::marked;
use crate::compose;
use crate::compose::appliance::Appliance;
use crate::compose::files;
use crate::compose::ports::{Network, Published, SavedForwards, adapt_forwards};
use crate::compose::revision::Revision;
use crate::compose::stage::Stager;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;

/// How often a revision is staged. A failover of an asynchronous service can lose what was staged.
const STAGINGS_MAX: u32 = 3;

/// Update a Compose application, and undo that if it does not become healthy
///
/// Run it on any node that has the cluster secret and the appliance. Files and images are uploaded while the old
/// version serves, and a tag is looked up anew unless `pull_policy` says otherwise. Clients then wait while the VM is
/// pinned and the new version starts. If that does not become healthy, code and data return to the pin, and the command
/// exits with 1. Forwards follow the published ports. See docs/guide/compose.md.
///
/// Example: snapctl service update git --compose compose.yaml
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct UpdateArgs {
    /// Service name
    name: ServiceName,

    #[command(flatten)]
    application: ApplicationArgs,

    /// Replace the guest's kernel and Docker by this machine's appliance, with a reboot; volumes stay
    #[arg(long)]
    appliance: bool,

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
    warnings: Vec<String>,
}

struct Update<'a> {
    args: &'a UpdateArgs,
    stager: Stager,
    revision: Revision,
    old_ports: Vec<Published>,
    new_ports: Vec<Published>,
    /// Whether the old or the new version has volumes on file servers.
    has_shares: bool,
}

pub(super) fn run(args: &UpdateArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let name = &args.name;
    if !args.application.is_given() && !args.appliance {
        return Err(Failure::new(exit::USAGE, "nothing to update")
            .with_hint("give --compose, --image or --appliance"));
    }
    let client = selection.client()?;
    let update = Update::prepare(args, Stager::new(Guest::new(client.clone(), name.clone()), output)?)?;
    if args.application.dry_run {
        return Ok(exit::SUCCESS);
    }
    let Outcome { pinned, durable, undone, .. } = update.apply()?;
    let mut report = Report { service: name, pinned, durable, undone, warnings: Vec::new() };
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
    Ok(exit::SUCCESS)
}

fn probed_port(spec: &ServiceSpec) -> Option<NonZeroU16> {
    Some(super::probe::chosen(spec)?.forward(&spec.service.forwards)?.guest_port)
}

/// Whether the guest can reach other machines, but not during an update without --allow-downloads.
fn holds_downloads(spec: &ServiceSpec) -> bool {
    let is_outbound = spec.service.vm.as_ref().is_some_and(|vm| vm.outbound);
    is_outbound || Network::of(spec) == Network::Lan
}

impl<'a> Update<'a> {
    /// Prints the plan. Unless this is a dry run, it also collects the files and looks the images up.
    fn prepare(args: &'a UpdateArgs, stager: Stager) -> Result<Self, Failure> {
        let mut spec = compose::definition(&stager.guest)?.spec;
        let appliance = Appliance::find()?;
        let installed = stager.insist(|| stager.installed())?;
        super::large_disk::check_data(&args.name, &spec, &installed)?;
        let mut revision = Revision::new();
        if args.appliance {
            appliance.check_network(Network::of(&spec))?;
            appliance.check_disk(&spec)?;
            revision.set_system(&appliance);
        } else if installed.system != appliance.version {
            stager
                .host
                .say("this machine has another version of the appliance, which --appliance would install");
        }
        let old_ports = installed.finished.unwrap_or_default().ports;
        let new_ports = installed.current.clone().unwrap_or_default().ports;
        let has_shares = installed.current.as_ref().is_some_and(|record| record.has_shares);
        let mut update = Self { args, stager, revision, old_ports, new_ports, has_shares };
        if !args.application.is_given() {
            update.check_forwards()?;
            return Ok(update);
        }
        let mut project = args.application.read(
            &update.stager,
            &appliance,
            installed.current.as_ref(),
            Network::of(&spec),
        )?;
        if let Some(record) = installed.current {
            project.succeed(record)?;
        }
        project.expect_ports(spec.service.forwards.iter().map(|forward| forward.guest_port));
        update.new_ports.clone_from(&project.record.ports);
        adapt_forwards(&mut spec, &update.old_ports, &update.new_ports);
        let host = &update.stager.host;
        update.has_shares |= project.record.has_shares;
        let features = if args.appliance { appliance.features() } else { installed.features.clone() };
        features.check(&mut project)?;
        let format = installed.features.format_for(&project);
        let mut room = update.stager.insist(|| update.stager.room("/data", "/data/staged"))?;
        let mounts = update.stager.insist(|| update.stager.installed_mounts())?;
        files::pack(host, &mut project, format, &mut room, Some(&mounts))?;
        args.application.present(&update.stager, &mut project, &spec, update.check_forwards())?;
        if !args.application.dry_run {
            update.revision.set_project(host, &project, &args.application.supply(host))?;
        }
        Ok(update)
    }

    fn check_forwards(&self) -> Result<(), Failure> {
        if let Some(mut call) = self.change_of_forwards()? {
            call.dry_run = true;
            self.stager.guest.client.post(routes::SET_SERVICE, &call)?;
        }
        Ok(())
    }

    fn change_of_forwards(&self) -> Result<Option<SetCall>, Failure> {
        let current = compose::definition(&self.stager.guest)?;
        let mut spec = current.spec.clone();
        adapt_forwards(&mut spec, &self.old_ports, &self.new_ports);
        Ok((spec != current.spec).then(|| SetCall::new(current.definition.target(), spec)))
    }

    fn apply(&self) -> Result<Outcome, Failure> {
        let Stager { guest, host, .. } = &self.stager;
        let timeout_ms = u64::try_from(self.args.application.health_timeout.as_millis()).unwrap_or(u64::MAX);
        let old = compose::definition(guest)?.spec;
        let new = self.change_of_forwards()?.map(|call| call.spec);
        let call = UpdateCall {
            service: guest.service.clone(),
            revision: self.revision.id,
            timeout_ms,
            may_download: self.args.allow_downloads,
            has_shares: self.has_shares,
            skips_probe: new.as_ref().is_some_and(|new| probed_port(new) != probed_port(&old)),
        };
        if call.skips_probe {
            host.output.message("warning: the probe moves to another port, and does not judge this update");
        }
        let mut stagings = 0;
        loop {
            self.stager.insist(|| self.stager.stage(&self.revision))?;
            if self.old_ports != self.new_ports && Network::of(&old) == Network::Gateway {
                self.stager
                    .insist(|| self.stager.save_forwards(&SavedForwards::of(&old, &self.old_ports)))?;
            }
            stagings += 1;
            guest.check_interrupt()?;
            host.say("starting the new version while clients wait; this step cannot be cancelled");
            let updated = guest.client.post(routes::UPDATE, &call)?;
            if stagings == STAGINGS_MAX || updated.undone.is_none() {
                return Ok(updated);
            }
            // Only a revision that was incomplete in the guest deserves another attempt.
            if self.stager.has_staged(&self.revision).unwrap_or(true) {
                return Ok(updated);
            }
        }
    }

    /// Adapts the forwards, and returns the new definition if they have changed.
    fn finish(&self, warnings: &mut Vec<String>) -> Result<Option<Changed>, Failure> {
        let client = &self.stager.guest.client;
        let changed =
            self.change_of_forwards()?.map(|call| client.post(routes::SET_SERVICE, &call)).transpose()?;
        warnings.extend(self.stager.insist(|| self.stager.finish(&self.revision))?);
        Ok(changed)
    }
}
