//! Reads a project with the appliance's own Compose, which merges its files and fills in its variables.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::aliases::{self, Aliases, real_path};
use super::appliance::Appliance;
use super::files::Packed;
use super::ports::{Network, Published};
use super::sources::{Merged, Sources};
use super::translate::{
    HOST_FILES, Object, Translation, cleaned, entries, escaped, secret_variables, translate, unescaped,
};
use super::volumes::Import;
use crate::host::Host;

/// The name of the container of --image.
const SINGLE_NAME: &str = "app";

/// The settings of the container of --image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Single {
    pub(crate) environment: BTreeMap<String, String>,
    pub(crate) volumes: BTreeSet<String>,
}

/// What the guest remembers of a project for its next update.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The project's name, which is part of the names of its volumes.
    pub(crate) name: String,
    pub(crate) ports: Vec<Published>,
    pub(crate) single: Option<Single>,
    directory: PathBuf,
    home: PathBuf,
    /// The source of each mount, by its path in the guest.
    mounts: BTreeMap<PathBuf, PathBuf>,
    /// The ID of each image that the guest has, by its name in the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) images: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    aliases: Aliases,
    /// The anonymous volumes that were given names in order to be imported, each as a service and a path.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) anonymous: BTreeSet<(String, String)>,
    /// Whether the times in the guest's ledger have fractions of a second.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_exact_times: bool,
    /// Whether it has volumes on file servers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_shares: bool,
}

impl Record {
    /// Fails if a mount seems to have another place in the guest only because the command runs elsewhere than before.
    /// The application would find that place empty.
    fn check_successor(&self, new: &Self) -> Result<(), Failure> {
        if self.directory == new.directory && self.home == new.home {
            return Ok(());
        }
        let is_outside = |path: &PathBuf| path.starts_with(HOST_FILES);
        let gains_outside = new.mounts.keys().any(|path| is_outside(path) && !self.mounts.contains_key(path));
        for (path, source) in &self.mounts {
            if !new.mounts.contains_key(path) && (is_outside(path) || gains_outside) {
                let what = format!("the application would no longer see its copy of {}", source.display());
                return Err(Failure::new(exit::USAGE, what).with_hint(format!(
                    "put the project in {} as before, and run the command as the user of {}",
                    self.directory.display(),
                    self.home.display()
                )));
            }
        }
        Ok(())
    }
}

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
    /// The name that the project has under Docker on this machine.
    pub(super) docker_name: String,
    /// The names that the volumes have under Docker on this machine, by their keys in the file.
    pub(super) docker_volumes: BTreeMap<String, String>,
    /// The data with which volumes start, by their keys in the file.
    pub(super) imports: BTreeMap<String, Import>,
    /// The mounts that exist on this machine, by their paths in the guest.
    pub(super) packed: BTreeMap<PathBuf, Packed>,
}

impl Project {
    /// Makes this the successor of the project that the guest runs.
    pub(crate) fn succeed(&mut self, earlier: Record) -> Result<(), Failure> {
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

pub(crate) struct Reader<'a> {
    pub(crate) host: &'a Host,
    pub(crate) appliance: &'a Appliance,
    /// The project's name. It replaces any in the files, so that no edit detaches the volumes.
    pub(crate) name: &'a str,
    pub(crate) network: Network,
    /// The project that this one replaces.
    pub(crate) earlier: Option<&'a Record>,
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
        let translated = |aliases: &Aliases| {
            translate(model.clone(), &sources.directory, &variables, self.network, aliases)
        };
        let mut aliases = self.earlier.map(|record| record.aliases.clone()).unwrap_or_default();
        let installed = Vec::from_iter(self.earlier.iter().flat_map(|record| record.mounts.keys()));
        let is_installed =
            |place: &Path| installed.iter().any(|old| place.starts_with(old) || old.starts_with(place));
        warnings.extend(aliases::extend(
            &mut aliases,
            &translated(&Aliases::new()).mounts,
            is_installed,
            real_path,
        ));
        let mut project = self.project(translated(&aliases), &sources.directory)?;
        project.record.name = name;
        project.record.aliases = aliases;
        project.translation.warnings.splice(..0, warnings);
        let mut all_profiles = sources.clone();
        all_profiles.profiles = vec!["*".to_owned()];
        // This fails in a directory whose name is not valid for a project, which then has no volumes under Docker.
        if let Ok(Merged { mut model, .. }) = all_profiles.merge(None).or_else(|_| sources.merge(None)) {
            project.docker_name = model.get("name").map(unescaped).unwrap_or_default();
            for (key, volume) in entries(&mut model, "volumes") {
                project.docker_volumes.extend(volume.get("name").map(|name| (key.clone(), unescaped(name))));
            }
        }
        project.files = sources.files;
        Ok(project)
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
        let mut project = self.project(
            translate(model, &sources.directory, &Value::Null, self.network, &Aliases::new()),
            Path::new("/"),
        )?;
        // The warnings are about keys that the user has not written.
        project.translation.warnings.clear();
        project.translation.curable.clear();
        project.record.single = Some(single);
        Ok(project)
    }

    fn project(&self, translation: Translation, directory: &Path) -> Result<Project, Failure> {
        if !translation.obstacles.is_empty() {
            let what = format!("the application cannot run here:\n{}", translation.obstacles.join("\n"));
            return Err(
                Failure::new(exit::USAGE, what).with_hint("a second --compose file can override these keys")
            );
        }
        let record = Record {
            name: self.name.to_owned(),
            ports: translation.ports.clone(),
            directory: directory.to_owned(),
            home: self.host.home.clone(),
            mounts: translation
                .mounts
                .iter()
                .map(|(path, mount)| (path.clone(), mount.source.clone()))
                .collect(),
            has_shares: !translation.shares.is_empty(),
            ..Record::default()
        };
        Ok(Project {
            translation,
            record,
            network: self.network,
            files: Vec::new(),
            occasion: Occasion::Creation,
            docker_name: String::new(),
            docker_volumes: BTreeMap::new(),
            imports: BTreeMap::new(),
            packed: BTreeMap::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(directory: &str, source: &str) -> Record {
        let model = json!({ "services": { "a": { "volumes": [{ "type": "bind", "source": source }] } } });
        let mounts = translate(
            model.as_object().unwrap().clone(),
            directory.as_ref(),
            &Value::Null,
            Network::Gateway,
            &Aliases::new(),
        )
        .mounts;
        let mounts = mounts.into_iter().map(|(path, mount)| (path, mount.source)).collect();
        Record { directory: directory.into(), mounts, ..Record::default() }
    }

    #[test]
    fn a_moved_project_must_not_lose_sight_of_its_data() {
        for (source, is_safe) in [("./db", true), ("/srv/db", true), ("../db", false), ("/a/app/db", false)] {
            let old = record("/a/app", source);
            assert_eq!(old.check_successor(&record("/b/app", source)).is_ok(), is_safe, "{source}");
            old.check_successor(&record("/a/app", "/elsewhere")).unwrap();
        }
    }

    #[test]
    fn the_record_is_frozen() {
        let record = Record {
            name: "shop".to_owned(),
            ports: vec![Published { address: [192, 0, 2, 1].into(), port: NonZeroU16::MAX, is_udp: true }],
            single: Some(Single {
                environment: BTreeMap::from([("TZ".to_owned(), "UTC".to_owned())]),
                volumes: BTreeSet::from(["/db".to_owned()]),
            }),
            home: "/a".into(),
            ..record("/a/app", "/srv/db")
        };
        let encode = |value: &Value| value.to_string().into_bytes();
        let decode = |bytes: &[u8]| json!(serde_json::from_slice::<Record>(bytes).unwrap());
        crate::frozen::assert_values("compose-record", &[json!(record)], encode, decode);
        let images = BTreeMap::from([("db:1".to_owned(), "sha256:0102".to_owned())]);
        let with_images = Record { images, ..record };
        crate::frozen::assert_values("compose-record-7", &[json!(with_images)], encode, decode);
        let with_shares = Record {
            aliases: Aliases::from([("/data/files/project/link".into(), "/data/files/project/db".into())]),
            anonymous: BTreeSet::from([("db".to_owned(), "/var/lib/db".to_owned())]),
            has_exact_times: true,
            has_shares: true,
            ..with_images
        };
        crate::frozen::assert_values("compose-record-8", &[json!(with_shares)], encode, decode);
    }
}
