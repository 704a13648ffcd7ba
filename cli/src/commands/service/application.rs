//! The options that name the projects of a Compose application, and how those are read and presented.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args};
use sustain_node::config::{self, ServiceSpec};
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::commands::exec::variable;
use crate::compose::appliance::Appliance;
use crate::compose::builder::Builder;
use crate::compose::plan::Plan;
use crate::compose::ports::Network;
use crate::compose::project::{self, Project, Reader};
use crate::compose::resident::{Current, Resident};
use crate::compose::revision::Revision;
use crate::compose::room::Room;
use crate::compose::stage::Stager;
use crate::compose::supply::{Images, Supply};
use crate::compose::volumes::{self, Wishes};
use crate::compose::{changes, hosts, stacks};
use crate::host::Host;

/// The part of the disk that the appliance's two slots take.
pub(super) const SYSTEM_BYTES: u64 = 1_537 << 20;

/// How long a new client waits for the service. The usual time suits a failover, but a boot takes longer.
pub(super) const APPLICATION_HOLD: config::Duration = config::Duration::from_millis(120_000);

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("application").args(["compose", "stacks", "image"])))]
#[command(group(ArgGroup::new("projects").args(["compose", "stacks"])))]
pub(super) struct ApplicationArgs {
    /// Directory or Compose file of the application; later files override it (can be repeated)
    ///
    /// A directory is read as `docker compose up` reads it, with its override file or its `COMPOSE_FILE`.
    #[arg(long, value_name = "PATH")]
    compose: Vec<PathBuf>,

    /// Directory with a subdirectory for each of several projects, which share the guest
    #[arg(long, value_name = "DIR", conflicts_with_all = ["env_files", "profiles", "env", "volumes"])]
    stacks: Option<PathBuf>,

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
    #[arg(long, value_enum, requires = "projects", conflicts_with = "image")]
    builder: Option<Builder>,

    /// Show the plan for the application, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,

    /// In disk mode, sync the application's files before each answer; updates keep it [at creation: true]
    ///
    /// Only an application whose programs all sync for themselves, as PostgreSQL does, loses nothing without that.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) reply_barrier: Option<bool>,

    /// Give up if the containers are not healthy this long after their images are loaded
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = health_timeout)]
    pub(super) health_timeout: Duration,
}

/// The options that give a new project its data.
#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// Copy all volumes from the same project in this machine's Docker, which must be stopped
    #[arg(long = "import-volumes", requires = "projects", conflicts_with = "image")]
    all_volumes: bool,

    /// Copy one volume from this machine's Docker, or from SOURCE (can be repeated)
    ///
    /// NAME is the volume's key in the Compose file, or SERVICE:/PATH for an anonymous volume. SOURCE is a directory, a
    /// tar file, or docker:VOLUME. With --stacks, NAME begins with PROJECT/.
    #[arg(
        long = "import-volume",
        value_name = "NAME[=SOURCE]",
        requires = "projects",
        conflicts_with = "image"
    )]
    requests: Vec<volumes::Request>,

    /// Fill an imported volume from this directory inside its source (can be repeated)
    #[arg(
        long = "import-directory",
        value_name = "NAME=DIR",
        requires = "projects",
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

/// The place that the named projects get in the guest.
#[derive(Clone, Copy)]
pub(super) enum Placement<'a> {
    /// They are the guest's first.
    First,
    Replacing(&'a Resident),
    /// They join the others, with this name in place of that under Docker.
    Beside(Option<&'a str>),
}

impl ImportArgs {
    /// Gives the projects' volumes their data.
    pub(super) fn import(
        &self,
        args: &ApplicationArgs,
        host: &Host,
        projects: &mut [Project],
        room: &mut Room,
    ) -> Result<(), Failure> {
        let mut wishes = Wishes {
            all: self.all_volumes,
            requests: self.requests.clone(),
            selections: self.selections.clone(),
        };
        if args.stacks.is_none() {
            return projects.iter_mut().try_for_each(|project| volumes::import(host, project, &wishes, room));
        }
        for project in projects {
            let name = project.record.name.clone();
            volumes::import(host, project, &wishes.take_for(&name), room).map_err(in_project(&name))?;
        }
        wishes.check_all_taken()
    }
}

/// Returns a function that adds a project to a failure.
fn in_project(name: &str) -> impl Fn(Failure) -> Failure {
    move |failure| Failure { error: format!("{name}: {}", failure.error), ..failure }
}

/// Lists what differs from the earlier version of a project, and warns of the containers that nothing checks.
fn compare(project: &Project, current: &Current, images: &Images) -> (Option<Vec<String>>, Vec<String>) {
    let earlier = current.project(&project.record.name).ok();
    (earlier.map(|earlier| changes::between(earlier, project, images)), changes::unchecked(project, images))
}

impl ApplicationArgs {
    pub(super) fn is_given(&self) -> bool {
        !self.compose.is_empty() || self.stacks.is_some() || self.image.is_some()
    }

    fn supply<'a>(&'a self, host: &'a Host, projects: &'a [Project]) -> Supply<'a> {
        Supply::new(host, projects, &self.archives, self.builder)
    }

    /// Checks the projects against the nodes, prints the plans, and then fails if that or `verdict` is a refusal.
    pub(super) fn present(
        &self,
        stager: &Stager,
        projects: &mut [Project],
        current: &Current,
        spec: &ServiceSpec,
        mut verdict: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let host = &stager.host;
        verdict = verdict.and_then(|()| hosts::check(&stager.guest.client, host, projects, spec));
        let supply = self.supply(host, projects);
        if self.dry_run {
            verdict = verdict.and_then(|()| projects.iter().try_for_each(|project| supply.check(project)));
        }
        let mut plans = Vec::new();
        for project in &*projects {
            let name = &project.record.name;
            let mut others = current.beside(name);
            others.extend(projects.iter().filter(|other| other.record.name != *name).map(Resident::draft));
            let mut plan = Plan::new(project, &others, spec);
            if self.dry_run && verdict.is_ok() {
                let is_new = current.project(name).is_err();
                let images = if is_new { Images::new() } else { supply.preview(project)? };
                let (changes, unchecked) = compare(project, current, &images);
                plan.changes = changes;
                plan.warnings.extend(unchecked);
            }
            plans.push(plan);
        }
        if self.dry_run && verdict.is_ok() {
            return Plan::report(&plans, host);
        }
        plans.iter().for_each(|plan| plan.announce(host));
        verdict
    }

    /// Finds the projects' images, and puts the projects into the revision. Returns what differs from `current`.
    pub(super) fn resolve(
        &self,
        host: &Host,
        projects: &[Project],
        current: &Current,
        revision: &mut Revision,
    ) -> Result<Vec<String>, Failure> {
        let supply = self.supply(host, projects);
        let mut all = Vec::new();
        for project in projects {
            let images = supply.resolve(project)?;
            let (changes, unchecked) = compare(project, current, &images);
            all.extend(
                changes.unwrap_or_else(|| vec![format!("the project {} is added", project.record.name)]),
            );
            for warning in unchecked {
                host.output.message(&format!("warning: {warning}"));
            }
            revision.set_project(host, project, images)?;
        }
        Ok(all)
    }

    /// Returns the project of a guest that the named one replaces.
    pub(super) fn predecessor<'a>(
        &self,
        host: &Host,
        appliance: &Appliance,
        current: &'a Current,
    ) -> Result<&'a Resident, Failure> {
        let mut candidates = Vec::from_iter(&current.projects);
        let has_had_several =
            candidates.iter().copied().chain(&current.former).any(|it| it.record.place.is_some());
        if self.image.is_some() && candidates.len() > 1 {
            candidates.retain(|project| project.record.single.is_some());
        } else if self.image.is_none() && has_had_several {
            let name = project::docker_name(host, appliance, &self.compose, &self.env_files)?;
            candidates.retain(|project| project.record.name == name || project.record.docker_name == name);
        }
        match candidates[..] {
            [only] => Ok(only),
            _ => Err(Failure::new(exit::USAGE, "cannot tell which project these files replace")
                .with_hint(format!("--project names one of {}, and --add adds another", current.names()))),
        }
    }

    /// Reads the projects, in the order in which they can start.
    pub(super) fn read(
        &self,
        stager: &Stager,
        appliance: &Appliance,
        current: &Current,
        placement: Placement<'_>,
        network: Network,
    ) -> Result<Vec<Project>, Failure> {
        let service = &stager.guest.service;
        let own_name = service.as_str().to_ascii_lowercase().replace('.', "-");
        let reader = Reader {
            host: &stager.host,
            appliance,
            name: &own_name,
            network,
            earlier: None,
            neighbours: None,
        };
        let mut projects = match (&self.stacks, placement) {
            (Some(directory), _) => self.read_stacks(reader, directory, current)?,
            (None, Placement::First) => vec![self.read_one(reader)?],
            (None, Placement::Beside(name)) => {
                vec![self.read_further(reader, &self.compose, name, &current.projects, current)?]
            }
            (None, Placement::Replacing(earlier)) => {
                if earlier.record.single.is_some() != self.image.is_some() {
                    let option = if self.image.is_some() { "--compose" } else { "--image" };
                    let what = format!(
                        "{service} was created with {option}, and needs that option to keep its volumes"
                    );
                    return Err(Failure::new(exit::USAGE, what));
                }
                let name = &earlier.record.name;
                let neighbours = current.beside(name);
                vec![self.read_one(Reader {
                    name,
                    earlier: Some(earlier),
                    neighbours: Some(&neighbours),
                    ..reader
                })?]
            }
        };
        for project in &mut projects {
            if !matches!(placement, Placement::Replacing(_)) && current.former(&project.record.name).is_none()
            {
                project.record.has_exact_times = appliance.features().has_exact_files();
            }
            if let Some(has_barrier) = self.reply_barrier {
                project.record.is_barrier_off = !has_barrier;
            }
        }
        Ok(projects)
    }

    fn read_one(&self, reader: Reader<'_>) -> Result<Project, Failure> {
        let Some(image) = &self.image else {
            return reader.files(&self.compose, &self.env_files, &self.profiles);
        };
        let mut single = reader.earlier.and_then(|earlier| earlier.record.single.clone()).unwrap_or_default();
        single.environment.extend(self.env.iter().cloned());
        single.volumes.extend(self.volumes.iter().cloned());
        reader.single(image, single)
    }

    /// Reads a project that joins others. One that was removed earlier finds its data again.
    fn read_further(
        &self,
        reader: Reader<'_>,
        paths: &[PathBuf],
        name: Option<&str>,
        neighbours: &[Resident],
        current: &Current,
    ) -> Result<Project, Failure> {
        let name = match name {
            Some(name) => name.to_owned(),
            None => project::docker_name(reader.host, reader.appliance, paths, &self.env_files)?,
        };
        let check_free = |name: &str| {
            if neighbours.iter().all(|other| other.record.name != name) {
                return Ok(());
            }
            if current.projects.iter().all(|other| other.record.name != name) {
                return Err(Failure::new(exit::USAGE, format!("two of the projects have the name {name}"))
                    .with_hint("give one of them another `name` in its file"));
            }
            Err(Failure::new(exit::USAGE, format!("the guest already has a project {name}"))
                .with_hint("--compose without --add updates it; otherwise give this one another `name`"))
        };
        check_free(&name)?;
        let earlier = current.former(&name);
        let name = earlier.map_or(&name, |earlier| &earlier.record.name);
        let reader = Reader { name, earlier, neighbours: Some(neighbours), ..reader };
        let project = reader.files(paths, &self.env_files, &self.profiles)?;
        check_free(&project.record.name).map(|()| project)
    }

    fn read_stacks(
        &self,
        reader: Reader<'_>,
        directory: &Path,
        current: &Current,
    ) -> Result<Vec<Project>, Failure> {
        let read = |path: &PathBuf, neighbours: &[Resident]| {
            let project = self.read_further(reader, std::slice::from_ref(path), None, neighbours, current);
            project.map_err(in_project(&path.display().to_string()))
        };
        let mut alone = Vec::new();
        for path in stacks::find(directory)? {
            let project = read(&path, &current.projects)?;
            alone.push((path, project));
        }
        let mut neighbours = current.projects.clone();
        let mut projects = Vec::new();
        for path in stacks::in_order(alone) {
            let project = read(&path, &neighbours)?;
            neighbours.push(Resident::draft(&project));
            projects.push(project);
        }
        Ok(projects)
    }
}
