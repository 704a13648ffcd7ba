//! Reads a project with the appliance's own Compose, which merges its files and fills in its variables.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_vmdriver::limits::FORWARDS_MAX;

use super::aliases::{self, Aliases, real_path};
use super::appliance::Appliance;
use super::files::Packed;
use super::neighbours::{self, Lent};
use super::originals::Originals;
use super::ports::Network;
use super::record::{Record, Single};
use super::resident::Resident;
use super::sources::{Merged, Sources};
use super::translate::{
    FURTHER_FILES, Object, Surroundings, Translation, cleaned, entries, escaped, secret_variables, translate,
    unescaped,
};
use super::volumes::Import;
use crate::host::Host;

/// The name of the container of --image.
const SINGLE_NAME: &str = "app";

/// Where a project's data is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// It has none, or that comes from files.
    Creation,
    /// It comes from this machine's Docker.
    MoveIn,
    /// The guest has it.
    Update,
}

pub(crate) struct Project {
    pub(super) translation: Translation,
    pub(crate) record: Record,
    pub(crate) network: Network,
    pub(super) files: Vec<PathBuf>,
    pub(super) occasion: Occasion,
    pub(super) originals: Originals,
    /// The project that fills each mount which this one only uses, by its path in the guest.
    pub(super) borrowed: BTreeMap<PathBuf, String>,
    /// The paths in the guest of the mounts that other projects fill.
    pub(super) other_mounts: Vec<PathBuf>,
    /// The lines of the earlier version's list of mounts, by their paths in the guest.
    pub(super) earlier_mounts: BTreeMap<PathBuf, String>,
    /// The names that the volumes have under Docker on this machine, by their keys in the file.
    pub(super) docker_volumes: BTreeMap<String, String>,
    /// The data with which volumes start, by their keys in the file.
    pub(super) imports: BTreeMap<String, Import>,
    /// The mounts that exist on this machine, by their paths in the guest.
    pub(super) packed: BTreeMap<PathBuf, Packed>,
}

impl Project {
    /// Makes this the successor of the project that the guest runs.
    fn succeed(&mut self, resident: &Resident) -> Result<(), Failure> {
        let earlier = resident.record.clone();
        let lines = resident.mounts().into_iter().map(|(place, line)| (place.to_owned(), line.to_owned()));
        self.earlier_mounts = lines.collect();
        earlier.check_successor(&self.record)?;
        for (path, source) in &earlier.mounts {
            if !self.record.mounts.keys().any(|mount| path.starts_with(mount)) {
                self.translation.warnings.push(format!(
                    "{} is no longer mounted; its files stay in the guest, at {}",
                    source.display(),
                    path.display()
                ));
            }
        }
        self.occasion = Occasion::Update;
        self.record.images = earlier.images;
        self.record.origins = earlier.origins;
        self.record.is_barrier_off = earlier.is_barrier_off;
        self.record.has_exact_times = earlier.has_exact_times;
        for (service, target) in &earlier.anonymous {
            if let Err(why) = self.name_volume(service, target) {
                self.translation
                    .warnings
                    .push(format!("an imported volume stays in the guest unused: {why}"));
            }
        }
        self.record.anonymous = earlier.anonymous;
        Ok(())
    }

    /// Reads the names from the model that the project has under Docker. Other projects refer to the first ones.
    fn take_docker_names(&mut self, mut model: Object, earlier: Option<&Resident>) {
        self.record.docker_name = model.get("name").map(unescaped).unwrap_or_default();
        for section in ["networks", "volumes"] {
            for (key, entry) in entries(&mut model, section) {
                let Some(name) = entry.get("name").map(unescaped) else { continue };
                if section == "volumes" {
                    self.docker_volumes.insert(key.clone(), name.clone());
                }
                let key = format!("{section}.{key}");
                let is_external = entry.get("external").is_some_and(|external| external == true);
                let name = match earlier.and_then(|earlier| earlier.record.docker_names.get(&key)) {
                    Some(first) if !is_external => first.clone(),
                    _ => name,
                };
                self.record.docker_names.insert(key, name);
            }
        }
    }

    /// Turns the anonymous volume at a path of a service's container into a named one, and returns its key.
    pub(super) fn name_volume(&mut self, service: &str, target: &str) -> Result<String, String> {
        let target = cleaned(Path::new(target)).to_string_lossy().into_owned();
        let words: String =
            target.chars().map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).take(64).collect();
        let key = format!("{service}{words}-{}", &blake3::hash(target.as_bytes()).to_hex()[..6]);
        let Translation { model, services, volumes, .. } = &mut self.translation;
        if volumes.contains_key(&key) {
            return Ok(key);
        }
        let definition = entries(model, "services").find(|(name, _)| *name == service);
        let missing = || format!("the application has no active service {service}");
        let (_, definition) = definition.ok_or_else(missing)?;
        let needs = services.get_mut(service).ok_or_else(missing)?;
        let is_target = |path: &str| Path::new(path) == Path::new(&target);
        let is_declared = needs.anonymous_volumes.iter().any(|path| is_target(path));
        if needs.targets.contains(&PathBuf::from(&target)) && !is_declared {
            return Err(format!("the file mounts something else at {target} in {service}"));
        }
        let replicas = definition.get("scale").or(definition.get("deploy").and_then(|it| it.get("replicas")));
        if replicas.and_then(Value::as_u64).is_some_and(|count| count > 1) {
            return Err(format!("each replica of {service} has its own {target}"));
        }
        needs.anonymous_volumes.retain(|path| !is_target(path));
        needs.targets.push(target.clone().into());
        if let Value::Array(mounts) = definition.entry("volumes").or_insert(json!([])) {
            mounts.retain(|mount| !is_target(&unescaped(&mount["target"])));
            mounts.push(json!({ "type": "volume", "source": key, "target": escaped(&target) }));
        }
        let name = format!("{}_{key}", self.record.name);
        if let Value::Object(all) = model.entry("volumes").or_insert(json!({})) {
            all.insert(key.clone(), json!({ "name": name }));
        }
        volumes.insert(key.clone(), name);
        self.record.anonymous.insert((service.to_owned(), target));
        Ok(key)
    }

    /// Gives the container of --image the ports of which one must answer. It publishes none itself.
    pub(crate) fn expect_ports(&mut self, ports: impl Iterator<Item = NonZeroU16>) {
        let Some(needs) = self.translation.services.get_mut(SINGLE_NAME) else { return };
        if self.record.single.is_some() {
            needs.tcp_ports.extend(ports);
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    pub(crate) host: &'a Host,
    pub(crate) appliance: &'a Appliance,
    /// The project's name. It replaces any in the files, so that no edit detaches the volumes.
    pub(crate) name: &'a str,
    pub(crate) network: Network,
    /// The project that this one replaces.
    pub(crate) earlier: Option<&'a Resident>,
    /// The guest's other projects, unless this is the one with which alone a service is created.
    pub(crate) neighbours: Option<&'a [Resident]>,
}

/// Returns the name that a project has under Docker.
pub(crate) fn docker_name(
    host: &Host,
    appliance: &Appliance,
    paths: &[PathBuf],
    env_files: &[PathBuf],
) -> Result<String, Failure> {
    let mut sources = Sources::new(host, appliance);
    sources.select(paths, env_files)?;
    Ok(sources.merge(None)?.model.get("name").map(unescaped).unwrap_or_default())
}

/// Lists the variables of the secrets that no container gets.
fn build_variables(model: &Object) -> Vec<&str> {
    let section = |name| model.get(name).and_then(Value::as_object).into_iter().flatten();
    let used = section("services").filter_map(|(_, service)| service["secrets"].as_array()).flatten();
    let used = Vec::from_iter(used.filter_map(|secret| secret["source"].as_str()));
    let unused = section("secrets").filter(|(name, _)| !used.contains(&name.as_str()));
    unused.filter_map(|(_, secret)| secret["environment"].as_str()).collect()
}

/// Removes what Compose itself derives from a project's name.
fn without_names(mut model: Object) -> Object {
    model.remove("name");
    for section in ["volumes", "networks", "secrets", "configs"] {
        for (_, entry) in entries(&mut model, section) {
            entry.remove("name");
        }
    }
    model
}

/// Returns the name that a project has under Docker, if its files mean something else under the given one. They do if
/// a path or a variable contains `COMPOSE_PROJECT_NAME`.
fn binding_name(sources: &Sources<'_>, name: &str) -> Option<String> {
    let under_docker = sources.merge(None).ok()?.model;
    let docker_name = unescaped(under_docker.get("name")?);
    let renamed = sources.merge(Some(name)).ok().map(|merged| without_names(merged.model));
    (docker_name != name && renamed != Some(without_names(under_docker))).then_some(docker_name)
}

impl Reader<'_> {
    pub(crate) fn files(
        &self,
        paths: &[PathBuf],
        env_files: &[PathBuf],
        profiles: &[String],
    ) -> Result<Project, Failure> {
        let mut sources = Sources::new(self.host, self.appliance);
        sources.select(paths, env_files)?;
        sources.profiles = profiles.to_vec();
        let mut name = self.name.to_owned();
        if self.earlier.is_none() {
            name = binding_name(&sources, self.name).unwrap_or(name);
        }
        let Merged { model, mut warnings } = sources.merge(Some(&name))?;
        // Compose repeats a warning for each use of a variable.
        warnings.sort();
        warnings.dedup();
        for file in sources.omitted_files()? {
            warnings.push(format!(
                "{} is left out, although `docker compose up` reads it; `--compose {}` includes it",
                file.display(),
                sources.directory.display()
            ));
        }
        let variables = sources.variables(&secret_variables(&model))?;
        let mut record = self.record(&name, &sources.directory);
        let lent = Lent::new(self.neighbours(), self.earlier);
        let files = record.files().to_owned();
        let translated = |aliases: &Aliases| {
            let directory = &sources.directory;
            let network = self.network;
            translate(
                model.clone(),
                Surroundings {
                    directory,
                    files: &files,
                    variables: &variables,
                    network,
                    aliases,
                    lent: &lent,
                },
            )
        };
        warnings.extend(self.extend_aliases(&mut record.aliases, translated(&Aliases::new())));
        let mut project = self.project(translated(&record.aliases), record)?;
        project.translation.warnings.splice(..0, warnings);
        let mut all_profiles = sources.clone();
        all_profiles.profiles = vec!["*".to_owned()];
        // This fails in a directory whose name is not valid for a project, which then has no volumes under Docker.
        if let Ok(Merged { model, .. }) = all_profiles.merge(None).or_else(|_| sources.merge(None)) {
            project.take_docker_names(model, self.earlier);
        }
        let built = project.translation.services.iter().filter(|(_, needs)| needs.build.is_some());
        project.originals = Originals::collect(
            &sources,
            &Vec::from_iter(built.map(|(name, _)| name.as_str())),
            &build_variables(&model),
        );
        project.files = sources.files;
        Ok(project)
    }

    fn neighbours(&self) -> &[Resident] {
        self.neighbours.unwrap_or_default()
    }

    /// Begins the record with what never changes.
    fn record(&self, name: &str, directory: &Path) -> Record {
        let further = self.neighbours.map(|_| Path::new(FURTHER_FILES).join(name));
        Record {
            name: name.to_owned(),
            directory: directory.to_owned(),
            home: self.host.home.clone(),
            place: self.earlier.map_or(further, |earlier| earlier.record.place.clone()),
            aliases: self.earlier.map(|earlier| earlier.record.aliases.clone()).unwrap_or_default(),
            ..Record::default()
        }
    }

    /// Lets the mounts that share a directory here do so in the guest, also with other projects. Returns warnings.
    fn extend_aliases(&self, aliases: &mut Aliases, without_aliases: Translation) -> Vec<String> {
        let mut mounts = neighbours::mounts(self.neighbours());
        let mut installed = Vec::from_iter(mounts.keys().cloned());
        installed.extend(self.earlier.iter().flat_map(|earlier| earlier.record.mounts.keys()).cloned());
        mounts.extend(without_aliases.mounts);
        let is_installed =
            |place: &Path| installed.iter().any(|old| place.starts_with(old) || old.starts_with(place));
        aliases::extend(aliases, &mounts, is_installed, real_path)
    }

    /// Makes a project of one container. It shares the guest's network, so that any later forward reaches it.
    pub(crate) fn single(&self, image: &str, single: Single) -> Result<Project, Failure> {
        let environment: Object =
            single.environment.iter().map(|(name, value)| (name.clone(), escaped(value))).collect();
        let volumes = single.volumes.iter().map(|path| json!({ "type": "volume", "target": escaped(path) }));
        let service = json!({
            "image": escaped(image),
            "network_mode": "host",
            "restart": "unless-stopped",
            "environment": environment,
            "volumes": Vec::from_iter(volumes),
        });
        let sources = Sources::new(self.host, self.appliance).with_only_service(SINGLE_NAME, &service)?;
        let model = sources.merge(Some(self.name))?.model;
        let record = self.record(self.name, Path::new("/"));
        let surroundings = Surroundings {
            directory: &sources.directory,
            files: record.files(),
            variables: &Value::Null,
            network: self.network,
            aliases: &Aliases::new(),
            lent: &Lent::default(),
        };
        let mut project = self.project(translate(model, surroundings), record)?;
        project.originals =
            Originals::of_text(&format!("{:#}\n", json!({ "services": { SINGLE_NAME: service } })));
        // The warnings are about keys that the user has not written.
        project.translation.warnings.clear();
        project.translation.curable.clear();
        project.record.single = Some(single);
        Ok(project)
    }

    fn project(&self, mut translation: Translation, mut record: Record) -> Result<Project, Failure> {
        translation.obstacles.extend(neighbours::port_conflicts(&translation.ports, self.neighbours()));
        for (protocol, is_udp) in [("TCP", false), ("UDP", true)] {
            let count = translation.ports.iter().filter(|port| port.is_udp == is_udp).count();
            if count > FORWARDS_MAX && self.network == Network::Gateway {
                translation.obstacles.push(format!(
                    "it publishes {count} {protocol} ports, and the nodes forward at most {FORWARDS_MAX}; \
                     --network lan has no limit"
                ));
            }
        }
        if !translation.obstacles.is_empty() {
            let what = format!("the application cannot run here:\n{}", translation.obstacles.join("\n"));
            return Err(
                Failure::new(exit::USAGE, what).with_hint("a second --compose file can override these keys")
            );
        }
        record.ports.clone_from(&translation.ports);
        record.mounts =
            translation.mounts.iter().map(|(path, mount)| (path.clone(), mount.source.clone())).collect();
        record.has_shares = !translation.shares.is_empty();
        record.services =
            translation.services.iter().map(|(name, it)| (name.clone(), it.image.clone())).collect();
        let with_lender = |(place, source): (&PathBuf, &PathBuf)| {
            let lender = neighbours::lender_of(
                place,
                source.starts_with(&record.directory),
                self.neighbours(),
                self.earlier,
            )?;
            Some((place.clone(), lender.to_owned()))
        };
        let mut project = Project {
            borrowed: record.mounts.iter().filter_map(with_lender).collect(),
            other_mounts: neighbours::mounts(self.neighbours()).into_keys().collect(),
            earlier_mounts: BTreeMap::new(),
            translation,
            record,
            network: self.network,
            files: Vec::new(),
            occasion: Occasion::Creation,
            originals: Originals::default(),
            docker_volumes: BTreeMap::new(),
            imports: BTreeMap::new(),
            packed: BTreeMap::new(),
        };
        if let Some(earlier) = self.earlier {
            project.succeed(earlier)?;
        }
        Ok(project)
    }
}
