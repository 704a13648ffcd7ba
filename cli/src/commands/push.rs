//! `snapctl push`: creates a snapshot from files.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};
use serde::Deserialize;
use serde_json::Value;
use sustain_node::admin::PushCall;
use sustain_node::config::Config;
use sustain_node::exit;
use sustain_node::limits::CHANGED_LIST_BYTES_MAX;
use sustain_node::operations::{self, Failure, PushFiles, RegionFile, is_process_relative};
use sustain_node::routes::{self, CallerView};
use sustain_proto::human::counted;
use sustain_proto::{NodeId, RegionName, ServiceName};

use super::wait::{Losses, Pushed, check_possible, wait_until_durable};
use crate::exit_codes::EXIT_CODES;
use crate::install::{Handoff, is_root_at_installed_node};
use crate::output::{Output, to_value};
use crate::progress::Bar;
use crate::target::{Selection, Target};
use crate::{snapshot_name, text};

/// Create a snapshot from files
///
/// Each file becomes a region of the snapshot. The push fails if a file changes while it is read; a block device is
/// read twice to detect this. Only chunks that no earlier snapshot of the service contains are stored. With
/// --changed, only the listed ranges are read.
///
/// With --store, the store is created if necessary. Otherwise the node stores the snapshot and replicates it in the
/// background; use --wait to wait for replication. An installed node cannot read your files, so the command copies
/// them to /var/cache/sustain for the time of the push. It reads and copies them in full, even with --changed.
///
/// Example: snapctl --store ./states push mail --region ram=ram.img --region disk0=disk.img
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct PushArgs {
    /// Service name
    service: ServiceName,

    /// Region name and the file to read (can be repeated)
    #[arg(long = "region", value_name = "NAME=FILE", required = true)]
    #[arg(value_parser = OsStringValueParser::new().try_map(parse_region))]
    regions: Vec<RegionFile>,

    /// Read only the listed ranges of a region (can be repeated)
    ///
    /// Each line of LIST gives the offset and length, in bytes, of a range that changed since the newest snapshot.
    /// All other data is taken from that snapshot, regardless of the file's contents. LIST may be a pipe, such as
    /// /dev/stdin.
    #[arg(long = "changed", value_name = "NAME=LIST", value_parser = OsStringValueParser::new().try_map(parse_region))]
    changed: Vec<RegionFile>,

    /// Snapshot that the lists are relative to, named as for `rollback`; the push fails if a newer one exists
    #[arg(long, value_name = "SNAPSHOT", requires = "changed", allow_negative_numbers = true)]
    since: Option<String>,

    /// Wait until the snapshot survives the loss of this node and LOSSES others: a number, or `durable` for the
    /// default tolerance
    #[arg(long, value_name = "LOSSES")]
    wait: Option<Losses>,

    /// Stop waiting after this long; the snapshot is kept and replication continues
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = crate::sizes::timeout, requires = "wait")]
    timeout: Duration,
}

fn parse_region(text: OsString) -> Result<RegionFile, String> {
    let mut parts = text.as_bytes().splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
    let (name, path) = parts.next().zip(parts.next()).ok_or("expected NAME=FILE, such as ram=memory.img")?;
    let name: RegionName = name.to_string_lossy().parse().map_err(|error| format!("{error}"))?;
    if path.is_empty() {
        return Err("the file name is missing".to_owned());
    }
    Ok(RegionFile { name, path: path.into(), changed: None })
}

/// Attaches each list of changes to its region.
fn with_lists(mut regions: Vec<RegionFile>, lists: Vec<RegionFile>) -> Result<Vec<RegionFile>, Failure> {
    let mut pipes = BTreeSet::new();
    for RegionFile { name, path, .. } in lists {
        // The second reader would find the pipe empty, and an empty list means that nothing changed.
        let pipe = path.metadata().ok().filter(|found| found.file_type().is_fifo());
        if pipe.is_some_and(|pipe| !pipes.insert((pipe.dev(), pipe.ino()))) {
            return Err(Failure::new(
                exit::USAGE,
                format!("--changed names the pipe {} twice", path.display()),
            )
            .with_hint("a pipe can be read only once: give each region its own list"));
        }
        let Some(region) = regions.iter_mut().find(|region| region.name == name) else {
            return Err(Failure::new(
                exit::USAGE,
                format!("--changed names {name}, which is not a region of this push"),
            )
            .with_hint(format!("give its file too: --region {name}=FILE")));
        };
        if region.changed.replace(path).is_some() {
            return Err(Failure::new(exit::USAGE, format!("--changed names {name} twice")));
        }
    }
    Ok(regions)
}

pub(crate) fn run(args: PushArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let PushArgs { service, regions, changed, since, wait, timeout } = args;
    let since = since.map(|name| snapshot_name::absolute(selection, &name)).transpose()?;
    let regions = with_lists(regions, changed)?;
    for warning in regions.iter().filter_map(|region| crate::image_lock::warning(&region.path)) {
        output.message(&format!("warning: {warning}, unless that VM is paused"));
    }
    let value = match selection.target(true)? {
        Target::Store(_) if wait.is_some() => {
            return Err(Failure::new(
                exit::USAGE,
                "--wait requires a node: a standalone store does not replicate",
            )
            .with_hint("omit --store or --wait"));
        }
        Target::Store(store) => {
            let bar = Bar::new("push", output.is_json());
            // A standalone store has no node, so its snapshots use the all-zero node ID.
            let lineage = operations::from_newest(NodeId::from_bytes([0; 32]));
            let files = PushFiles { service: &service, regions: &regions, since: since.as_deref() };
            let pushed = operations::push(&store, &files, &lineage, &bar);
            bar.finish();
            to_value(&pushed?)?
        }
        Target::Daemon(client) => {
            let mut paths = DaemonPaths::new(&selection.load_config()?.1)?;
            let regions = regions.iter().map(|region| for_daemon(region, &mut paths));
            let regions = regions.collect::<Result<Vec<_>, _>>()?;
            let view = CallerView::of(regions.iter().flat_map(RegionFile::paths));
            wait.map_or(Ok(()), |losses| check_possible(&client, losses))?;
            let call = PushCall { service, regions, since };
            let posted = client.post(routes::PUSH.query(&view).untyped(), &call);
            let mut value: Value = posted.map_err(|failure| paths.with_original_names(failure))?;
            if let Some(losses) = wait {
                value["survives"] =
                    wait_until_durable(&client, pushed(&value)?, (losses, timeout), output)?.into();
            }
            value
        }
    };
    for region in value["regions_left_out"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output.message(&format!(
            "warning: the previous snapshot has a region {region} that this one lacks; add it with --region \
             {region}=FILE"
        ));
    }
    output.result(&value, describe)?;
    Ok(exit::SUCCESS)
}

fn pushed(value: &Value) -> Result<Pushed, Failure> {
    let no_answer = |_| Failure::new(exit::FAILURE, "the node did not report which snapshot it stored");
    Pushed::deserialize(value).map_err(no_answer)
}

fn for_daemon(region: &RegionFile, paths: &mut DaemonPaths) -> Result<RegionFile, Failure> {
    let RegionFile { name, path, changed } = region;
    let unreadable = |path: &Path, error| {
        Failure::new(exit::FAILURE, format!("cannot read {} for region {name}: {error}", path.display()))
            .with_hint("regions and lists are given as NAME=FILE, such as --region ram=memory.img")
    };
    let path = paths.file(path).map_err(|error| unreadable(path, error))?;
    let changed = changed.as_deref().map(|list| paths.list(list).map_err(|error| unreadable(list, error)));
    Ok(RegionFile { name: name.clone(), path, changed: changed.transpose()? })
}

fn describe(value: &Value) -> String {
    let number = |key: &str| value[key].as_u64().unwrap_or(0);
    let survives = match value["survives"].as_u64() {
        Some(losses) => format!(", survives {} besides that of this node", counted(losses, "loss", "losses")),
        None => String::new(),
    };
    format!(
        "snapshot {} (number {}): {} in, {} new in {}, {} changed, {}{survives}",
        value["snapshot"].as_str().unwrap_or("?"),
        number("seq"),
        text::bytes(number("bytes_in")),
        text::bytes(number("bytes_new")),
        counted(number("chunks_new"), "chunk", "chunks"),
        counted(number("chunks_changed"), "chunk", "chunks"),
        text::seconds(value["seconds"].as_f64().unwrap_or(0.0)),
    )
}

/// Translates paths for the daemon, which has its own working directory and file descriptors.
///
/// Holds the descriptors that translated paths refer to, so it must outlive the request.
#[derive(Debug)]
struct DaemonPaths {
    shared: Vec<OwnedFd>,
    /// Set if the daemon is confined, and can read only copies.
    handoff: Option<Handoff>,
}

impl DaemonPaths {
    fn new(config: &Config) -> Result<Self, Failure> {
        let handoff = is_root_at_installed_node(config).then(Handoff::new).transpose();
        let unusable = |error| {
            Failure::new(exit::FAILURE, format!("cannot create a directory for the daemon's copies: {error}"))
        };
        Ok(Self { shared: Vec::new(), handoff: handoff.map_err(unusable)? })
    }

    fn with_original_names(&self, failure: Failure) -> Failure {
        match &self.handoff {
            Some(handoff) => Failure { error: handoff.with_original_names(&failure.error), ..failure },
            None => failure,
        }
    }

    /// The path by which the daemon can open an existing file.
    fn file(&mut self, path: &Path) -> io::Result<PathBuf> {
        if let Some(handoff) = &mut self.handoff {
            return handoff.copy(path);
        }
        let path = std::path::absolute(path)?;
        let file = rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        // A request is JSON, which cannot hold a path that is not UTF-8.
        Ok(if is_process_relative(&path) || path.to_str().is_none() { self.share(file) } else { path })
    }

    /// Like [`Self::file`], for a list of changes. A stream is copied, because the daemon reads the list again when
    /// it retries.
    fn list(&mut self, path: &Path) -> io::Result<PathBuf> {
        if path.metadata()?.is_file() {
            return self.file(path);
        }
        let mut copy = File::from(memfd_create("changed", MemfdFlags::CLOEXEC)?);
        // The extra byte makes the daemon refuse an overlong list instead of using a truncated one.
        io::copy(&mut File::open(path)?.take(CHANGED_LIST_BYTES_MAX + 1), &mut copy)?;
        let path = self.share(copy.into());
        self.handoff.as_mut().map_or(Ok(path.clone()), |handoff| handoff.copy(&path))
    }

    fn share(&mut self, file: OwnedFd) -> PathBuf {
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        self.shared.push(file);
        path.into()
    }
}
