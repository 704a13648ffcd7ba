//! The options that name a Compose application, and the steps that they add to `service create`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use sustain_node::admin::ServiceCall;
use sustain_node::admin::services::{Changed, DeleteCall, SetCall};
use sustain_node::config::{self, Bytes, ProbeConfig, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{appliance_probe, exit, routes};
use sustain_proto::human::escaped;

use crate::commands::exec::variable;
use crate::compose::appliance::Appliance;
use crate::compose::builder::Builder;
use crate::compose::plan::Plan;
use crate::compose::ports::{Network, adapt_forwards};
use crate::compose::project::{Project, Reader, Record};
use crate::compose::revision::Revision;
use crate::compose::room::Room;
use crate::compose::stage::Stager;
use crate::compose::supply::Supply;
use crate::compose::volumes::{self, Wishes};
use crate::compose::{files, hosts};
use crate::host::Host;
use crate::output::Output;
use crate::session::Guest;

/// The default size of the disk. Unwritten space costs nothing.
const DISK_BYTES: u64 = 16 << 30;

/// The part of the disk that the appliance's two slots take.
pub(super) const SYSTEM_BYTES: u64 = 1_537 << 20;

/// How long a new client waits for the service. The usual time suits a failover, but a boot takes longer.
pub(super) const APPLICATION_HOLD: config::Duration = config::Duration::from_millis(120_000);

const DISK_BYTES_MIN: u64 = 2 << 30;
const MEMORY_BYTES_MIN: u64 = 384 << 20;

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("application").args(["compose", "image"])))]
pub(super) struct ApplicationArgs {
    /// Directory or Compose file of the application; later files override it (can be repeated)
    ///
    /// A directory is read as `docker compose up` reads it, with its override file or its `COMPOSE_FILE`.
    #[arg(long, value_name = "PATH")]
    compose: Vec<PathBuf>,

    /// Read the project's variables from this file instead of its .env (can be repeated)
    #[arg(long = "env-file", value_name = "FILE", requires = "compose", conflicts_with = "image")]
    env_files: Vec<PathBuf>,

    /// Enable a profile of the Compose file (can be repeated)
    #[arg(long = "profile", value_name = "NAME", requires = "compose", conflicts_with = "image")]
    profiles: Vec<String>,

    /// Container image to run on its own, instead of a Compose file
    #[arg(long, value_name = "REF")]
    image: Option<String>,

    /// Set an environment variable for --image; updates keep it (can be repeated)
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable, requires = "image", conflicts_with = "compose")]
    env: Vec<(String, String)>,

    /// Directory in the container of --image whose contents updates keep, besides the image's volumes (can be repeated)
    #[arg(long = "volume", value_name = "PATH", value_parser = volume, requires = "image", conflicts_with = "compose")]
    volumes: Vec<String>,

    /// Take images from this OCI archive or file of `docker save` instead of their registries (can be repeated)
    #[arg(long = "image-archive", value_name = "FILE", requires = "application")]
    archives: Vec<PathBuf>,

    /// Program that builds images and holds local ones [default: the first that works]
    #[arg(long, value_enum, requires = "compose", conflicts_with = "image")]
    builder: Option<Builder>,

    /// Show the plan for the application, and change nothing
    #[arg(long, requires = "application")]
    pub(super) dry_run: bool,

    /// Give up if the containers are not healthy this long after their images are loaded
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = health_timeout)]
    pub(super) health_timeout: Duration,
}

/// The options that give a new application its data.
#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// Copy all volumes from the same project in this machine's Docker, which must be stopped
    #[arg(long = "import-volumes", requires = "compose", conflicts_with = "image")]
    all_volumes: bool,

    /// Copy one volume from this machine's Docker, or from SOURCE (can be repeated)
    ///
    /// NAME is the volume's key in the Compose file, or SERVICE:/PATH for an anonymous volume. SOURCE is a directory, a
    /// tar file, or docker:VOLUME.
    #[arg(
        long = "import-volume",
        value_name = "NAME[=SOURCE]",
        requires = "compose",
        conflicts_with = "image"
    )]
    requests: Vec<volumes::Request>,

    /// Fill an imported volume from this directory inside its source (can be repeated)
    #[arg(
        long = "import-directory",
        value_name = "NAME=DIR",
        requires = "compose",
        conflicts_with = "image"
    )]
    selections: Vec<volumes::Selection>,
}

fn volume(text: &str) -> Result<String, &'static str> {
    let path = text.trim_end_matches('/');
    if !path.starts_with('/') || path.contains(':') {
        return Err(
            "expected a directory in the container, such as /data; only --compose can mount local files",
        );
    }
    Ok(path.to_owned())
}

fn health_timeout(text: &str) -> Result<Duration, String> {
    let timeout = crate::sizes::timeout(text)?;
    if timeout.is_zero() { Err("expected more than 0".to_owned()) } else { Ok(timeout) }
}

impl ApplicationArgs {
    pub(super) fn is_given(&self) -> bool {
        !self.compose.is_empty() || self.image.is_some()
    }

    pub(super) fn supply<'a>(&'a self, host: &'a Host) -> Supply<'a> {
        Supply::new(host, &self.archives, self.builder)
    }

    /// Checks the project against the nodes, prints the plan, and then fails if that or `verdict` is a refusal.
    pub(super) fn present(
        &self,
        stager: &Stager,
        project: &mut Project,
        spec: &ServiceSpec,
        mut verdict: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let host = &stager.host;
        verdict = verdict.and_then(|()| hosts::check(&stager.guest.client, host, project, spec));
        if self.dry_run {
            verdict = verdict.and_then(|()| self.supply(host).check(project));
        }
        let plan = Plan::new(project, spec);
        if self.dry_run && verdict.is_ok() {
            return plan.report(host);
        }
        plan.announce(host);
        verdict
    }

    /// Reads the project. `earlier` describes the one that it replaces.
    pub(super) fn read(
        &self,
        stager: &Stager,
        appliance: &Appliance,
        earlier: Option<&Record>,
        network: Network,
    ) -> Result<Project, Failure> {
        let service = &stager.guest.service;
        let own_name = service.as_str().to_ascii_lowercase().replace('.', "-");
        let name = earlier.map_or(&own_name, |record| &record.name);
        let reader = Reader { host: &stager.host, appliance, name, network, earlier };
        if earlier.is_some_and(|record| record.single.is_some() != self.image.is_some()) {
            let option = if self.image.is_some() { "--compose" } else { "--image" };
            let what =
                format!("{service} was created with {option}, and needs that option to keep its volumes");
            return Err(Failure::new(exit::USAGE, what));
        }
        let Some(image) = &self.image else {
            return reader.files(&self.compose, &self.env_files, &self.profiles);
        };
        let mut single = earlier.and_then(|record| record.single.clone()).unwrap_or_default();
        single.environment.extend(self.env.iter().cloned());
        single.volumes.extend(self.volumes.iter().cloned());
        reader.single(image, single)
    }
}

/// An application that is being created.
pub(super) struct NewApplication {
    args: ApplicationArgs,
    appliance: Appliance,
    stager: Stager,
    project: Project,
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
        let mut project = args.read(&stager, &appliance, None, network)?;
        project.record.has_exact_times = appliance.features().has_exact_files();
        Ok(Self {
            args: args.clone(),
            appliance,
            stager,
            project,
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
        adapt_forwards(spec, &[], &self.project.record.ports);
        self.project.expect_ports(spec.service.forwards.iter().map(|forward| forward.guest_port));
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
        let wishes =
            Wishes { all: imports.all_volumes, requests: &imports.requests, selections: &imports.selections };
        volumes::import(host, &mut self.project, &wishes, &mut self.room)?;
        let features = self.appliance.features();
        features.check(&mut self.project)?;
        let format = features.format_for(&self.project);
        files::pack(host, &mut self.project, format, &mut self.room, None)?;
        self.args.present(&self.stager, &mut self.project, spec, verdict)
    }

    /// Collects all files and images, so that a missing one is found before anything is created. The operator's probe
    /// leaves the settings until [`Self::confirm`].
    pub(super) fn fetch(&mut self, spec: &mut ServiceSpec) -> Result<(), Failure> {
        if super::probe::chosen(spec).is_some() {
            self.probe = spec.service.probe.replace(appliance_probe());
        }
        let supply = self.args.supply(&self.stager.host);
        self.revision.set_project(&self.stager.host, &self.project, &supply)?;
        self.revision.fetch_images(&self.stager.host, &mut self.room)?;
        self.stager.guest.check_interrupt()
    }

    /// Starts the containers again if a failover has returned the guest to an earlier state, and adds the probe.
    pub(super) fn confirm(&self, created: &mut Changed) -> Result<(), Failure> {
        let installed = self.stager.installed().ok();
        if installed.as_ref().is_some_and(|installed| installed.finished.is_none()) {
            self.start(created)?;
        }
        match installed.filter(|_| self.project.network == Network::Lan).map(|installed| installed.address) {
            Some(address) if address.is_empty() => {
                created
                    .warnings
                    .push("the guest has no address yet, because no DHCP server has answered".to_owned());
            }
            Some(address) => {
                self.stager.host.say(&format!("the guest has the address {}", escaped(&address)))
            }
            None => {}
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

    /// Starts the containers in the new service, or purges that. Returns the number of the first snapshot that must be
    /// durable for the application to be.
    pub(super) fn start(&self, created: &Changed) -> Result<u64, Failure> {
        let Guest { client, service, .. } = &self.stager.guest;
        let outcome = self.stager.insist(|| {
            self.stager.stage(&self.revision)?;
            self.stager.start(&self.revision, self.args.health_timeout)?;
            self.stager.finish(&self.revision)?;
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
            let call =
                created.definition.as_ref().map(|definition| DeleteCall::new(definition.target(), true));
            let hint = match call.map(|call| client.post(routes::PURGE_SERVICE, &call)) {
                Some(Ok(_)) => {
                    "the service was not created; fix the cause and run the command again".to_owned()
                }
                _ => format!("`snapctl service delete {service} --purge` removes what is left of it"),
            };
            Failure::new(failure.exit_code, format!("{service} did not start: {}", failure.error))
                .with_hint(hint)
        })
    }
}
