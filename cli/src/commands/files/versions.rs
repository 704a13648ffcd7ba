//! `snapctl versions`: lists the differing versions of a path, or finds files by their names.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, OsStringValueParser, TypedValueParser};
use serde::Serialize;
use sustain_inspect::{FileSystem, InodeKind, Remarks, Summary, search, summarize};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_proto::human::{counted, quoted};

use super::docker::{Docker, PlaceArgs};
use super::history::{History, Past, if_present};
use super::opened::{Opened, exit_code};
use super::report;
use super::source::{Location, parse_location};
use crate::commands::archive::source::ArchiveSource;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// The most files that a search lists.
const FOUND_MAX: usize = 10_000;

/// List the versions of a file or directory, or find a deleted file
///
/// Compares the names, sizes, modification times, owners and modes in all snapshots that this node has, and lists the
/// newest snapshot of each version. The command exits with 3 if it could not read everything.
///
/// Example: snapctl versions cal:/data/collections/anna
///
/// Example: snapctl versions photos --find wedding
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct VersionsArgs {
    /// Service, and the path as a container or the guest sees it
    #[arg(value_name = "SERVICE:/PATH", value_parser = OsStringValueParser::new().try_map(parse_location))]
    location: Location,

    #[command(flatten)]
    place: PlaceArgs,

    /// List the files whose names contain this text in any case, below PATH or anywhere
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    find: Option<String>,

    #[command(flatten)]
    archive: ArchiveSource,
}

/// A path in a run of snapshots in which it has not changed.
#[derive(Serialize)]
struct Version {
    /// The newest of those snapshots.
    #[serde(flatten)]
    past: Past,
    /// The time of the oldest.
    since_ms: u64,
    /// None if the path did not exist.
    contents: Option<Contents>,
}

#[derive(Serialize)]
struct Contents {
    kind: InodeKind,
    files: u64,
    bytes: u64,
    modified_ms: i64,
    #[serde(skip)]
    fingerprint: u64,
}

/// A file that a search has found.
#[derive(Serialize)]
struct Found {
    /// The newest snapshot that has it.
    #[serde(flatten)]
    past: Past,
    container: Option<String>,
    path: String,
    kind: InodeKind,
    bytes: u64,
    /// Whether the newest snapshot lacks it.
    deleted: bool,
}

/// Fails if anything could not be read.
fn complete(problems: &Remarks) -> Result<(), Failure> {
    match problems.first.first() {
        Some(it) => Err(Failure::new(exit::PARTIAL, format!("{}: {}", quoted(&it.path), it.reason))),
        None => Ok(()),
    }
}

fn contents(files: &FileSystem<'_>, path: &Path) -> Result<Option<Contents>, Failure> {
    let Some(summary) = if_present(summarize(files, path))? else { return Ok(None) };
    let Summary { top, files, bytes, fingerprint, problems, .. } = summary;
    complete(&problems)?;
    Ok(Some(Contents { kind: top.kind, files, bytes, modified_ms: top.modified_ms, fingerprint }))
}

fn date(time_ms: u64) -> String {
    text::date(&jiff::tz::TimeZone::system(), time_ms)
}

impl VersionsArgs {
    /// The command that restores a version.
    fn advice(&self, service: &ServiceName, path: &str) -> String {
        let source = if self.archive.is_given() { ", with the same options for the archive" } else { "" };
        format!("`snapctl restore {service}@SNAPSHOT{path}` puts one back{source}")
    }

    fn list(&self, history: &History<'_>, docker: &Docker, output: &Output) -> Result<u8, Failure> {
        let path = docker.resolve(&self.place, self.location.path.as_deref())?;
        let mut versions: Vec<Version> = Vec::new();
        let is_whole = history.scan(&|files| contents(files, &path), &mut |past, contents| {
            let fingerprint = |it: &Option<Contents>| it.as_ref().map(|it| it.fingerprint);
            match versions.last_mut() {
                Some(last) if fingerprint(&last.contents) == fingerprint(&contents) => {
                    last.since_ms = past.time_ms
                }
                _ => versions.push(Version { past, since_ms: past.time_ms, contents }),
            }
            ControlFlow::Continue(())
        })?;
        versions.pop_if(|oldest| oldest.contents.is_none());
        if versions.is_empty() {
            let code = if is_whole { exit::NOT_FOUND } else { exit::PARTIAL };
            let what = format!("no snapshot has {}", quoted(self.location.path.as_ref().unwrap_or(&path)));
            return Err(Failure::new(code, what)
                .with_hint("--find searches for a part of a name, and --archive looks further back"));
        }
        let named = self.location.path.as_ref().map(|path| format!(":{}", quoted(path))).unwrap_or_default();
        let advice = self.advice(history.service, &(named + &self.place.to_options()));
        output
            .result(&versions, |versions| format!("{}\n{advice}", describe_versions(versions).trim_end()))?;
        Ok(exit_code(is_whole))
    }

    fn find(
        &self,
        text: &str,
        history: &History<'_>,
        docker: &Docker,
        output: &Output,
    ) -> Result<u8, Failure> {
        let tops = docker.tops(&self.place, self.location.path.as_deref())?;
        let text = text.to_lowercase();
        let mut all: BTreeMap<PathBuf, Found> = BTreeMap::new();
        let mut is_newest = true;
        let mut is_whole = history.scan(&|files| matches(files, &tops, &text), &mut |past, found| {
            for (path, kind, bytes) in found {
                all.entry(path).or_insert_with_key(|path| {
                    let seen = docker.inner(path);
                    let path = seen.as_ref().map_or(path, |(_, inner)| inner).display().to_string();
                    Found {
                        past,
                        container: seen.map(|it| it.0.to_owned()),
                        path,
                        kind,
                        bytes,
                        deleted: !is_newest,
                    }
                });
            }
            is_newest = false;
            if all.len() > FOUND_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if all.len() > FOUND_MAX {
            output.message(&format!(
                "warning: the search has ended after {FOUND_MAX} files; give more of the name"
            ));
            is_whole = false;
        }
        if all.is_empty() {
            let code = if is_whole { exit::NOT_FOUND } else { exit::PARTIAL };
            return Err(Failure::new(code, format!("no snapshot has a name with {}", quoted(&text))));
        }
        let mut all = Vec::from_iter(all.into_values());
        // The deleted files come last, where a long list leaves them on the screen.
        all.sort_by_key(|found| found.deleted);
        let place = if docker.containers.is_empty() { ":PATH" } else { ":PATH -c CONTAINER" };
        let advice = self.advice(history.service, place);
        output.result(&all, |all| format!("{}\n{advice}", describe_found(all).trim_end()))?;
        Ok(exit_code(is_whole))
    }
}

/// The path, type and size of each file whose name contains a text in lower case.
fn matches(
    files: &FileSystem<'_>,
    tops: &[PathBuf],
    text: &str,
) -> Result<Vec<(PathBuf, InodeKind, u64)>, Failure> {
    let is_wanted = |name: &OsStr| name.to_string_lossy().to_lowercase().contains(text);
    let mut found = Vec::new();
    for top in tops {
        let outcome = search(files, top, &is_wanted, &mut |path, file| {
            if found.len() <= FOUND_MAX {
                found.push((path, file.kind, file.bytes));
            }
        });
        complete(&if_present(outcome)?.unwrap_or_default())?;
    }
    Ok(found)
}

fn describe_versions(versions: &[Version]) -> String {
    let mut rows = vec![["snapshot", "from", "until", "version"].map(str::to_owned).to_vec()];
    for Version { past, since_ms, contents } in versions {
        let what = match contents {
            None => "absent".to_owned(),
            Some(Contents { kind: InodeKind::Directory, files, bytes, .. }) => {
                format!("{} in {}", text::bytes(*bytes), counted(*files, "file", "files"))
            }
            Some(it) => format!("{}, modified {}", text::bytes(it.bytes), report::local_time(it.modified_ms)),
        };
        rows.push(vec![past.snapshot.short(), date(*since_ms), date(past.time_ms), what]);
    }
    text::table(&rows)
}

fn describe_found(all: &[Found]) -> String {
    let mut rows =
        vec![["snapshot", "last seen", "state", "size", "container", "path"].map(str::to_owned).to_vec()];
    for found in all {
        rows.push(vec![
            found.past.snapshot.short(),
            date(found.past.time_ms),
            if found.deleted { "deleted" } else { "present" }.to_owned(),
            if found.kind == InodeKind::Directory {
                "directory".to_owned()
            } else {
                text::bytes(found.bytes)
            },
            found.container.clone().unwrap_or_else(|| "-".to_owned()),
            quoted(&found.path),
        ]);
    }
    text::table(&rows)
}

pub(crate) fn run(args: &VersionsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let service: ServiceName = args.location.snapshot.parse().map_err(|error| {
        Failure::new(exit::USAGE, format!("{} is no service name: {error}", quoted(&args.location.snapshot)))
            .with_hint("name the service without a snapshot, as in web:/etc/nginx")
    })?;
    // Without a snapshot of this moment, a file that was just deleted would be listed as present.
    let is_live = !args.archive.is_given() && selection.store.is_none();
    let latest = is_live.then(|| Opened::named(&format!("{service}@latest"), selection, output)).transpose();
    History::of(&service, &args.archive, selection, output, |history| {
        let docker = history.docker()?;
        let code = match &args.find {
            Some(text) => args.find(text, history, &docker, output)?,
            None => args.list(history, &docker, output)?,
        };
        match latest {
            Ok(Some(Opened { is_current: false, .. })) => Ok(exit::PARTIAL),
            Ok(_) => Ok(code),
            Err(failure) => {
                output.message(&format!("warning: the newest changes may be missing: {}", failure.error));
                Ok(exit::PARTIAL)
            }
        }
    })
}
