//! Reads a project with the appliance's own Compose, which merges its files and fills in its variables.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::appliance::Appliance;
use super::host::Host;
use super::ports::{Network, Published};
use super::sources::{Merged, Sources};
use super::translate::{
    HOST_FILES, Object, Translation, entries, escaped, secret_variables, translate, unescaped,
};
use super::volumes::Import;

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
        Ok(())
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
        let Merged { model, mut warnings } = sources.merge(Some(self.name))?;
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
        let mut project =
            self.project(translate(model, &sources.directory, &variables, self.network), &sources.directory)?;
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
        let mut project =
            self.project(translate(model, &sources.directory, &Value::Null, self.network), Path::new("/"))?;
        // The warnings are about keys that the user has not written.
        project.translation.warnings.clear();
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
            single: None,
            images: BTreeMap::new(),
            directory: directory.to_owned(),
            home: self.host.home.clone(),
            mounts: translation
                .mounts
                .iter()
                .map(|(path, mount)| (path.clone(), mount.source.clone()))
                .collect(),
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
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(directory: &str, source: &str) -> Record {
        let model = json!({ "services": { "a": { "volumes": [{ "type": "bind", "source": source }] } } });
        let mounts =
            translate(model.as_object().unwrap().clone(), directory.as_ref(), &Value::Null, Network::Gateway)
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
    }
}
