//! `snapctl recover`: makes a new cluster of one node from a recovery file and a surviving store or an archive.
//!
//! The configuration is written last, so an interrupted run leaves no node and can be repeated.

mod completion;
mod copy;
mod doubt;
mod download;
mod survey;

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use sustain_archive::{Bucket, Options, is_archive_folder};
use sustain_gossip::NodeKey;
use sustain_node::config::{NodeConfig, save_secrets};
use sustain_node::definitions::RecoveryFile;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::Details;
use sustain_proto::address::Address;
use sustain_proto::human::{decode_text, quoted_path};

use super::archive::access::{Access, is_url, read_all, warn_of_damage};
use super::key::export::write_receipt;
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::install::{
    Addresses, CONFIG, Installation, NodeOptions, PORT, STATE, Started, machine_name, parse_address,
    parse_host,
};
use crate::output::Output;
use crate::target::{Selection, check_mounted};
use completion::{Incomplete, write_unrecovered};
use copy::failed;
use download::{Download, Plan, Shortfall, keep_packs};
use survey::{Found, Outcome};
use sustain_base::{error_chain, replace_file};

/// The election priority of the new node, which is that of a cluster's first one.
const PRIORITY: u32 = 1_000;

/// The directory into which the store is copied, before it gets its name.
const STAGING: &str = "store.recovering";

/// The directory in which the packs of an interrupted download wait for the next one.
const DOWNLOADS: &str = "store.downloads";

/// The files of an earlier node that would tie the new one to the old members.
const IDENTITY: [&str; 4] = ["node.key", "node.roster", "node.invitations", "node.addresses"];

/// Rebuild a cluster from a recovery file, and one surviving store or an archive
///
/// Use this when all nodes are lost. The store may be that of any node but a witness; its
/// configuration and key are not needed. The recovery file comes from `snapctl key export --recovery`.
///
/// This machine becomes the only node of a new cluster, and resumes each service from its newest snapshot. A
/// synchronous service from a store waits until you run `snapctl service take-over NAME --accept-data-loss`. Add
/// further machines with `snapctl invite` and `snapctl join`. The former nodes cannot take part: if any of them comes
/// back, the services run twice.
///
/// The store is copied to /var/lib/sustain/store, unless it is there already, and the node is installed and started
/// as by `snapctl init`. With --dir, the command installs nothing. It exits with 3 if some service is not recovered,
/// or if the installed node lacks a consent that a service needs.
///
/// From an archive, it also brings back the pinned snapshots, and an interrupted download resumes when the command is
/// repeated. For a damaged service, it names the newest snapshot that is intact. To add that one, stop the recovered
/// node, and repeat the command with --snapshot.
///
/// Example: sudo snapctl recover home.recovery --from /mnt/old/var/lib/sustain/store
///
/// Example: sudo snapctl recover home.recovery --from s3://backups/home --region eu-west-1 --credentials key.txt
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct RecoverArgs {
    /// Recovery file, or `-` for standard input
    file: PathBuf,

    /// The surviving store or its node's directory, or an archive: `s3://BUCKET/PREFIX` or a folder
    #[arg(long, value_name = "SOURCE")]
    from: PathBuf,

    #[command(flatten)]
    access: Access,

    /// Recover only this snapshot of an archive, such as `mail@2027-03-01` (can be repeated for other services)
    /// [default: the latest of each service]
    #[arg(long)]
    snapshot: Vec<String>,

    /// Leave the pinned snapshots in the archive, so that the services start sooner
    #[arg(long)]
    no_pins: bool,

    /// Write the node's files to this directory, instead of installing it
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Node name [default: this machine's host name]
    #[arg(long)]
    name: Option<String>,

    /// IP address or host name at which other nodes reach this one (can be repeated) [default: the address of the
    /// default route, port 7411]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_host)]
    address: Vec<Address>,

    /// UDP address to listen on [default: all IPv4 and IPv6 addresses, unless the node's is on loopback]
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_address)]
    listen: Option<SocketAddr>,

    /// Failure domain, such as `upstairs`: use one label for nodes that can fail together
    #[arg(long, value_name = "LABEL", default_value = "")]
    domain: String,

    #[command(flatten)]
    node: NodeOptions,

    #[command(flatten)]
    confirm: Confirm,
}

/// Where the snapshots come from.
enum Source<'a> {
    Store(PathBuf),
    Archive(Plan<'a>, Download<'a>),
}

pub(crate) fn run(args: RecoverArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    selection.reject_options("recover")?;
    let file = read_recovery_file(&args.file)?;
    check_mounted(args.dir.as_deref().unwrap_or(Path::new(STATE)))?;
    if is_url(&args.from) || is_archive_folder(&args.from)? {
        let bucket = Bucket::open(&args.access.locate(&args.from)?, Options::default())?;
        let listing = read_all(&bucket)?;
        warn_of_damage(&listing, output);
        let plan = Plan::new(&listing, file.keys(), &args.snapshot, output)?;
        let directory = args.dir.as_deref().unwrap_or(Path::new(STATE));
        let download = Download {
            keys: file.keys(),
            kept: &directory.join(DOWNLOADS),
            wants_pins: !args.no_pins,
            merging: file.services().filter(|it| it.merge.is_some()).map(|it| it.name.clone()).collect(),
            output,
        };
        let config =
            args.dir.as_ref().map_or_else(|| CONFIG.into(), |directory| directory.join("config.toml"));
        return match Incomplete::find(directory, config, &plan) {
            Some(node) if !args.snapshot.is_empty() => node.complete(&plan, &download, &file),
            _ => recover(&args, &file, &Source::Archive(plan, download), output),
        };
    }
    if let Some(archive) = args.from.canonicalize().ok().as_deref().and_then(Path::parent)
        && is_archive_folder(archive)?
        && args.from.join("manifests").is_dir()
        && !args.from.join("keys").exists()
    {
        let what = format!("{} is only one service of an archive", args.from.display());
        return Err(Failure::new(exit::USAGE, what).with_hint(format!("use --from {}", quoted_path(archive))));
    }
    let store = copy::find_store(&args.from)?;
    if !args.snapshot.is_empty() {
        return Err(Failure::new(exit::USAGE, "--snapshot applies only to an archive")
            .with_hint("a store is recovered with all its snapshots; use `snapctl rollback` afterwards"));
    }
    copy::refuse_running(&store)?;
    for path in survey::definitions(&store, &file)?.damaged() {
        output.message(&format!("warning: {} is damaged, so the key in it is lost", path.display()));
    }
    recover(&args, &file, &Source::Store(store), output)
}

fn recover(
    args: &RecoverArgs,
    file: &RecoveryFile,
    source: &Source<'_>,
    output: &Output,
) -> Result<u8, Failure> {
    let addresses = Addresses::new(&args.address, args.listen, PORT, output)?;
    let details = details(args, &addresses)?;
    let installation = args.dir.is_none().then(|| Installation::begin(&args.node)).transpose()?;
    if installation.is_some() {
        addresses.check()?;
    }
    let directory = args.dir.as_deref().unwrap_or(Path::new(STATE));
    let is_in_place = check_directory(directory, source)?;
    let consequence =
        "the former nodes cannot join the recovered cluster, and its services run twice if they return";
    args.confirm.ask(consequence, output)?;
    let look = |store: &Path| {
        let stored = survey::definitions(store, file)?;
        Ok((survey::services(store, &args.from, file, &stored)?, stored))
    };
    let ((mut found, stored), shortfall) = if is_in_place {
        (look(&directory.join("store"))?, Shortfall::default())
    } else {
        stage(source, directory, output, look)?
    };
    survey::add_losses(&mut found, &shortfall.services);
    let lost = shortfall.services.iter().filter(|loss| loss.outcome != Outcome::OtherCluster);
    let left_out = if let Source::Archive(plan, _) = source { plan.left_out() } else { Vec::new() };
    write_unrecovered(directory, &lost.map(|loss| loss.service.clone()).chain(left_out).collect())?;
    stored.postpone_purges(&directory.join("store"))?;
    let is_kept = |name: &_| {
        !stored.list().any(|it| it.name == *name)
            && found.iter().any(|it| it.service == *name && it.outcome == Outcome::Resumes)
    };
    let own = write_secrets(directory, file, details)?;
    let text = file.configuration(&own, addresses.listen(own.address, &[]), &addresses.further, is_kept);
    let text = text.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    for found in &mut found {
        found.needs_allow = &stored.consents(&found.service) - &args.node.allowed();
    }
    let mut config = directory.join("config.toml");
    replace_file(&config, text.as_bytes()).map_err(failed("write", &config))?;
    let started = installation.map(Installation::finish).transpose()?;
    config = started.as_ref().map_or(config, |started| started.config.clone());
    report(file, &own, &config, started.as_ref(), &found, output)?;
    if found.iter().any(|it| it.fallback.is_some()) {
        output.message(
            "hint: to add a service, stop the node, and repeat this command with only its --snapshot",
        );
    }
    if matches!(source, Source::Archive(..)) {
        output.message("note: the new node archives nothing until you run `snapctl archive set`");
    }
    let is_partial = shortfall.lacks_pins || found.iter().any(|it| it.falls_short(started.is_some()));
    Ok(if is_partial { exit::PARTIAL } else { exit::SUCCESS })
}

fn report(
    file: &RecoveryFile,
    own: &NodeConfig,
    config: &Path,
    started: Option<&Started>,
    found: &[Found],
    output: &Output,
) -> Result<(), Failure> {
    let value = json!({
        "cluster": file.cluster(),
        "name": own.name,
        "id": own.id,
        "address": own.address,
        "config": config.to_string_lossy(),
        "services": found,
    });
    output.result(&value, |_| {
        let by_hand = || format!("start it with: snapctl node --config {}\n", quoted_path(config));
        let table = survey::describe(found);
        let next = started.map_or_else(by_hand, Started::describe);
        format!(
            "{table}\n{} at {} is the only node of cluster {}\n{next}nothing is replicated until you add a machine \
             with `snapctl invite`",
            own.name,
            own.address,
            file.cluster()
        )
    })
}

pub(super) fn read_recovery_file(path: &Path) -> Result<RecoveryFile, Failure> {
    let source: Box<dyn Read> = match path.to_str() {
        Some("-") => Box::new(io::stdin()),
        _ => Box::new(File::open(path).map_err(failed("read", path))?),
    };
    let mut bytes = Vec::new();
    source.take(RecoveryFile::BYTES_MAX).read_to_end(&mut bytes).map_err(failed("read", path))?;
    let parsed =
        decode_text(&bytes).map_err(|_| "it is not text").and_then(|text| RecoveryFile::parse(&text));
    parsed.map_err(|reason| {
        Failure::new(exit::USAGE, format!("{} is not a recovery file: {reason}", path.display())).with_hint(
            "use the whole file that `snapctl key export --recovery` wrote, up to the line `check`",
        )
    })
}

fn details(args: &RecoverArgs, addresses: &Addresses) -> Result<Details, Failure> {
    let details = Details {
        name: args.name.clone().map_or_else(machine_name, Ok)?,
        address: addresses.first_or_default()?,
        domain: args.domain.clone(),
        priority: PRIORITY,
    };
    details.check().map_err(|error| Failure::new(exit::USAGE, error.to_string()))?;
    Ok(details)
}

/// Refuses a directory with a node or another store. Returns whether it contains the surviving store.
fn check_directory(directory: &Path, source: &Source<'_>) -> Result<bool, Failure> {
    let (config, store) = (directory.join("config.toml"), directory.join("store"));
    if config.symlink_metadata().is_ok() {
        let hint = match source {
            Source::Store(_) => "move that configuration away, or choose another --dir",
            Source::Archive(..) => {
                "to add to a recovered node, name only services that it lacks with --snapshot; to recover again, \
                 choose another --dir"
            }
        };
        return Err(
            Failure::new(exit::FAILURE, format!("{} already exists", config.display())).with_hint(hint)
        );
    }
    match store.canonicalize() {
        Ok(store) if matches!(source, Source::Store(surviving) if *surviving == store) => Ok(true),
        Ok(_) => Err(Failure::new(exit::FAILURE, format!("{} already exists", store.display())).with_hint(
            format!("move it away, or continue an interrupted recovery with --from {}", quoted_path(&store)),
        )),
        Err(_) => Ok(false),
    }
}

/// Copies or downloads the store into the directory, and keeps the copy if `look` accepts it.
fn stage<T>(
    source: &Source<'_>,
    directory: &Path,
    output: &Output,
    look: impl FnOnce(&Path) -> Result<T, Failure>,
) -> Result<(T, Shortfall), Failure> {
    let (staging, store, is_new) = (directory.join(STAGING), directory.join("store"), !directory.exists());
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(failed("create", directory))?;
    let overlaps = |path: &Path| match source {
        Source::Store(surviving) => path.canonicalize().is_ok_and(|path| path.starts_with(surviving)),
        Source::Archive(..) => false,
    };
    let outcome = if overlaps(directory) || overlaps(&staging) {
        Err(Failure::new(exit::USAGE, "cannot copy the store into itself").with_hint("choose another --dir"))
    } else {
        discard(source, &staging)?;
        let filled = match source {
            Source::Store(surviving) => {
                copy::copy_store(surviving, &staging, output).map(|()| Shortfall::default())
            }
            Source::Archive(plan, download) => download.run(plan, &staging),
        };
        let found = filled.and_then(|shortfall| Ok((look(&staging)?, shortfall)));
        let kept = found
            .and_then(|found| fs::rename(&staging, &store).map(|()| found).map_err(failed("create", &store)));
        discard(source, &staging)?;
        let downloads = directory.join(DOWNLOADS);
        if kept.is_ok() {
            let _ = fs::remove_dir_all(downloads);
        } else if downloads.exists() {
            output.message(&format!("note: {} keeps the download for the next attempt", downloads.display()));
        }
        kept
    };
    if outcome.is_err() && is_new {
        let _ = fs::remove_dir(directory);
    }
    outcome
}

/// Removes the unfinished store that a failed or killed run has left, and keeps the packs that it has downloaded.
fn discard(source: &Source<'_>, staging: &Path) -> Result<(), Failure> {
    if let Source::Archive(_, download) = source {
        keep_packs(staging, download.kept)?;
    }
    match fs::remove_dir_all(staging) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", staging)(error)),
        _ => Ok(()),
    }
}

/// Writes a new identity and the recovered secrets. Files that are in the way get a numbered suffix.
fn write_secrets(directory: &Path, file: &RecoveryFile, details: Details) -> Result<NodeConfig, Failure> {
    let set_aside = |name: &str| {
        let (path, exists) = (directory.join(name), |path: &Path| path.symlink_metadata().is_ok());
        let free = (1..=u16::MAX)
            .map(|number| directory.join(format!("{name}.old-{number}")))
            .find(|it| !exists(it));
        if let Some(free) = free.filter(|_| exists(&path)) {
            fs::rename(&path, free).map_err(failed("rename", &path))?;
        }
        Ok::<_, Failure>(path)
    };
    IDENTITY.into_iter().try_for_each(|name| set_aside(name).map(drop))?;
    let key = NodeKey::generate().and_then(|key| key.save(&directory.join(IDENTITY[0])).map(|()| key));
    let key = key.map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
    let own = file.keys().services.iter().map(|(service, secrets)| (Some(service), secrets));
    for (service, secrets) in own.chain([(None, &file.keys().secrets)]) {
        if let Some(secrets) = secrets {
            let path = set_aside(&RecoveryFile::secret_file(service))?;
            save_secrets(&path, secrets).map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
        }
    }
    write_receipt(&directory.join(IDENTITY[0]), file)?;
    let Details { name, address, domain, priority } = details;
    Ok(NodeConfig { name, id: key.node_id(), address, priority, domain })
}
