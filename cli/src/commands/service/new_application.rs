//! The steps that a Compose application adds to `service create`.

use sustain_node::admin::ServiceCall;
use sustain_node::admin::services::{Changed, DeleteCall, SetCall};
use sustain_node::config::{Bytes, ProbeConfig, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{appliance_probe, exit, routes};
use sustain_proto::human::escaped;

use super::application::{ApplicationArgs, ImportArgs, Placement, SYSTEM_BYTES};
use crate::compose::appliance::Appliance;
use crate::compose::files;
use crate::compose::ports::{Network, adapt_forwards};
use crate::compose::project::Project;
use crate::compose::record::Record;
use crate::compose::resident::Current;
use crate::compose::revision::Revision;
use crate::compose::room::Room;
use crate::compose::stage::Stager;
use crate::output::Output;
use crate::session::Guest;

/// The default size of the disk. Unwritten space costs nothing.
const DISK_BYTES: u64 = 16 << 30;

const DISK_BYTES_MIN: u64 = 2 << 30;
const MEMORY_BYTES_MIN: u64 = 384 << 20;

/// An application that is being created.
pub(super) struct NewApplication {
    args: ApplicationArgs,
    appliance: Appliance,
    stager: Stager,
    network: Network,
    projects: Vec<Project>,
    revision: Revision,
    /// What the data leaves of the disk.
    room: Room,
    /// The operator's probe, which cannot pass before the containers run.
    probe: Option<ProbeConfig>,
}

impl NewApplication {
    pub(super) fn read(
        args: &ApplicationArgs,
        guest: Guest,
        network: Network,
        output: &Output,
    ) -> Result<Self, Failure> {
        let appliance = Appliance::find()?;
        appliance.check_network(network)?;
        let stager = Stager::new(guest, output)?;
        let projects = args.read(&stager, &appliance, &Current::default(), Placement::First, network)?;
        if projects.len() > 1 {
            appliance.features().require("projects", "run several projects")?;
        }
        Ok(Self {
            args: args.clone(),
            appliance,
            stager,
            network,
            projects,
            revision: Revision::new(),
            room: Room::UNKNOWN,
            probe: None,
        })
    }

    /// Adds the disk, the probe and the forwards to the settings.
    pub(super) fn configure(&mut self, spec: &mut ServiceSpec) -> Result<(), Failure> {
        let disk = spec.hardware.disk_size.get_or_insert(Bytes::new(DISK_BYTES));
        if let Some(vm) = &mut spec.service.vm {
            if vm.memory.get() < MEMORY_BYTES_MIN || disk.get() < DISK_BYTES_MIN {
                let memory = Bytes::new(MEMORY_BYTES_MIN);
                let disk = Bytes::new(DISK_BYTES_MIN);
                let what = format!("the appliance needs at least --memory {memory} and --disk-size {disk}");
                return Err(Failure::new(exit::USAGE, what));
            }
            vm.disk = Some(self.appliance.disk.clone());
        }
        self.appliance.check_disk(spec)?;
        spec.options.compose = true;
        spec.service.probe = Some(appliance_probe());
        adapt_forwards(
            spec,
            &[],
            &Record::of_guest(self.projects.iter().map(|project| &project.record)).ports,
        );
        for project in &mut self.projects {
            project.expect_ports(spec.service.forwards.iter().map(|forward| forward.guest_port));
        }
        Ok(())
    }

    /// Finds the data of the volumes, and prints the plan. `verdict` is the node's answer to the settings.
    pub(super) fn plan(
        &mut self,
        spec: &ServiceSpec,
        imports: &ImportArgs,
        verdict: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let host = &self.stager.host;
        let disk_bytes = spec.hardware.disk_size.map_or(DISK_BYTES, Bytes::get);
        self.room = Room::of_partition(disk_bytes.saturating_sub(SYSTEM_BYTES));
        imports.import(&self.args, host, &mut self.projects, &mut self.room)?;
        let features = self.appliance.features();
        for project in &mut self.projects {
            features.check(project)?;
            files::pack(host, project, features.format_for(project), &mut self.room)?;
        }
        self.args.present(&self.stager, &mut self.projects, &Current::default(), spec, verdict)
    }

    /// Collects all files and images, so that a missing one is found before anything is created. The operator's probe
    /// leaves the settings until [`Self::confirm`].
    pub(super) fn fetch(&mut self, spec: &mut ServiceSpec) -> Result<(), Failure> {
        if super::probe::chosen(spec).is_some() {
            self.probe = spec.service.probe.replace(appliance_probe());
        }
        self.args.resolve(&self.stager.host, &self.projects, &Current::default(), &mut self.revision)?;
        self.revision.fetch_images(&self.stager.host, &mut self.room)?;
        self.stager.guest.check_interrupt()
    }

    /// Starts the containers again if a failover has returned the guest to an earlier state, and adds the probe.
    pub(super) fn confirm(&self, created: &mut Changed) -> Result<(), Failure> {
        let installed = self.stager.installed().ok();
        if installed.as_ref().is_some_and(|installed| installed.finished.is_none()) {
            self.start(created)?;
        }
        if self.network == Network::Lan
            && let Some(installed) = installed
        {
            if installed.address.is_empty() {
                created
                    .warnings
                    .push("the guest has no address yet, because no DHCP server has answered".to_owned());
            } else {
                self.stager.host.say(&format!("the guest has the address {}", escaped(&installed.address)));
            }
        }
        if self.probe.is_some() {
            match self.add_probe() {
                Ok(changed) => {
                    created.settings = changed.settings;
                    created.definition = changed.definition;
                }
                Err(failure) => created.warnings.push(format!(
                    "the probe is missing, and `snapctl service set` adds it: {}",
                    failure.error
                )),
            }
        }
        Ok(())
    }

    fn add_probe(&self) -> Result<Changed, Failure> {
        let mut current = crate::compose::definition(&self.stager.guest)?;
        current.spec.service.probe.clone_from(&self.probe);
        self.stager
            .guest
            .client
            .post(routes::SET_SERVICE, &SetCall::new(current.definition.target(), current.spec))
    }

    /// Starts the containers in the new service, which is purged if the upload fails. Returns the number of the first
    /// snapshot that must be durable for the application to be.
    pub(super) fn start(&self, created: &mut Changed) -> Result<u64, Failure> {
        let Guest { client, service, .. } = &self.stager.guest;
        let mut is_uploaded = false;
        let outcome = self.stager.insist(|| {
            self.stager.stage(&self.revision)?;
            is_uploaded = true;
            self.stager.start(&self.revision, self.args.health_timeout)?;
            created.warnings.extend(self.stager.finish(&self.revision)?);
            // The daemon names no snapshot if it cannot reach the primary.
            if let Ok(Some(next)) = client.post(routes::SAVE, &ServiceCall { service: service.clone() }) {
                return Ok(next.seq);
            }
            let newest = client.status()?.service(service).and_then(|it| it.status.running_seq);
            // This request keeps the service from idling, so another snapshot follows.
            self.stager.installed()?;
            Ok(newest.unwrap_or(0) + 1)
        });
        outcome.map_err(|failure| {
            let is_kept = is_uploaded && self.appliance.features().has_projects();
            let hint = if is_kept { self.keep() } else { self.purge(created) };
            Failure::new(failure.exit_code, format!("{service} did not start: {}", failure.error))
                .with_hint(hint)
        })
    }

    /// Prepares the service for the update that finishes it, and says how to go on.
    fn keep(&self) -> String {
        let service = &self.stager.guest.service;
        // Without this record, that update only keeps the forward of a port that it no longer publishes.
        let _ = self.stager.finish(&self.revision);
        let update = format!("snapctl service update {service}");
        let steps = if self.projects.len() > 1 {
            format!(
                "`{update} --compose DIR` installs each corrected project, and `{update}` starts the others"
            )
        } else {
            format!("fix the cause, and `{update}` with the project's options finishes it")
        };
        let mut hint = format!(
            "the service keeps its data: {steps}; `snapctl service delete {service} --purge` removes it"
        );
        if self.probe.is_some() {
            hint += "; `snapctl service set` adds the probe afterwards";
        }
        hint
    }

    /// Removes the service, and says how to go on.
    fn purge(&self, created: &Changed) -> String {
        let Guest { client, service, .. } = &self.stager.guest;
        let call = created.definition.as_ref().map(|definition| DeleteCall::new(definition.target(), true));
        match call.map(|call| client.post(routes::PURGE_SERVICE, &call)) {
            Some(Ok(_)) => "the service was not created; fix the cause and run the command again".to_owned(),
            _ => format!("`snapctl service delete {service} --purge` removes what is left of it"),
        }
    }
}
