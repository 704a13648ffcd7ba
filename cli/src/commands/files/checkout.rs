//! `snapctl service checkout`: writes the files of an application's projects, from a snapshot.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use sustain_inspect::{CopyOptions, FileError, FileInfo, FileSystem, InodeKind, copy};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::{escaped, quoted};
use sustain_store::NoProgress;

use super::opened::exit_code;
use super::report::{self, Origin};
use super::revision::{self, in_partition, read_json};
use super::source::{SourceArgs, read_file};
use crate::compose::files::DATA_LIST;
use crate::compose::originals::{self, Originals, is_inside};
use crate::compose::record::Record;
use crate::compose::resident::is_plain_name;
use crate::exit_codes::EXIT_CODES;
use crate::host::cannot;
use crate::output::Output;
use crate::target::Selection;

/// A mounted directory beyond this size or this number of entries is data, even if the application only reads it.
const MOUNT_BYTES_MAX: u64 = 64 << 20;
const MOUNT_ENTRIES_MAX: usize = 10_000;

/// The most that is read of the list of uploaded files.
const LEDGER_BYTES_MAX: usize = 256 << 20;

/// Write the Compose files of an application into a new directory
///
/// Works on any node, also while the service is stopped. The directory gets the Compose files, the files of variables,
/// and the mounts inside the project's directory, except for those that have the application's data. `service update
/// --compose` and `docker compose` take it. Each of several projects gets a subdirectory.
///
/// Example: snapctl service checkout git ./gitea
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct CheckoutArgs {
    /// Service name, or one of its snapshots, such as git@1d
    #[arg(value_name = "NAME")]
    snapshot: String,

    /// Directory that does not exist, or is empty
    #[arg(value_name = "DIR")]
    directory: PathBuf,

    /// Write only this project
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
}

/// One project that has been written.
#[derive(Serialize)]
struct Written {
    project: String,
    directory: PathBuf,
    /// The options with which `service update` reads it as before. A service of `--image` has none.
    options: Vec<String>,
    /// The mounts that were left out, each with its path in the guest and in the checkout.
    data: Vec<[PathBuf; 2]>,
    warnings: Vec<String>,
}

struct Checkout<'a> {
    files: &'a FileSystem<'a>,
    origin: &'a Origin,
    /// The size, the time in milliseconds and the path of each file that was uploaded into a mount.
    ledger: BTreeSet<(u64, i64, &'a [u8])>,
}

/// Reads a line of the ledger, which `appliance/guest/src/files.rs` writes.
fn ledger_entry(line: &str) -> Option<(u64, i64, &[u8])> {
    let mut fields = line.splitn(4, ' ');
    let bytes = fields.next()?.parse().ok()?;
    let seconds: i64 = fields.next()?.parse().ok()?;
    let nanoseconds: i64 = fields.next()?.parse().ok()?;
    Some((
        bytes,
        seconds.checked_mul(1_000)?.checked_add(nanoseconds / 1_000_000)?,
        fields.next()?.as_bytes(),
    ))
}

fn create_parent(path: &Path) -> Result<(), Failure> {
    let parent = path.parent().unwrap_or(path);
    std::fs::create_dir_all(parent).map_err(cannot("create", parent))
}

/// Only the caller can read the file, because it may have passwords.
fn write_new(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    create_parent(path)?;
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(contents)).map_err(cannot("write", path))
}

impl Checkout<'_> {
    /// Returns the record and the files of each project.
    fn projects(&self) -> Result<Vec<(Record, Option<Originals>)>, Failure> {
        let service = &self.origin.service;
        let absent = || {
            Failure::new(exit::NOT_FOUND, format!("this snapshot of {service} has no Compose application"))
        };
        let (revision, whole) = revision::current(self.files)?.ok_or_else(absent)?;
        let mut directories =
            Vec::from_iter(whole.projects.iter().map(|name| format!("{revision}/projects/{name}")));
        if directories.is_empty() {
            directories.push(revision);
        }
        let mut projects = Vec::new();
        for directory in directories {
            let record = read_json::<Record>(self.files, &format!("{directory}/record.json"))?
                .filter(|it| is_plain_name(&it.name));
            let originals = read_json(self.files, &format!("{directory}/{}", originals::FILE))?;
            projects.push((record.ok_or_else(absent)?, originals));
        }
        Ok(projects)
    }

    /// Whether a mount is a small file, or a small directory whose files are all as they were uploaded. A copy of any
    /// other directory could bring back, with a later update, what the application has deleted since.
    fn is_configuration(&self, mount: &Path) -> Result<bool, FileError> {
        let mut left_bytes = MOUNT_BYTES_MAX;
        let mut entries = 0;
        let parent = mount.parent().unwrap_or(mount);
        let mut own = self.files.list(&in_partition(parent))?.files;
        own.retain(|file| Some(&*file.name) == mount.file_name());
        let mut pending: Vec<(PathBuf, FileInfo)> =
            vec![(mount.to_owned(), own.pop().ok_or(FileError::NotFound)?)];
        while let Some((path, file)) = pending.pop() {
            entries += 1;
            if file.kind == InodeKind::Directory {
                let children = self.files.list(&in_partition(&path))?.files;
                pending.extend(children.into_iter().map(|child| (path.join(&child.name), child)));
            } else {
                let name = path.as_os_str().as_encoded_bytes().escape_ascii().to_string();
                // Docker creates empty files as mount points.
                let is_uploaded =
                    file.bytes == 0 || self.ledger.contains(&(file.bytes, file.modified_ms, name.as_bytes()));
                if (!is_uploaded && path != mount) || file.bytes > left_bytes {
                    return Ok(false);
                }
                left_bytes -= file.bytes;
            }
            if entries + pending.len() > MOUNT_ENTRIES_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn write(&self, record: &Record, originals: &Originals, directory: &Path) -> Result<Written, Failure> {
        let mut written = Written {
            project: record.name.clone(),
            directory: directory.to_owned(),
            options: if record.single.is_some() { Vec::new() } else { options(originals, directory) },
            data: Vec::new(),
            warnings: originals.gaps.clone(),
        };
        // These come before the mounts, so that no link from the guest can lead them elsewhere.
        for (path, contents) in originals.files()? {
            write_new(&directory.join(path), &contents)?;
        }
        let mut mounts = Vec::from_iter(record.mounts.iter().map(|(place, source)| (source, place)));
        mounts.sort();
        let mut copied: Vec<PathBuf> = Vec::new();
        for (source, place) in mounts {
            let inner = source
                .strip_prefix(&record.directory)
                .ok()
                .filter(|it| is_inside(it) || it.as_os_str().is_empty());
            let Some(inner) = inner else {
                written.warnings.push(format!(
                    "the guest has its copy of {} at {}",
                    source.display(),
                    place.display()
                ));
                continue;
            };
            let to = directory.join(inner);
            if copied.iter().any(|outer| to.starts_with(outer)) {
                continue;
            }
            match self.is_configuration(place) {
                Ok(true) => {
                    self.copy_mount(place, &to, &mut written)?;
                    copied.push(to);
                }
                Ok(false) => written.data.push([place.clone(), to]),
                Err(FileError::NotFound) => {}
                Err(error) => return Err(report::failure(place, &error, self.origin)),
            }
        }
        if !written.data.is_empty() {
            let inner = written.data.iter().filter_map(|[_, to]| to.strip_prefix(directory).ok());
            let list: String = inner.map(|path| format!("./{}\n", path.display())).collect();
            write_new(&directory.join(DATA_LIST), list.as_bytes())?;
        }
        Ok(written)
    }

    fn copy_mount(&self, place: &Path, to: &Path, written: &mut Written) -> Result<(), Failure> {
        create_parent(to)?;
        let mut from = in_partition(place);
        if to.is_dir() {
            from.push(".");
        }
        let options = CopyOptions { replaces: true, keeps_owners: rustix::process::geteuid().is_root() };
        let copied = copy(self.files, &from, to, options, &NoProgress);
        let copied = copied.map_err(|error| report::failure(place, &error, self.origin))?;
        if let Some(problem) = copied.problems.first.first() {
            return Err(Failure::new(
                exit::FAILURE,
                format!("cannot copy {}: {}", quoted(&problem.path), problem.reason),
            ));
        }
        written
            .warnings
            .extend(copied.warnings.first.iter().map(|it| format!("{}: {}", quoted(&it.path), it.reason)));
        Ok(())
    }
}

fn options(originals: &Originals, directory: &Path) -> Vec<String> {
    let path = |option: &str, file: &Path| [option.to_owned(), directory.join(file).display().to_string()];
    let mut options = Vec::from_iter(originals.compose_files.iter().flat_map(|file| path("--compose", file)));
    if options.is_empty() {
        options = vec!["--compose".to_owned(), directory.display().to_string()];
    }
    options.extend(originals.env_files.iter().flat_map(|file| path("--env-file", file)));
    options.extend(originals.profiles.iter().flat_map(|profile| ["--profile".to_owned(), profile.clone()]));
    options
}

fn describe(all: &[Written], origin: &Origin, is_shared: bool) -> String {
    let service = &origin.service;
    let mut lines = Vec::new();
    for Written { project, directory, options, data, warnings } in all {
        let mut options = Vec::from_iter(options.iter().map(quoted));
        options.extend((is_shared && !options.is_empty()).then(|| format!("--project {project}")));
        lines.push(format!("wrote the project {project} to {}", quoted(directory)));
        if !options.is_empty() {
            lines.push(format!(
                "  `snapctl service update {service} {}` applies its changes",
                options.join(" ")
            ));
        }
        for [place, to] in data {
            let from = quoted(format!("{service}:{}", place.display()));
            lines.push(format!(
                "  the data in {to} is left out; `snapctl cp {from} {to}` copies it",
                to = quoted(to)
            ));
        }
        lines.extend(warnings.iter().map(|warning| format!("  warning: {}", escaped(warning))));
    }
    lines.join("\n")
}

pub(crate) fn run(args: &CheckoutArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let directory = &args.directory;
    if directory.read_dir().is_ok_and(|mut entries| entries.next().is_some()) || directory.is_file() {
        return Err(Failure::new(exit::USAGE, format!("{} is not an empty directory", quoted(directory))));
    }
    SourceArgs::of_partition(&args.snapshot, revision::PARTITION)?.read(selection, output, |files, origin| {
        let ledger = read_file(files, Path::new("/ledger"), LEDGER_BYTES_MAX)?.unwrap_or_default();
        let ledger = String::from_utf8_lossy(&ledger);
        let checkout =
            Checkout { files, origin: &origin, ledger: ledger.lines().filter_map(ledger_entry).collect() };
        let mut projects = checkout.projects()?;
        let is_shared = projects.len() > 1 || projects.iter().any(|(record, _)| record.place.is_some());
        if let Some(name) = &args.project {
            projects.retain(|(record, _)| record.name == *name);
            if projects.is_empty() {
                return Err(Failure::new(exit::NOT_FOUND, format!("the application has no project {name}")));
            }
        }
        let mut all = Vec::new();
        let mut code = exit_code(origin.current);
        for (record, originals) in &projects {
            let Some(originals) = originals else {
                let what = format!(
                    "the cluster lacks the files of {}, which is from an earlier release",
                    record.name
                );
                output.report(
                    &Failure::new(exit::NOT_FOUND, what).with_hint("it keeps those of the next update"),
                );
                code = if projects.len() > 1 { exit::PARTIAL } else { exit::NOT_FOUND };
                continue;
            };
            // The directories that have protected a mounted secret are not part of the checkout.
            let private = Permissions::from_mode(0o700);
            let created = std::fs::create_dir_all(directory)
                .and_then(|()| std::fs::set_permissions(directory, private));
            created.map_err(cannot("create", directory))?;
            let own = if projects.len() > 1 { directory.join(&record.name) } else { directory.clone() };
            all.push(checkout.write(record, originals, &own)?);
        }
        output.result(&all, |all| describe(all, &origin, is_shared)).map(|()| code)
    })
}
