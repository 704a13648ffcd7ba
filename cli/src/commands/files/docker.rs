//! Translates between the paths that containers see and those of the appliance, by Docker's records in a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde::Deserialize;
use sustain_base::error_chain;
use sustain_inspect::{FileError, FileSystem, InodeKind};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::{escaped, quoted};

use super::report;
use super::source::{SMALL_FILE_BYTES_MAX, read_file};

pub(super) const CONTAINERS: &str = "/data/docker/containers";
const VOLUMES: &str = "/data/docker/volumes";
const FILES: &str = "/data/files";

/// The options that say whose path an argument is.
#[derive(Debug, Default, Args)]
pub(super) struct PlaceArgs {
    /// PATH is that of this container, or of PROJECT/NAME [default: the only container that has it in a mount]
    #[arg(long, short, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    container: Option<String>,

    /// PATH is in this volume, or in PROJECT/NAME, and can be left out
    #[arg(long, value_name = "NAME", conflicts_with = "container", value_parser = NonEmptyStringValueParser::new())]
    volume: Option<String>,
}

impl PlaceArgs {
    /// Repeats the options for another command, with a leading space.
    pub(super) fn to_options(&self) -> String {
        let container = self.container.iter().map(|name| format!(" -c {}", quoted(name)));
        container.chain(self.volume.iter().map(|name| format!(" --volume {}", quoted(name)))).collect()
    }
}

/// The parts of Docker's `config.v2.json` that are needed here.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Record {
    name: String,
    config: Settings,
    mount_points: Option<BTreeMap<PathBuf, MountPoint>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Settings {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MountPoint {
    /// The volume, if it is one.
    name: String,
    source: PathBuf,
    spec: serde_json::Value,
}

#[derive(Debug)]
pub(super) struct Container {
    pub(super) id: String,
    /// `PROJECT/SERVICE`, or Docker's name for a container that Compose has not made.
    pub(super) name: String,
    /// The appliance's path for each of the container's mount points that the data partition holds.
    pub(super) mounts: BTreeMap<PathBuf, PathBuf>,
}

/// The containers and volumes of a guest. One that is not the appliance has none.
#[derive(Debug, Default)]
pub(super) struct Docker {
    pub(super) containers: Vec<Container>,
    pub(super) volumes: Volumes,
}

/// The directory with the files of each volume; none for one on a file server.
type Volumes = BTreeMap<String, Option<PathBuf>>;

fn volume_path(name: &str) -> PathBuf {
    Path::new(VOLUMES).join(name).join("_data")
}

/// Appends the part of a path that follows its beginning.
fn moved(path: &Path, from: &Path, to: &Path) -> Option<PathBuf> {
    Some(to.join(path.strip_prefix(from).ok()?).components().collect())
}

fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    escaped(&Vec::from_iter(BTreeSet::from_iter(names)).join(", ")).into_owned()
}

fn directories(files: &FileSystem<'_>, path: &str) -> Result<Vec<String>, Failure> {
    match files.list(Path::new(path)) {
        Ok(listing) => {
            let found = listing.files.into_iter().filter(|file| file.kind == InodeKind::Directory);
            Ok(found.filter_map(|file| file.name.into_string().ok()).collect())
        }
        Err(error @ (FileError::Read(_) | FileError::Damaged(_))) => {
            Err(Failure::new(report::exit_code(&error), format!("{path}: {}", error_chain(&error))))
        }
        Err(_) => Ok(Vec::new()),
    }
}

impl Container {
    fn parse(id: String, text: &[u8], volumes: &Volumes) -> Option<Self> {
        let record: Record = serde_json::from_slice(text).ok()?;
        let labels = record.config.labels.unwrap_or_default();
        let label = |key: &str| labels.get(&format!("com.docker.compose.{key}"));
        let name = match label("project").zip(label("service")) {
            Some((project, service)) => format!("{project}/{service}"),
            None => record.name.trim_start_matches('/').to_owned(),
        };
        let mut mounts = BTreeMap::new();
        for (inner, MountPoint { name, mut source, spec }) in record.mount_points.unwrap_or_default() {
            if !name.is_empty() {
                let top = volumes.get(&name).cloned().flatten().unwrap_or_else(|| volume_path(&name));
                source = top.join(spec["VolumeOptions"]["Subpath"].as_str().unwrap_or_default());
            }
            if source.starts_with(VOLUMES) || source.starts_with(FILES) {
                mounts.insert(inner, source.components().collect());
            }
        }
        Some(Self { id, name, mounts })
    }

    /// The appliance's path for one of the container's. The innermost mount counts, and it is the last that matches.
    fn outer(&self, path: &Path) -> Option<PathBuf> {
        self.mounts.iter().rev().find_map(|(inner, outer)| moved(path, inner, outer))
    }
}

impl Docker {
    pub(super) fn read(files: &FileSystem<'_>) -> Result<Self, Failure> {
        let mut docker = Self::default();
        for name in directories(files, VOLUMES)? {
            let options =
                read_file(files, &Path::new(VOLUMES).join(&name).join("opts.json"), SMALL_FILE_BYTES_MAX)?;
            let options: serde_json::Value =
                serde_json::from_slice(&options.unwrap_or_default()).unwrap_or_default();
            let top = match options["MountDevice"].as_str().unwrap_or_default() {
                "" => Some(volume_path(&name)),
                device if Path::new(device).starts_with(FILES) => Some(device.into()),
                _ => None,
            };
            docker.volumes.insert(name, top);
        }
        for id in directories(files, CONTAINERS)? {
            let path = Path::new(CONTAINERS).join(&id).join("config.v2.json");
            let text = read_file(files, &path, SMALL_FILE_BYTES_MAX)?;
            // A container that is being created or removed has no record.
            docker.containers.extend(text.and_then(|text| Container::parse(id, &text, &docker.volumes)));
        }
        docker.containers.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(docker)
    }

    fn container(&self, name: &str) -> Result<&Container, Failure> {
        let is_named =
            |it: &&Container| it.name == name || it.name.split_once('/').is_some_and(|it| it.1 == name);
        let found = Vec::from_iter(self.containers.iter().filter(is_named));
        let Some(first) = found.first() else {
            let all = listed(self.containers.iter().map(|it| it.name.as_str()));
            return Err(Failure::new(exit::NOT_FOUND, format!("there is no container {}", quoted(name)))
                .with_hint(format!("the guest has the containers [{all}]")));
        };
        if found.iter().any(|it| it.name != first.name) {
            let all = listed(found.iter().map(|it| it.name.as_str()));
            return Err(Failure::new(
                exit::USAGE,
                format!("several projects have such a container; name one of {all}"),
            ));
        }
        Ok(first)
    }

    fn volume(&self, name: &str) -> Result<PathBuf, Failure> {
        let projects = self.containers.iter().filter_map(|container| container.name.split_once('/'));
        let mut choices = Vec::from_iter(projects.map(|(project, _)| format!("{project}_{name}")));
        choices.push(name.replace('/', "_"));
        let names = || self.volumes.keys().map(String::as_str);
        match Vec::from_iter(names().filter(|it| choices.iter().any(|choice| choice == it)))[..] {
            [only] => Ok(self.volumes.get(only).cloned().flatten().unwrap_or_else(|| volume_path(only))),
            [] => Err(Failure::new(exit::NOT_FOUND, format!("there is no volume {}", quoted(name)))
                .with_hint(format!("the guest has the volumes [{}]", listed(names())))),
            ref several => {
                let all = listed(several.iter().copied());
                Err(Failure::new(
                    exit::USAGE,
                    format!("several projects have such a volume; name one of {all}"),
                ))
            }
        }
    }

    /// Returns the guest's own path for what the user has named. Fails if other mounts hold a part of that.
    pub(super) fn resolve(&self, place: &PlaceArgs, path: Option<&Path>) -> Result<PathBuf, Failure> {
        let found = self.outermost(place, path)?;
        let Some(path) = path else { return Ok(found) };
        let below = self.mounts_below(place, path, &found);
        if below.is_empty() {
            return Ok(found);
        }
        let points = Vec::from_iter(below.into_keys().map(quoted)).join(", ");
        Err(Failure::new(exit::USAGE, format!("{} has further mounts at {points}", quoted(path)))
            .with_hint(format!("name each of them, and the rest as {} without --container", quoted(&found))))
    }

    /// The mounts inside a container's directory, for which the guest's path is `found`.
    fn mounts_below(&self, place: &PlaceArgs, path: &Path, found: &Path) -> BTreeMap<&PathBuf, &PathBuf> {
        let named = place.container.as_deref().and_then(|name| self.container(name).ok());
        let mut below = BTreeMap::new();
        for container in self.containers.iter().filter(|it| named.is_none_or(|named| named.id == it.id)) {
            if place.volume.is_none() && container.outer(path).as_deref() == Some(found) {
                below.extend(
                    container.mounts.iter().filter(|(inner, _)| inner.starts_with(path) && *inner != path),
                );
            }
        }
        below
    }

    /// Returns the guest's own path for what the user has named, without the mounts inside that.
    fn outermost(&self, place: &PlaceArgs, path: Option<&Path>) -> Result<PathBuf, Failure> {
        let path: Option<PathBuf> = path.map(|path| path.components().collect());
        if path.iter().flat_map(|path| path.components()).any(|part| part == Component::ParentDir) {
            return Err(Failure::new(exit::USAGE, "the path must not contain .."));
        }
        let found = match (path, &place.container, &place.volume) {
            (path, _, Some(volume)) => {
                let top = self.volume(volume)?;
                path.and_then(|path| moved(&path, Path::new("/"), &top)).unwrap_or(top)
            }
            (None, ..) => {
                return Err(Failure::new(exit::USAGE, "the path is missing")
                    .with_hint("add one, as in web:/etc/nginx, or name a volume with --volume"));
            }
            (Some(path), Some(name), None) => {
                let container = self.container(name)?;
                container.outer(&path).ok_or_else(|| {
                    let points = Vec::from_iter(container.mounts.keys().map(quoted)).join(", ");
                    Failure::new(
                        exit::NOT_FOUND,
                        format!("{} is in no volume or mount of that container", quoted(&path)),
                    )
                    .with_hint(format!("it keeps data only in [{points}]"))
                })?
            }
            (Some(path), None, None) => self.guess(path)?,
        };
        match self.volumes.iter().find(|(name, top)| top.is_none() && found.starts_with(volume_path(name))) {
            Some((name, _)) => Err(Failure::new(
                exit::USAGE,
                format!("the files of the volume {} are in no snapshot", quoted(name)),
            )
            .with_hint("the volume has a device of its own, such as a file server")),
            None => Ok(found),
        }
    }

    /// Resolves a path that may be the guest's or any container's.
    fn guess(&self, path: PathBuf) -> Result<PathBuf, Failure> {
        if path.starts_with(VOLUMES) || self.inner(&path).is_some() {
            return Ok(path);
        }
        let found = Vec::from_iter(
            self.containers.iter().filter_map(|it| Some((it.name.as_str(), it.outer(&path)?))),
        );
        let Some((_, first)) = found.first() else { return Ok(path) };
        if found.iter().any(|(_, other)| other != first) {
            return Err(Failure::new(
                exit::USAGE,
                format!("several containers have a mount for {}", quoted(&path)),
            )
            .with_hint(format!("name one of {} with --container", listed(found.iter().map(|it| it.0)))));
        }
        Ok(first.clone())
    }

    /// The directories in which the user's files may be.
    pub(super) fn tops(&self, place: &PlaceArgs, path: Option<&Path>) -> Result<Vec<PathBuf>, Failure> {
        if let Some(path) = path {
            let found = self.outermost(place, Some(path))?;
            let mut tops = Vec::from_iter(self.mounts_below(place, path, &found).into_values().cloned());
            tops.push(found);
            return Ok(tops);
        }
        if place.volume.is_some() {
            return Ok(vec![self.resolve(place, None)?]);
        }
        Ok(match &place.container {
            Some(name) => self.container(name)?.mounts.values().cloned().collect(),
            None if self.containers.is_empty() && self.volumes.is_empty() => vec!["/".into()],
            None => vec![VOLUMES.into(), FILES.into()],
        })
    }

    /// The first container that sees one of the guest's paths, and its own path for it.
    pub(super) fn inner(&self, path: &Path) -> Option<(&str, PathBuf)> {
        self.containers.iter().find_map(|container| {
            let mut seen = container.mounts.iter().filter_map(|(inner, outer)| moved(path, outer, inner));
            Some((
                container.name.as_str(),
                seen.find(|inner| container.outer(inner).as_deref() == Some(path))?,
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn docker() -> Docker {
        let mut volumes = Volumes::from(
            ["blog_data", "wiki_data", "wiki_old_db"].map(|name| (name.to_owned(), Some(volume_path(name)))),
        );
        volumes.insert("blog_films".to_owned(), None);
        volumes.insert("wiki_logs".to_owned(), Some("/data/files/host/logs".into()));
        let container = |project: &str, mounts| {
            let labels =
                json!({ "com.docker.compose.project": project, "com.docker.compose.service": "web" });
            let record = json!({ "Config": { "Labels": labels }, "MountPoints": mounts });
            Container::parse(project.to_owned(), record.to_string().as_bytes(), &volumes).unwrap()
        };
        let blog = json!({
            "/data": { "Name": "blog_data", "Source": "" },
            "/data/theme": { "Source": "/data/files/project/theme" },
            "/films": { "Name": "blog_films" },
            "/docker.sock": { "Source": "/run/docker.sock" },
        });
        let wiki =
            json!({ "/data": { "Name": "wiki_data", "Spec": { "VolumeOptions": { "Subpath": "pages" } } } });
        Docker { containers: vec![container("blog", blog), container("wiki", wiki)], volumes }
    }

    fn resolve(container: &str, volume: &str, path: &str) -> String {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let place = PlaceArgs { container: given(container), volume: given(volume) };
        let outcome = docker().resolve(&place, given(path).as_deref().map(Path::new));
        outcome.map_or_else(|failure| failure.error, |path| path.display().to_string().replace(VOLUMES, "V"))
    }

    #[test]
    fn a_path_leads_to_its_innermost_mount_or_to_a_reason() {
        for (container, volume, path, expected) in [
            ("blog/web", "", "/data/a/", "V/blog_data/_data/a"),
            ("blog/web", "", "/data/theme/a", "/data/files/project/theme/a"),
            ("blog/web", "", "/data/", "/data/ has further mounts at /data/theme"),
            ("blog/web", "", "/data/themes", "V/blog_data/_data/themes"),
            ("wiki/web", "", "/data", "V/wiki_data/_data/pages"),
            ("", "wiki/data", "", "V/wiki_data/_data"),
            ("", "blog_data", "/a", "V/blog_data/_data/a"),
            ("", "", "/data/files/project/theme/a", "/data/files/project/theme/a"),
            ("", "logs", "", "/data/files/host/logs"),
            ("", "db", "", "there is no volume db"),
            ("", "", "/etc/hosts", "/etc/hosts"),
            ("", "", "/data/a", "several containers have a mount for /data/a"),
            ("web", "", "/data", "several projects have such a container; name one of blog/web, wiki/web"),
            ("", "data", "", "several projects have such a volume; name one of blog_data, wiki_data"),
            ("blog/web", "", "/docker.sock", "/docker.sock is in no volume or mount of that container"),
            ("", "", "/films/a", "the files of the volume blog_films are in no snapshot"),
            ("blog/web", "", "/data/../etc", "the path must not contain .."),
        ] {
            assert_eq!(resolve(container, volume, path), expected);
        }
    }

    #[test]
    fn a_search_includes_the_mounts_inside_its_directory() {
        let place = PlaceArgs { container: Some("blog/web".to_owned()), volume: None };
        let tops = docker().tops(&place, Some(Path::new("/data"))).unwrap();
        assert_eq!(tops, ["/data/files/project/theme".into(), volume_path("blog_data")]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_shown_path_leads_back_to_the_file(rest in "(/(theme|pages|a)){0,3}", volume in "(blog|wiki)_data") {
            let docker = docker();
            let path = PathBuf::from(format!("{}{rest}", volume_path(&volume).display()));
            if let Some((name, inner)) = docker.inner(&path) {
                let place = PlaceArgs { container: Some(name.to_owned()), volume: None };
                prop_assert_eq!(docker.outermost(&place, Some(&inner)).unwrap(), path);
            }
        }
    }
}
