//! Finds the data with which an application's named volumes start: in the local Docker, a directory or a tar file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use serde_json::Value;
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::host::{self, COPY_TIMEOUT, Host, QUERY_TIMEOUT, cannot};
use super::project::{Occasion, Project};
use super::stream::Stream;
use super::survey::Survey;
use crate::text;

/// The options of tar that keep everything about a file except the host's security label. ACLs travel as attributes,
/// in which form their users and groups are numbers.
const COMPLETE: [&str; 7] = [
    "--format=posix",
    "--pax-option=delete=atime,delete=ctime",
    "--sparse",
    // What the kernel reports as a hole depends on its cache, so the size would differ between two runs.
    "--hole-detection=raw",
    "--xattrs",
    "--xattrs-include=*",
    "--xattrs-exclude=security.selinux",
];

const STOP_FIRST: &str = "stop the application first, for example with `docker compose stop`";

/// The value of --import-volume.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The volume's key in the Compose file.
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

/// The data of one volume.
#[derive(Clone)]
pub(super) struct Import {
    /// Where the data is, for messages.
    pub(super) source: String,
    pub(super) stream: Stream,
}

/// Gives the project's volumes their data. With `all`, those without a request come from the local Docker.
pub(crate) fn import(
    host: &Host,
    project: &mut Project,
    requests: &[Request],
    all: bool,
    mut room_bytes: u64,
) -> Result<(), Failure> {
    for (volume, origin) in origins(project, requests, all)? {
        let in_docker = |name: &str| -> Result<Import, Failure> {
            let stream = open(host, &docker_directory(host, name)?, room_bytes)?;
            Ok(Import { source: format!("Docker's volume {name}"), stream })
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
                open(host, &path, room_bytes).and_then(|stream| {
                    project.translation.warnings.extend(check_archive(host, &path)?);
                    Ok(Import { source: path.display().to_string(), stream })
                })
            }
        };
        let import = import.map_err(|failure| Failure {
            error: format!("cannot import the volume {volume}: {}", failure.error),
            ..failure
        })?;
        if !matches!(origin, Origin::Path(_)) {
            project.occasion = Occasion::MoveIn;
        }
        room_bytes = room_bytes.saturating_sub(import.stream.bytes);
        project.imports.insert(volume, import);
    }
    let used = project.translation.model.get("volumes").unwrap_or(&Value::Null);
    for volume in project.docker_volumes.keys().filter(|volume| all && used[volume].is_null()) {
        project
            .translation
            .warnings
            .push(format!("the volume {volume} is not imported without its --profile"));
    }
    Ok(())
}

fn origins(project: &Project, requests: &[Request], all: bool) -> Result<BTreeMap<String, Origin>, Failure> {
    let volumes = &project.translation.volumes;
    let mut origins = BTreeMap::new();
    for Request { volume, origin } in requests {
        if !volumes.contains_key(volume) {
            let known = Vec::from_iter(volumes.keys().map(String::as_str));
            return Err(Failure::new(exit::USAGE, format!("the application has no named volume {volume}"))
                .with_hint(format!("its named volumes are {known:?}")));
        }
        if origins.insert(volume.clone(), origin.clone()).is_some() {
            return Err(Failure::new(exit::USAGE, format!("--import-volume names {volume} twice")));
        }
    }
    if all {
        for volume in volumes.keys() {
            origins.entry(volume.clone()).or_insert(Origin::Project);
        }
    }
    Ok(origins)
}

/// Returns the directory of a volume of the local Docker, unless a container uses it.
fn docker_directory(host: &Host, name: &str) -> Result<PathBuf, Failure> {
    let ask = |words: &[&str]| host.run(Command::new("docker").args(words), QUERY_TIMEOUT, "Docker");
    let described = ask(&["volume", "inspect", "--", name]).map_err(|failure| {
        failure.with_hint(
            "`docker volume ls` lists Docker's volumes, and --import-volume NAME=docker:VOLUME names another; without \
             --import-volumes, the volumes that you do not name start empty",
        )
    })?;
    let users = ask(&["ps", "--format={{.Names}}", &format!("--filter=volume={name}")])?.data;
    if let Some(container) = users.lines().next() {
        return Err(
            Failure::new(exit::BUSY, format!("the container {container} uses it")).with_hint(STOP_FIRST)
        );
    }
    let described: Value = serde_json::from_str(&described.data).unwrap_or_default();
    let volume = &described[0];
    // The directory of any other volume is empty while no container runs.
    let is_plain = volume["Driver"] == "local" && volume["Options"]["device"].is_null();
    volume["Mountpoint"].as_str().filter(|_| is_plain).map(PathBuf::from).ok_or_else(|| {
        Failure::new(exit::USAGE, format!("Docker keeps {name} on a device or with a plugin"))
            .with_hint("name the directory that has its files, as in --import-volume NAME=PATH")
    })
}

fn open(host: &Host, path: &Path, room_bytes: u64) -> Result<Stream, Failure> {
    let path = path.canonicalize().map_err(cannot("read", path))?;
    let survey = Survey::of(&path, &host.interrupt)?;
    if let Some(user) = &survey.user {
        return Err(Failure::new(exit::BUSY, format!("{user} uses {}", path.display())).with_hint(STOP_FIRST));
    }
    let mut stream = if path.is_dir() {
        let mut arguments = COMPLETE.map(OsString::from).to_vec();
        arguments.extend(["--directory".into(), path.clone().into(), ".".into()]);
        Stream::of_files(host, arguments)?
    } else if path.is_file() {
        Stream::of_archive(host, &path, room_bytes)?
    } else {
        return Err(Failure::new(
            exit::USAGE,
            format!("{} is neither a directory nor a file", path.display()),
        ));
    };
    if stream.bytes > room_bytes {
        let what = format!(
            "it has {}, and the disk has {} left",
            text::bytes(stream.bytes),
            text::bytes(room_bytes)
        );
        return Err(Failure::new(exit::USAGE, what).with_hint("--disk-size makes the disk larger"));
    }
    stream.watched = Some((path, survey));
    Ok(stream)
}

/// Warns of a tar file that seems to have the volume's directory, and not its contents. Fails if it is incomplete.
fn check_archive(host: &Host, path: &Path) -> Result<Option<String>, Failure> {
    if path.is_dir() {
        return Ok(None);
    }
    let listing = host.path("listing");
    let mut list = host::tar();
    list.args(["--list", "--block-number", "--force-local", "--file"])
        .arg(path)
        .arg("--index-file")
        .arg(&listing);
    host.run(&mut list, COPY_TIMEOUT, &path.display().to_string())?;
    let unreadable = cannot("read", &listing);
    let mut lines = BufReader::new(File::open(&listing).map_err(&unreadable)?).lines();
    let name = |line: String| line.split_once(": ").unwrap_or_default().1.trim_start_matches("./").to_owned();
    let first = name(lines.next().transpose().map_err(&unreadable)?.unwrap_or_default());
    let mut last = first.clone();
    let mut is_wrapped = first.ends_with('/');
    for line in lines {
        is_wrapped &= last.starts_with(&first);
        last = name(line.map_err(&unreadable)?);
    }
    // tar succeeds for a file that is cut between two members, and only its last line shows that.
    if last != "** Block of NULs **" {
        return Err(Failure::new(exit::USAGE, format!("{} is not a complete tar file", path.display())));
    }
    if !is_wrapped {
        return Ok(None);
    }
    Ok(Some(format!(
        "everything in {} is under {first}, which becomes a directory inside the volume; `tar -C DIR -cf FILE .` \
         packs only the contents of a directory",
        path.display()
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read;

    use super::*;
    use crate::interrupt::Interrupt;
    use crate::output::Output;

    fn host_with(script: &str) -> Host {
        let host = Host::new(Interrupt::default(), Output::new(true)).unwrap();
        shell(&host, &format!("mkdir data; seq 30000 >data/table; {script}"));
        host
    }

    fn shell(host: &Host, script: &str) {
        let mut shell = Command::new("sh");
        host.run(shell.current_dir(host.path("")).args(["-ec", script]), QUERY_TIMEOUT, script).unwrap();
    }

    #[test]
    fn a_directory_and_its_archives_arrive_whole() {
        let host = host_with(
            "truncate -s 20M data/hole; echo x >>data/hole; ln data/table data/hard; ln -s é data/link
            tar -SC data -cf a.tar .; gzip -k a.tar",
        );
        for source in ["data", "a.tar", "a.tar.gz"] {
            let stream = open(&host, &host.path(source), 1 << 20).unwrap();
            let mut sent = File::create(host.path("sent")).unwrap();
            assert_eq!(std::io::copy(&mut stream.open(&host).unwrap(), &mut sent).unwrap(), stream.bytes);
            shell(&host, "rm -rf out; mkdir out; tar -C out -xf sent; diff -r --no-dereference data out");
            assert_eq!(check_archive(&host, &host.path(source)).unwrap(), None);
            assert!(open(&host, &host.path(source), 100_000).is_err());
        }
    }

    #[test]
    fn a_source_that_changes_never_sends_its_end() {
        for change in ["seq 90000 >data/table", "rm data/table", "sleep 0.1; seq 30000 | tac >data/table"] {
            let host = host_with("");
            let stream = open(&host, &host.path("data"), 1 << 20).unwrap();
            shell(&host, change);
            let mut sent = Vec::new();
            stream.open(&host).unwrap().read_to_end(&mut sent).unwrap_err();
            assert!((sent.len() as u64) < stream.bytes, "{change}");
        }
    }

    #[test]
    fn a_directory_in_use_is_refused() {
        let host = host_with("");
        let table = fs::OpenOptions::new().append(true).open(host.path("data/table")).unwrap();
        let mut writer = Command::new("sleep").arg("600").stdout(table).spawn().unwrap();
        let outcome = open(&host, &host.path("data"), 1 << 20);
        writer.kill().unwrap();
        writer.wait().unwrap();
        assert!(outcome.is_err_and(|failure| failure.exit_code == exit::BUSY));
    }

    #[test]
    fn a_truncated_archive_is_refused_and_a_wrapped_one_is_named() {
        let host = host_with(
            "tar -cf a.tar data; head -c 512 a.tar >cut; gzip <a.tar | head -c 999 >cut.gz; : >empty",
        );
        for source in ["cut", "cut.gz", "empty", "data/table"] {
            assert!(check_archive(&host, &host.path(source)).is_err(), "{source}");
        }
        assert!(check_archive(&host, &host.path("a.tar")).unwrap().unwrap().contains("under data/"));
    }
}
