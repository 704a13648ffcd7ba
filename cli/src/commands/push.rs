//! `snapctl push`: a snapshot from files.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;
use sustain_node::admin::PushCall;
use sustain_node::operations::{self, Failure, PushFiles, RegionFile};
use sustain_proto::human::counted;
use sustain_proto::{NodeId, RegionName, ServiceName};

use super::daemon_paths::DaemonPaths;
use super::wait::{Losses, Pushed, check_possible, until_safe};
use crate::args::EXIT_CODES;
use crate::output::Output;
use crate::progress::Bar;
use crate::text;
use crate::whereabouts::{Choice, Place};

/// Take a snapshot from files
///
/// Each file becomes a region of the snapshot; one that is written to meanwhile is refused. Only chunks that no earlier
/// snapshot of the service has are stored. Whoever knows what changed in a file says so by --changed, and then only
/// that is read. With --store the store is made if need be. Otherwise the node stores the snapshot, and it spreads in
/// the background; with --wait this command ends when it has.
///
/// A file may be a block device, which is read twice to detect concurrent writes.
///
/// Example: snapctl --store ./states push mail --region ram=ram.img --region disk0=disk.img
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct PushArgs {
    /// The service whose state it is
    service: ServiceName,

    /// A region's name and file (can be repeated)
    #[arg(long = "region", value_name = "NAME=FILE", required = true, value_parser = parse_region)]
    regions: Vec<RegionFile>,

    /// A region's name and a list of what changed in its file since the newest snapshot: on each line the offset and
    /// the length of a range, in bytes (can be repeated). Nothing else of the file is read: where the list is silent,
    /// the snapshot has what the newest one has, whatever the file holds. LIST may be a pipe, such as /dev/stdin
    #[arg(long = "changed", value_name = "NAME=LIST", value_parser = parse_region)]
    changed: Vec<RegionFile>,

    /// The snapshot that the lists count from: refuse the push if a newer one was pushed meanwhile
    #[arg(long, value_name = "SNAPSHOT", requires = "changed")]
    since: Option<String>,

    /// Wait until the snapshot survives so many losses of nodes besides that of the node that stores it: a number, or
    /// `durable` for the usual one
    #[arg(long, value_name = "LOSSES")]
    wait: Option<Losses>,

    /// For how long to wait; the snapshot stays and goes on spreading after that
    #[arg(long, value_name = "SECONDS", default_value_t = 60, requires = "wait")]
    timeout: u64,
}

fn parse_region(text: &str) -> Result<RegionFile, String> {
    let (name, path) = text.split_once('=').ok_or("it must be NAME=FILE, such as ram=memory.img")?;
    let name: RegionName = name.parse().map_err(|error| format!("{error}"))?;
    if path.is_empty() {
        return Err("the file's name is missing".to_owned());
    }
    Ok(RegionFile { name, path: path.into(), changed: None })
}

/// Gives each list to its region.
fn with_lists(mut regions: Vec<RegionFile>, lists: Vec<RegionFile>) -> Result<Vec<RegionFile>, Failure> {
    let mut pipes = BTreeSet::new();
    for RegionFile { name, path, .. } in lists {
        // The second reader would find the pipe empty, and an empty list means that nothing changed.
        let pipe = path.metadata().ok().filter(|found| found.file_type().is_fifo());
        if pipe.is_some_and(|pipe| !pipes.insert((pipe.dev(), pipe.ino()))) {
            return Err(Failure::new(2, format!("--changed names the pipe {} twice", path.display()))
                .with_hint("a pipe can be read only once: give each region its own list"));
        }
        let Some(region) = regions.iter_mut().find(|region| region.name == name) else {
            return Err(Failure::new(2, format!("--changed names {name}, which is no region of this push"))
                .with_hint(format!("give its file too: --region {name}=FILE")));
        };
        if region.changed.replace(path).is_some() {
            return Err(Failure::new(2, format!("--changed names {name} twice")));
        }
    }
    Ok(regions)
}

pub(crate) fn run(args: PushArgs, choice: &Choice, output: &Output) -> Result<u8, Failure> {
    let PushArgs { service, regions, changed, since, wait, timeout } = args;
    let regions = with_lists(regions, changed)?;
    let value = match choice.place(true)? {
        Place::Folder(_) if wait.is_some() => {
            return Err(Failure::new(2, "--wait takes a node: a folder has no other nodes to spread to")
                .with_hint("leave out --store, or --wait"));
        }
        Place::Folder(store) => {
            let bar = Bar::new("push", output.is_json());
            // A lone store has no nodes: its snapshots are of the node of no name.
            let lineage = operations::from_newest(NodeId::from_bytes([0; 32]));
            let files = PushFiles { service: &service, regions: &regions, since: since.as_deref() };
            let pushed = operations::push(&store, &files, &lineage, &bar);
            bar.finish();
            to_value(&pushed?)?
        }
        Place::Daemon(client) => {
            let mut paths = DaemonPaths::default();
            let regions = regions.iter().map(|region| for_daemon(region, &mut paths));
            let regions = regions.collect::<Result<Vec<_>, _>>()?;
            let query = operations::identity_query(regions.iter().flat_map(RegionFile::paths));
            wait.map_or(Ok(()), |losses| check_possible(&client, losses))?;
            let mut value: Value =
                client.post(&format!("/v1/push?{query}"), &PushCall { service, regions, since })?;
            if let Some(losses) = wait {
                let patience = Duration::from_secs(timeout);
                value["survives"] = until_safe(&client, pushed(&value)?, (losses, patience), output)?.into();
            }
            value
        }
    };
    for region in value["regions_left_out"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output.message(&format!(
            "warning: the snapshot before has a region {region}, and this one is without it: --region {region}=FILE"
        ));
    }
    output.result(&value, words)?;
    Ok(0)
}

fn pushed(value: &Value) -> Result<Pushed, Failure> {
    let no_answer = |_| Failure::new(1, "the node does not say which snapshot it has stored");
    Pushed::deserialize(value).map_err(no_answer)
}

fn for_daemon(region: &RegionFile, paths: &mut DaemonPaths) -> Result<RegionFile, Failure> {
    let RegionFile { name, path, changed } = region;
    let unreadable = |path: &Path, error| {
        Failure::new(1, format!("can't read {} for region {name}: {error}", path.display()))
            .with_hint("regions and lists are given as NAME=FILE, such as --region ram=memory.img")
    };
    let path = paths.file(path).map_err(|error| unreadable(path, error))?;
    let changed = changed.as_deref().map(|list| paths.list(list).map_err(|error| unreadable(list, error)));
    Ok(RegionFile { name: name.clone(), path, changed: changed.transpose()? })
}

/// A result as JSON, so that local and remote ones are printed alike.
pub(super) fn to_value(value: &impl serde::Serialize) -> Result<Value, Failure> {
    serde_json::to_value(value).map_err(|error| Failure::new(1, format!("can't make JSON: {error}")))
}

fn words(value: &Value) -> String {
    let number = |key: &str| value[key].as_u64().unwrap_or(0);
    let survives = match value["survives"].as_u64() {
        Some(losses) => format!(", survives {} besides the node's", counted(losses, "loss", "losses")),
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
