//! Works out the revision that `service update` applies.

use sustain_node::config::ServiceSpec;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::human::escaped;

use super::application::Placement;
use super::update::{UpdateArgs, change_of_forwards};
use crate::compose::appliance::Appliance;
use crate::compose::ports::{Network, Published, adapt_forwards};
use crate::compose::record::Record;
use crate::compose::renewal::Renewal;
use crate::compose::resident::{Current, Resident};
use crate::compose::revision::Revision;
use crate::compose::stage::{Installed, Stager};
use crate::compose::{self, files, losses, neighbours};

pub(super) struct Next {
    pub(super) revision: Revision,
    /// The ports to which the forwards were last adapted, and those of the revision.
    pub(super) old_ports: Vec<Published>,
    pub(super) new_ports: Vec<Published>,
    /// Whether the old or the new version has volumes on file servers.
    pub(super) has_shares: bool,
    pub(super) changes: Vec<String>,
    /// Why some images may stay outdated.
    pub(super) problems: Vec<String>,
    /// False if only newer images were wanted, and there are none.
    pub(super) is_needed: bool,
}

impl Next {
    /// Collects the files and looks the images up. Returns none after the dry run of a project, which prints its plan.
    pub(super) fn prepare(args: &UpdateArgs, stager: &Stager) -> Result<Option<Self>, Failure> {
        let spec = compose::definition(&stager.guest)?.spec;
        let appliance = args.appliance.then(Appliance::find).transpose()?;
        let installed = stager.insist(|| stager.installed())?;
        super::large_disk::check_data(&args.name, &spec, &installed)?;
        let whole = installed.current.clone().unwrap_or_default();
        let mut next = Self {
            revision: Revision::new(),
            old_ports: installed.finished.clone().unwrap_or_default().ports,
            new_ports: whole.ports,
            has_shares: whole.has_shares,
            changes: Vec::new(),
            problems: Vec::new(),
            is_needed: true,
        };
        if let Some(appliance) = &appliance {
            appliance.check_network(Network::of(&spec))?;
            appliance.check_disk(&spec)?;
            if args.add || !whole.projects.is_empty() {
                appliance.features().require("projects", "run several projects")?;
            }
        }
        if args.application.reply_barrier == Some(true) {
            let features = appliance.as_ref().map_or_else(|| installed.features.clone(), Appliance::features);
            features.require("barrier", "sync before it answers")?;
        }
        if args.application.is_given() {
            next.read_projects(args, stager, &installed, spec)?;
            if args.application.dry_run {
                return Ok(None);
            }
        } else if let Some(name) = &args.remove {
            next.remove_project(args, stager, name)?;
        } else if !args.appliance || args.application.reply_barrier.is_some() {
            next.renew(args, stager)?;
        }
        if let Some(appliance) = &appliance {
            next.revision.set_system(appliance);
            next.changes.push("the appliance is replaced".to_owned());
            next.is_needed = true;
        }
        next.check_forwards(stager).map(|()| Some(next))
    }

    fn check_forwards(&self, stager: &Stager) -> Result<(), Failure> {
        if let Some(mut call) = change_of_forwards(&stager.guest, &self.old_ports, &self.new_ports)? {
            call.dry_run = true;
            stager.guest.client.post(routes::SET_SERVICE, &call)?;
        }
        Ok(())
    }

    /// Replaces a project, or adds some.
    fn read_projects(
        &mut self,
        args: &UpdateArgs,
        stager: &Stager,
        installed: &Installed,
        mut spec: ServiceSpec,
    ) -> Result<(), Failure> {
        let host = &stager.host;
        let appliance = Appliance::find()?;
        if !args.appliance && installed.system != appliance.version {
            host.say("this machine has another version of the appliance, which --appliance would install");
        }
        let current = stager.current()?;
        let placement = match &args.project {
            name if args.add => {
                installed.features.require("projects", "run several projects")?;
                Placement::Beside(name.as_deref())
            }
            Some(name) => Placement::Replacing(current.project(name)?),
            None if current.projects.is_empty() => Placement::First,
            None => Placement::Replacing(args.application.predecessor(host, &appliance, &current)?),
        };
        let mut projects =
            args.application.read(stager, &appliance, &current, placement, Network::of(&spec))?;
        let mut doubts = Vec::new();
        if args.project.is_none()
            && let Placement::Replacing(earlier) = placement
            && let [new] = &projects[..]
        {
            doubts.extend(losses::of_replacement(&earlier.record, &new.record));
        }
        let mut records = Vec::from_iter(current.projects.iter().map(|project| &project.record));
        for project in &projects {
            match records.iter_mut().find(|record| record.name == project.record.name) {
                Some(earlier) => *earlier = &project.record,
                None => records.push(&project.record),
            }
        }
        let whole = Record::of_guest(records);
        self.new_ports = whole.ports;
        self.has_shares |= whole.has_shares;
        let mut room = stager.insist(|| stager.room("/data", "/data/staged"))?;
        args.imports.import(&args.application, host, &mut projects, &mut room)?;
        let features = if args.appliance { appliance.features() } else { installed.features.clone() };
        for project in &mut projects {
            let forwarded = spec.service.forwards.iter().map(|forward| forward.guest_port);
            project.expect_ports(forwarded.filter(|port| self.new_ports.iter().all(|it| it.port != *port)));
            project.record.has_exact_times &= installed.features.has_exact_files();
            features.check(project)?;
            files::pack(host, project, installed.features.format_for(project), &mut room)?;
            doubts.extend(losses::of_mounts(stager, project)?);
        }
        adapt_forwards(&mut spec, &self.old_ports, &self.new_ports);
        args.application.present(stager, &mut projects, &current, &spec, self.check_forwards(stager))?;
        for doubt in &doubts {
            if args.application.dry_run {
                host.output.message(&format!("warning: {}", escaped(doubt)));
            } else {
                args.confirm.ask(&escaped(doubt), &host.output)?;
            }
        }
        if !args.application.dry_run {
            self.revision = Revision::after(&current);
            self.changes = args.application.resolve(host, &projects, &current, &mut self.revision)?;
        }
        Ok(())
    }

    fn remove_project(&mut self, args: &UpdateArgs, stager: &Stager, name: &str) -> Result<(), Failure> {
        let current = stager.current()?;
        let others = current.beside(name);
        let former = current.former.iter().find(|former| args.purge && former.record.name == name);
        let mut project = former.map_or_else(|| current.project(name), Ok)?.clone();
        let keepers = current.former.iter().filter(|former| former.record.name != name).chain(&others);
        let removals = neighbours::removals(&project, &Vec::from_iter(keepers.cloned()), args.purge);
        if others.is_empty() {
            return Err(Failure::new(exit::USAGE, format!("{name} is the only project of {}", args.name))
                .with_hint(format!("`snapctl service delete {}` deletes the service", args.name)));
        }
        let is_data = |line: &&String| line.starts_with("volume ") || line.starts_with("files ");
        self.changes.push(format!("the containers of the project {name} are removed"));
        let deleted = Vec::from_iter(removals.iter().filter(is_data).map(String::as_str));
        self.changes.extend(deleted.iter().map(|line| format!("deleted: {line}")));
        if !args.purge {
            self.changes.push("its named volumes and its files stay, and --add finds them again".to_owned());
            for (volume, path) in losses::anonymous_volumes(stager, name)? {
                self.changes.push(format!(
                    "its data in {path} stays as the volume {volume}, which --add does not find"
                ));
                project.record.left_volumes.insert(volume);
            }
        } else if !args.application.dry_run {
            let consequence =
                format!("the data of the project {name} will be deleted ({})", deleted.join(", "));
            args.confirm.ask(&consequence, &stager.host.output)?;
        }
        self.new_ports = Record::of_guest(others.iter().map(|project| &project.record)).ports;
        self.revision = Revision::after(&current);
        self.revision.remove(&project, &removals, args.purge);
        Ok(())
    }

    /// Changes the projects that the guest has: their barrier, or else their images.
    fn renew(&mut self, args: &UpdateArgs, stager: &Stager) -> Result<(), Failure> {
        let current = stager.current()?;
        if current.projects.is_empty() {
            return Err(Failure::new(exit::USAGE, format!("{} has no application yet", args.name))
                .with_hint("give --compose or --image"));
        }
        self.revision = Revision::after(&current);
        let mut renewal = Renewal::default();
        for mut project in selected(&current, args.project.as_deref())? {
            let name = project.record.name.clone();
            let earlier_count = self.changes.len();
            match args.application.reply_barrier {
                Some(has_barrier) => {
                    project.record.is_barrier_off = !has_barrier;
                    self.changes.push(format!("--reply-barrier becomes {has_barrier} for {name}"));
                }
                None => renewal.look_up(&stager.host, &project)?,
            }
            for newer in renewal.newer.iter().filter(|newer| newer.project == name) {
                self.changes.push(format!(
                    "{name} gets {} ({}) in place of {}",
                    newer.image, newer.available, newer.installed
                ));
            }
            if project.record.is_unproven {
                self.changes.push(format!("{name} is started again, because its creation has failed"));
            }
            if self.changes.len() > earlier_count {
                let images = renewal.apply(&mut project);
                self.revision.put(project, images);
            }
        }
        self.problems = renewal.problems;
        self.is_needed = !self.changes.is_empty() || self.old_ports != self.new_ports;
        Ok(())
    }
}

fn selected(current: &Current, name: Option<&str>) -> Result<Vec<Resident>, Failure> {
    match name {
        Some(name) => Ok(vec![current.project(name)?.clone()]),
        None => Ok(current.projects.clone()),
    }
}
