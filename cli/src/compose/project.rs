//! Reads a project with the appliance's own Compose, which merges its files and fills in its variables.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::appliance::Appliance;
use super::host::{Host, QUERY_TIMEOUT, cannot};
use super::ports::Published;
use super::translate::{HOST_FILES, Object, Translation, cleaned, escaped, secret_variables, translate};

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
}

impl Record {
    /// Fails if a mount seems to have another place in the guest only because the command runs elsewhere than before.
    /// The application would find that place empty.
    pub(crate) fn check_successor(&self, new: &Self) -> Result<(), Failure> {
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

pub(crate) struct Project {
    pub(super) translation: Translation,
    pub(crate) record: Record,
}

impl Project {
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
}

impl Reader<'_> {
    pub(crate) fn files(&self, files: &[PathBuf], profiles: &[String]) -> Result<Project, Failure> {
        let mut paths = Vec::new();
        for file in files {
            if !file.metadata().map_err(cannot("read", file))?.is_file() {
                return Err(Failure::new(exit::USAGE, format!("{} is not a regular file", file.display())));
            }
            paths.push(cleaned(&std::path::absolute(file).map_err(cannot("find", file))?));
        }
        let directory = paths.first().and_then(|first| first.parent()).unwrap_or(Path::new("/"));
        if directory.to_str().is_none() {
            return Err(Failure::new(exit::USAGE, format!("the path {} is not UTF-8", directory.display())));
        }
        let model = self.config(directory, &paths, profiles)?;
        let variables = self.variables(directory, &secret_variables(&model))?;
        let project = self.project(translate(model, directory, &variables), directory)?;
        for warning in &project.translation.warnings {
            self.host.output.message(&format!("warning: {warning}"));
        }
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
        let directory = self.host.path("");
        let model = self.config_of_service(&directory, &service)?;
        let mut project = self.project(translate(model, &directory, &Value::Null), Path::new("/"))?;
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
            directory: directory.to_owned(),
            home: self.host.home.clone(),
            mounts: translation
                .mounts
                .iter()
                .map(|(path, mount)| (path.clone(), mount.source.clone()))
                .collect(),
        };
        Ok(Project { translation, record })
    }

    /// Lets Compose look variables up, in the environment and in the project's `.env`.
    fn variables(&self, directory: &Path, names: &[&str]) -> Result<Value, Failure> {
        if names.is_empty() {
            return Ok(Value::Null);
        }
        let unset: Object = names.iter().map(|name| ((*name).to_owned(), Value::Null)).collect();
        let model = self.config_of_service(directory, &json!({ "image": "none", "environment": unset }))?;
        Ok(Value::Object(model)["services"][SINGLE_NAME]["environment"].clone())
    }

    fn config_of_service(&self, directory: &Path, service: &Value) -> Result<Object, Failure> {
        let file =
            self.host.write("service.json", &json!({ "services": { SINGLE_NAME: service } }).to_string())?;
        self.config(directory, &[file], &[])
    }

    fn config(&self, directory: &Path, files: &[PathBuf], profiles: &[String]) -> Result<Object, Failure> {
        let mut command = Command::new(&self.appliance.compose);
        command
            .env("HOME", &self.host.home)
            .env("DOCKER_CONFIG", self.host.path("docker"))
            .env_remove("DOCKER_CONTEXT");
        command.args(["--project-name", self.name, "--project-directory"]).arg(directory);
        for file in files {
            command.arg("--file").arg(file);
        }
        command.args(profiles.iter().map(|profile| format!("--profile={profile}")));
        command.args(["config", "--format", "json"]);
        let printed = self.host.run(&mut command, QUERY_TIMEOUT, "Compose rejects the project")?;
        for line in printed.messages.lines() {
            self.host.output.message(&format!("warning: {line}"));
        }
        serde_json::from_str(&printed.data).map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot read the output of Compose: {error}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(directory: &str, source: &str) -> Record {
        let model = json!({ "services": { "a": { "volumes": [{ "type": "bind", "source": source }] } } });
        let mounts = translate(model.as_object().unwrap().clone(), directory.as_ref(), &Value::Null).mounts;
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
        crate::frozen::assert_values(
            "compose-record",
            &[json!(record)],
            |value| value.to_string().into_bytes(),
            |bytes| json!(serde_json::from_slice::<Record>(bytes).unwrap()),
        );
    }
}
