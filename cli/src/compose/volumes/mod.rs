//! Finds the data with which an application's volumes start: in the local Docker, a directory or a tar file.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use serde_json::Value;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::layout::{Layout, relative};
use super::local_docker::{self, Anonymous, STOP_FIRST};
use super::project::{Occasion, Project};
use super::room::Room;
use crate::host;
use crate::host::{COPY_TIMEOUT, Host, cannot};
use crate::upload::Size;
use crate::upload::stream::Stream;
use crate::upload::survey::Survey;
use crate::upload::tree::Tree;
use crate::upload::{Format, Parcel};

/// The value of --import-volume.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The volume's key in the Compose file, or SERVICE:/PATH for an anonymous one.
    volume: String,
    origin: Origin,
}

#[derive(Debug, Clone)]
enum Origin {
    /// The volume that the same project has in the local Docker.
    Project,
    Docker(String),
    Path(PathBuf),
}

impl FromStr for Request {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some((volume, source)) = text.split_once('=') else {
            return Ok(Self { volume: text.to_owned(), origin: Origin::Project });
        };
        if matches!(source, "" | "docker:") {
            return Err("expected NAME, NAME=PATH or NAME=docker:VOLUME");
        }
        let origin = match source.strip_prefix("docker:") {
            Some(name) => Origin::Docker(name.to_owned()),
            None => Origin::Path(source.into()),
        };
        Ok(Self { volume: volume.to_owned(), origin })
    }
}

/// The value of --import-directory.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    volume: String,
    directory: PathBuf,
}

impl FromStr for Selection {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=') {
            Some((volume, directory))
                if !directory.contains(char::is_control) && directory.split('/').all(|part| part != "..") =>
            {
                Ok(Self { volume: volume.to_owned(), directory: relative(Path::new(directory)) })
            }
            _ => Err("expected NAME=DIR, with a directory inside the volume's source"),
        }
    }
}

/// What the operator wants to import.
#[derive(Clone)]
pub(crate) struct Wishes {
    /// Whether the volumes without a request come from the local Docker.
    pub(crate) all: bool,
    pub(crate) requests: Vec<Request>,
    pub(crate) selections: Vec<Selection>,
}

impl Wishes {
    /// Takes the wishes for one of several projects, whose volumes are named PROJECT/NAME.
    pub(crate) fn take_for(&mut self, project: &str) -> Self {
        let prefix = format!("{project}/");
        let is_own =
            |volume: &mut String| volume.strip_prefix(&prefix).map(str::to_owned).map(|it| *volume = it);
        Self {
            all: self.all,
            requests: self.requests.extract_if(.., |it| is_own(&mut it.volume).is_some()).collect(),
            selections: self.selections.extract_if(.., |it| is_own(&mut it.volume).is_some()).collect(),
        }
    }

    /// Fails if a wish was for none of the projects.
    pub(crate) fn check_all_taken(&self) -> Result<(), Failure> {
        let mut left =
            self.requests.iter().map(|it| &it.volume).chain(self.selections.iter().map(|it| &it.volume));
        let Some(volume) = left.next() else { return Ok(()) };
        Err(Failure::new(exit::USAGE, format!("no project has the volume {volume}"))
            .with_hint("with --stacks, name a volume as PROJECT/NAME"))
    }
}

/// The data of one volume.
#[derive(Clone)]
pub(super) struct Import {
    /// Where the data is, for messages.
    pub(super) source: String,
    /// The directory or the tar file.
    pub(super) tree: Tree,
    pub(super) stream: Stream,
    pub(super) size: Size,
    /// The directory of the archive that becomes the volume. It is empty for the top.
    pub(super) directory: PathBuf,
    /// Whether the archive says who owns that directory.
    pub(super) has_owner: bool,
    pub(super) warnings: Vec<String>,
}

/// Gives the project's volumes their data.
pub(crate) fn import(
    host: &Host,
    project: &mut Project,
    wishes: &Wishes,
    room: &mut Room,
) -> Result<(), Failure> {
    let origins = origins(host, project, wishes)?;
    let mut selected = BTreeMap::new();
    for Selection { volume, directory } in &wishes.selections {
        let key = key_of(project, volume)?;
        if !origins.contains_key(&key) || selected.insert(key, (volume, directory)).is_some() {
            let what = format!("--import-directory names {volume} twice, or that volume is not imported");
            return Err(Failure::new(exit::USAGE, what));
        }
    }
    for (volume, origin) in origins {
        let directory = selected.get(&volume).map(|(_, directory)| directory.as_path());
        let in_docker = |name: &str| -> Result<Import, Failure> {
            let path = local_docker::directory(host, name)?;
            let import = open(host, &path, &volume, directory.or(Some(Path::new(""))), room)?;
            Ok(Import { source: format!("Docker's volume {name}"), ..import })
        };
        let import = match &origin {
            Origin::Project => match project.docker_volumes.get(&volume) {
                Some(name) => in_docker(name),
                None => Err(Failure::new(exit::USAGE, "the project's name under Docker is unknown")
                    .with_hint("set COMPOSE_PROJECT_NAME in its .env")),
            },
            Origin::Docker(name) => in_docker(name),
            Origin::Path(path) => {
                // A shell does not expand the tilde in every argument of the form NAME=~/PATH.
                let path = path.strip_prefix("~").map_or_else(|_| path.clone(), |rest| host.home.join(rest));
                open(host, &path, &volume, directory, room)
            }
        };
        let import = import.and_then(|import| room.take(import.size).map(|()| import));
        let import = import.map_err(|failure| Failure {
            error: format!("cannot import the volume {volume}: {}", failure.error),
            ..failure
        })?;
        if !matches!(origin, Origin::Path(_)) {
            project.occasion = Occasion::MoveIn;
        }
        project.translation.warnings.extend(import.warnings.iter().cloned());
        project.imports.insert(volume, import);
    }
    let used = project.translation.model.get("volumes").unwrap_or(&Value::Null);
    for volume in project.docker_volumes.keys().filter(|volume| wishes.all && used[volume].is_null()) {
        project
            .translation
            .warnings
            .push(format!("the volume {volume} is not imported without its --profile"));
    }
    Ok(())
}

/// Returns the key of a volume that the operator has named. An anonymous one gets a key.
fn key_of(project: &mut Project, volume: &str) -> Result<String, Failure> {
    if let Some((service, target)) = volume.split_once(':') {
        return project.name_volume(service, target).map_err(|why| Failure::new(exit::USAGE, why));
    }
    if project.translation.shares.contains_key(volume) {
        return Err(Failure::new(exit::USAGE, format!("the volume {volume} stays on its server")));
    }
    let volumes = &project.translation.volumes;
    if !volumes.contains_key(volume) {
        let known = Vec::from_iter(volumes.keys().map(String::as_str));
        return Err(Failure::new(exit::USAGE, format!("the application has no named volume {volume}"))
            .with_hint(format!("its named volumes are {known:?}; SERVICE:/PATH names an anonymous one")));
    }
    Ok(volume.to_owned())
}

fn origins(host: &Host, project: &mut Project, wishes: &Wishes) -> Result<BTreeMap<String, Origin>, Failure> {
    let mut origins = BTreeMap::new();
    if wishes.all {
        origins.extend(project.translation.volumes.keys().map(|volume| (volume.clone(), Origin::Project)));
    }
    let mut requested = BTreeMap::new();
    for Request { volume, origin } in &wishes.requests {
        if requested.insert(key_of(project, volume)?, origin.clone()).is_some() {
            return Err(Failure::new(exit::USAGE, format!("--import-volume names {volume} twice")));
        }
    }
    let needs_docker =
        |request: &Request| request.volume.contains(':') && matches!(request.origin, Origin::Project);
    if wishes.all || wishes.requests.iter().any(needs_docker) {
        for Anonymous { service, target, id } in anonymous_volumes(host, project)? {
            if !wishes.all && !project.record.anonymous.contains(&(service.clone(), target.clone())) {
                continue;
            }
            match project.name_volume(&service, &target) {
                Ok(key) => {
                    project.docker_volumes.insert(key.clone(), id);
                    origins.insert(key, Origin::Project);
                }
                Err(why) => {
                    project.translation.warnings.push(format!("Docker's volume {id} is not imported: {why}"))
                }
            }
        }
    }
    for request in wishes.requests.iter().filter(|request| needs_docker(request)) {
        if !origins.contains_key(&key_of(project, &request.volume)?) {
            let what =
                format!("no container of this machine's Docker has the anonymous volume {}", request.volume);
            return Err(Failure::new(exit::USAGE, what).with_hint("add =docker:VOLUME, or =PATH"));
        }
    }
    origins.extend(requested);
    Ok(origins)
}

/// A project whose named volumes all come from files may be on a machine without Docker.
fn anonymous_volumes(host: &Host, project: &mut Project) -> Result<Vec<Anonymous>, Failure> {
    local_docker::anonymous_volumes(host, &project.record.docker_name).or_else(|failure| {
        project.translation.warnings.push(format!("no anonymous volume is imported: {}", failure.error));
        host.check_interrupt().map(|()| Vec::new())
    })
}

/// Examines a directory or a tar file. Without a `selected` directory, it warns if the data seems to lie in one.
fn open(
    host: &Host,
    path: &Path,
    key: &str,
    selected: Option<&Path>,
    room: &Room,
) -> Result<Import, Failure> {
    let directory = selected.unwrap_or(Path::new(""));
    let mut layout = Layout::new(key, directory);
    let mut import = if path.is_dir() {
        let parcel = Parcel::pack(host, Tree::of(&path.join(directory))?, Format::Exact, true, None)?;
        refuse_if_used(&parcel.survey, path)?;
        if selected.is_none() {
            layout.is_top_chosen = true;
            parcel.tree.walk(&host.interrupt, &mut |entry| {
                layout.add(&entry.name, entry.metadata.is_dir());
                Ok(())
            })?;
        } else if !parcel.tree.root().is_dir() {
            return Err(no_directory(path, directory));
        }
        Import {
            source: path.join(directory).components().as_path().display().to_string(),
            stream: parcel.watched(),
            size: parcel.size(),
            directory: PathBuf::new(),
            has_owner: true,
            warnings: parcel.omissions(),
            tree: parcel.tree,
        }
    } else {
        open_archive(host, path, directory, &mut layout, room)?
    };
    if selected.is_some() {
        return Ok(import);
    }
    if let Some(likely) = layout.likely_directory() {
        import.warnings.push(format!(
            "the data in {} seems to be under {likely}/, which becomes a directory inside the volume; \
             `--import-directory {key}={likely}` takes only its contents, and `{key}=.` confirms the layout",
            path.display(),
            likely = likely.display(),
        ));
    }
    Ok(import)
}

fn open_archive(
    host: &Host,
    path: &Path,
    directory: &Path,
    layout: &mut Layout,
    room: &Room,
) -> Result<Import, Failure> {
    let tree = Tree::of(path)?;
    let survey = Survey::of(&tree, &host.interrupt, &mut io::sink())?;
    refuse_if_used(&survey, path)?;
    let stream = Stream::of_archive(host, &tree.root(), room.bytes())?.watching(tree.clone(), &survey);
    list(host, &tree.root(), layout)?;
    let shown = path.display();
    // tar succeeds for a file that is cut between two members, and only its last line shows that.
    if !layout.is_complete {
        return Err(Failure::new(exit::USAGE, format!("{shown} is not a complete tar file")));
    }
    if let Some(name) = &layout.escaping {
        return Err(Failure::new(
            exit::USAGE,
            format!("{} in {shown} lies outside the volume", name.display()),
        ));
    }
    if !layout.has_selected() {
        return Err(no_directory(path, directory));
    }
    let mut warnings = Vec::new();
    if layout.loses_acls() {
        warnings.push(format!(
            "the ACLs in {shown} are left out, which can open files to their groups; pack it with `tar --xattrs` \
             instead of `--acls`"
        ));
    }
    let mut source = shown.to_string();
    if !directory.as_os_str().is_empty() {
        source = format!("{} in {source}", directory.display());
    }
    let size = Size { bytes: stream.bytes, files: layout.files };
    Ok(Import {
        source,
        tree,
        stream,
        size,
        directory: directory.into(),
        has_owner: layout.has_own_entry,
        warnings,
    })
}

fn no_directory(source: &Path, directory: &Path) -> Failure {
    Failure::new(exit::USAGE, format!("{} has no directory {}", source.display(), directory.display()))
}

fn refuse_if_used(survey: &Survey, path: &Path) -> Result<(), Failure> {
    match &survey.user {
        Some(user) => {
            Err(Failure::new(exit::BUSY, format!("{user} uses {}", path.display())).with_hint(STOP_FIRST))
        }
        None => Ok(()),
    }
}

/// Passes the members of a tar file to the layout.
fn list(host: &Host, path: &Path, layout: &mut Layout) -> Result<(), Failure> {
    let listing = host.path("listing");
    let mut list = host::tar();
    list.args(["--list", "-vv", "--block-number", "--numeric-owner", "--quoting-style=literal"]);
    list.args(["--acls", "--xattrs", "--xattrs-include=system.posix_acl_*", "--force-local", "--file"]);
    list.arg(path).arg("--index-file").arg(&listing);
    host.run(&mut list, COPY_TIMEOUT, &path.display().to_string())?;
    let unreadable = cannot("read", &listing);
    for line in BufReader::new(std::fs::File::open(&listing).map_err(&unreadable)?).split(b'\n') {
        layout.add_line(&String::from_utf8_lossy(&line.map_err(&unreadable)?));
    }
    Ok(())
}
