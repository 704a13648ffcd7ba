//! The direction of `snapctl cp` that copies this machine's files into a running service.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use serde::Serialize;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_proto::human::quoted_path;

use crate::compose::revision::{Content, Part};
use crate::compose::room::Room;
use crate::compose::stage::{Answer, Stager};
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;
use crate::upload::tree::Tree;
use crate::upload::{Format, Parcel};
use crate::{compose, text};

const RECEIVE: &str = include_str!("receive.sh");

pub(super) struct Upload<'a> {
    pub(super) sources: &'a [&'a Path],
    pub(super) service: ServiceName,
    pub(super) destination: &'a Path,
    pub(super) container: Option<&'a str>,
    pub(super) replaces: bool,
    pub(super) owners: Owners,
}

/// Whom the copies belong to. The ID of a person on this machine means nothing in a guest, so the caller's own files
/// get the owner of their place there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Owners {
    /// Every file keeps its owner and its mode.
    Source,
    /// Root is copying. Files keep their owners, except for those of the user and group that have called `sudo`.
    Root { sudo: Option<(u32, u32)> },
    /// Another user is copying, and all files count as that user's.
    User,
}

impl Owners {
    pub(super) fn of_caller(keeps_owners: bool) -> Self {
        let id = |name| std::env::var(name).ok()?.parse::<u32>().ok();
        if keeps_owners {
            Self::Source
        } else if rustix::process::geteuid().is_root() {
            Self::Root { sudo: id("SUDO_UID").filter(|user| *user != 0).zip(id("SUDO_GID")) }
        } else {
            Self::User
        }
    }

    /// The owner that the caller's own files have in the archive, or an empty text.
    fn own(self) -> String {
        match self {
            Self::Source | Self::Root { sudo: None } => String::new(),
            Self::Root { sudo: Some((user, group)) } => format!("{user}:{group}"),
            Self::User => "0:0".to_owned(),
        }
    }
}

#[derive(Serialize)]
struct Report<'a> {
    service: &'a ServiceName,
    to: String,
    sent_bytes: u64,
    seconds: f64,
    warnings: Vec<String>,
}

pub(super) fn utf8(path: &Path) -> Result<&str, Failure> {
    path.to_str()
        .ok_or_else(|| Failure::new(exit::USAGE, format!("the path {} is not UTF-8", quoted_path(path))))
}

/// Returns the name that a source gets in an existing directory. It is empty if only the contents go there.
fn name_of_copy(source: &Path) -> &Path {
    let text = source.as_os_str().as_encoded_bytes();
    let last = text.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty());
    if last == Some(b".") {
        return Path::new("");
    }
    // The copy of a link's target has the name of the link.
    Path::new(source.file_name().unwrap_or_default())
}

/// Refuses sources of which one would replace the copy of another.
fn check_distinct(sources: &[&Path]) -> Result<(), Failure> {
    let mut names = BTreeSet::new();
    for name in sources.iter().map(|source| name_of_copy(source)) {
        if name != Path::new("") && !names.insert(name) {
            return Err(Failure::new(
                exit::USAGE,
                format!("several sources are named {}", quoted_path(name)),
            ));
        }
    }
    Ok(())
}

impl Upload<'_> {
    pub(super) fn run(&self, selection: &Selection, output: &Output) -> Result<u8, Failure> {
        let mut started = Instant::now();
        check_distinct(self.sources)?;
        let trees: Vec<Tree> =
            self.sources.iter().map(|source| Tree::named(source)).collect::<Result<_, _>>()?;
        let stager = Stager::new(Guest::new(selection.client()?, self.service.clone()), output)?;
        let mut destination = utf8(self.destination)?.to_owned();
        if self.sources.len() > 1 {
            destination = format!("{}/.", destination.trim_end_matches('/'));
        }
        let format = match self.container {
            Some(_) => compose::definition(&stager.guest).map(|_| Format::Basic("Docker"))?,
            None if stager.has_gnu_tar() => Format::Exact,
            None => Format::Basic("the guest's tar"),
        };
        // Without the programs that measure the room, a copy fails only when the disk is full.
        let place = if self.container.is_some() { "/data" } else { &destination };
        let mut room = stager.room(place, "").unwrap_or(Room::UNKNOWN);
        let mark = format!(".sustain-{:016x}", rand::random::<u64>());
        let last = stager.host.write(&mark, "")?;
        let mut parcels = Vec::new();
        for (source, tree) in self.sources.iter().zip(trees) {
            let parcel = Parcel::pack(&stager.host, tree, format, self.owners != Owners::User, Some(&last))?;
            room.take(parcel.size()).map_err(|failure| {
                Failure::new(exit::FAILURE, format!("cannot copy {}: {}", quoted_path(source), failure.error))
            })?;
            parcels.push((source, parcel));
        }
        for (source, parcel) in parcels {
            let mut warnings = parcel.omissions();
            let label = quoted_path(source);
            let sent_bytes = parcel.stream.bytes;
            let command = [
                // BusyBox would take its own shell for a plain `sh`, and that its own tar.
                "/bin/sh",
                "-c",
                RECEIVE,
                "cp",
                &destination,
                utf8(&parcel.tree.name)?,
                if parcel.tree.root().is_dir() { "directory" } else { "file" },
                utf8(name_of_copy(source))?,
                &mark,
                if self.replaces { "replace" } else { "keep" },
                if self.owners == Owners::Source { "source" } else { "existing" },
                if format == Format::Exact { "gnu" } else { "any" },
                self.container.unwrap_or_default(),
                &self.owners.own(),
            ];
            let part = Part { label, content: Content::Stream(parcel.stream.clone()) };
            let Answer { data: to, warnings: more } = stager.send(&command, &part)?;
            warnings.extend(more);
            for warning in &warnings {
                output.message(&format!("warning: {warning}"));
            }
            let seconds = started.elapsed().as_secs_f64();
            output.result(
                &Report { service: &self.service, to, sent_bytes, seconds, warnings },
                |report| {
                    let to = quoted_path(Path::new(&report.to));
                    format!("copied {} to {}:{to} in {}", part.label, report.service, text::seconds(seconds))
                },
            )?;
            started = Instant::now();
        }
        Ok(exit::SUCCESS)
    }
}
