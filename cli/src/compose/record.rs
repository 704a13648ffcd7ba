//! Logic: what the guest remembers of a project for its next update.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::aliases::Aliases;
use super::images::Origin;
use super::ports::Published;
use super::translate::{HOST_FILES, PROJECT_FILES};

/// The settings of the container of --image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Single {
    pub(crate) environment: BTreeMap<String, String>,
    pub(crate) volumes: BTreeSet<String>,
}

/// The file `record.json` of a project.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The project's name, which is part of the names of its volumes.
    pub(crate) name: String,
    pub(crate) ports: Vec<Published>,
    pub(crate) single: Option<Single>,
    pub(crate) directory: PathBuf,
    pub(super) home: PathBuf,
    /// The source of each mount, by its path in the guest.
    pub(crate) mounts: BTreeMap<PathBuf, PathBuf>,
    /// The ID of each image that the guest has, by its name in the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) images: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) aliases: Aliases,
    /// The anonymous volumes that were given names in order to be imported, each as a service and a path.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) anonymous: BTreeSet<(String, String)>,
    /// The anonymous volumes that the project has left behind, if it was removed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) left_volumes: BTreeSet<String>,
    /// Whether the times in the guest's ledger have fractions of a second.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_exact_times: bool,
    /// Whether it has volumes on file servers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_shares: bool,
    /// The name of each service's image in the file.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) services: BTreeMap<String, String>,
    /// What is known of each image, by that name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) origins: BTreeMap<String, Origin>,
    /// The name that the project has under Docker.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) docker_name: String,
    /// The names that its networks and volumes have there, by keys such as `volumes.db`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) docker_names: BTreeMap<String, String>,
    /// The guest's directory for the mounts inside its own, unless the service was created with this project alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) place: Option<PathBuf>,
    /// Whether its answers need not wait for its files in disk mode.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_barrier_off: bool,
    /// Whether it has not been healthy since the service's creation failed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_unproven: bool,
    /// The names of all projects, in the record at the top of a revision with several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) projects: Vec<String>,
}

impl Record {
    /// Returns the record that has the ports and the shares of all these projects.
    pub(crate) fn of_guest<'a>(projects: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for project in projects {
            all.projects.push(project.name.clone());
            all.ports.extend(&project.ports);
            all.has_shares |= project.has_shares;
        }
        all
    }

    /// The guest's directory for the mounts inside the project's directory.
    pub(crate) fn files(&self) -> &Path {
        self.place.as_deref().unwrap_or(Path::new(PROJECT_FILES))
    }

    /// Fails if a mount seems to have another place in the guest only because the command runs elsewhere than before.
    /// The application would find that place empty.
    pub(super) fn check_successor(&self, new: &Self) -> Result<(), Failure> {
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

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use serde_json::{Value, json};

    use super::*;
    use crate::compose::ports::Network;
    use crate::compose::translate::tests::translated_in;

    fn record(directory: &str, source: &str) -> Record {
        let model = json!({ "services": { "a": { "volumes": [{ "type": "bind", "source": source }] } } });
        let mounts = translated_in(&model, directory, Network::Gateway).mounts;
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
        let origin = Origin { version: "1.2".to_owned(), is_followed: true, is_checked: true };
        let further = Record {
            services: BTreeMap::from([("db".to_owned(), "db:1".to_owned())]),
            origins: BTreeMap::from([("db:1".to_owned(), origin)]),
            docker_name: "app".to_owned(),
            docker_names: BTreeMap::from([("volumes.db".to_owned(), "app_db".to_owned())]),
            place: Some("/data/files/projects/shop".into()),
            is_barrier_off: true,
            ..with_shares
        };
        let records = [json!(further), json!(Record::of_guest([&further]))];
        crate::frozen::assert_values("compose-record-9", &records, encode, decode);
    }
}
