//! `snapctl archive set` and `snapctl archive off`: change a node's archive settings.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use sustain_archive::{Keep, Location, Unpruned};
use sustain_node::config::Duration;
use sustain_node::operations::Failure;
use sustain_node::{ArchiveChange, ArchiveEffect, ArchiveSettings, exit, no_archive, routes};
use sustain_proto::human::{counted, escaped};

use super::access::{Access, node_settings, url_of};
use super::prune::table;
use super::upload::why_unpruned;
use crate::commands::key::export::write_recovery_file;
use crate::confirm::Confirm;
use crate::output::Output;
use crate::target::Selection;

/// Give this node an archive, or change its settings
///
/// The node checks that it can write there, and begins to upload. Settings that are not given stay as they are. The
/// archive records the retention for the whole cluster, and a change lists the snapshots that it gives up. The other
/// settings apply to this node only, and the credentials never leave it, so run the command on every node that can
/// run services.
///
/// Nobody can read an archive without the recovery file. A new location therefore needs --recovery-to, or an earlier
/// `snapctl key export --recovery` on any node.
///
/// Example: sudo snapctl archive set /mnt/nas/sustain --recovery-to /media/stick/home.recovery
///
/// Example: sudo snapctl archive set s3://backups/home --endpoint https://s3.example.org --credentials key.txt
///
/// Example: sudo snapctl archive set /mnt/usb/sustain --every 6h --keep-daily 90
#[derive(Debug, Args)]
pub(super) struct SetArgs {
    /// `s3://BUCKET/PREFIX` in an existing bucket, or a folder
    location: Option<PathBuf>,

    #[command(flatten)]
    access: Access,

    /// First write the cluster's recovery file to this new file, which must be kept away from the nodes
    #[arg(long, value_name = "FILE", conflicts_with = "dry_run")]
    recovery_to: Option<PathBuf>,

    /// Time between two uploads [default: 1h]
    #[arg(long, value_name = "DURATION")]
    every: Option<Duration>,

    /// Report a problem when the archive is older than this [default: three times --every, and at least 1h]
    #[arg(long, value_name = "DURATION")]
    stale_after: Option<Duration>,

    /// Keep the newest N snapshots in the archive [default: 3]
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,

    /// Keep a snapshot of each of the last N hours that have one [default: 24]
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,

    /// Keep a snapshot of each of the last N days that have one [default: 30]
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,

    /// Keep a snapshot of each of the last N weeks that have one [default: 0]
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,

    /// Keep a snapshot of each of the last N months that have one [default: 0]
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,

    /// Keep a snapshot of each of the last N years that have one [default: 0]
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,

    /// Run `snapctl drill --archive` for each service this often. Each drill downloads the whole service
    #[arg(long, value_name = "DURATION")]
    drill_every: Option<Duration>,

    /// End the scheduled drills
    #[arg(long, conflicts_with = "drill_every")]
    no_drills: bool,

    /// Only show the retention, and the snapshots that it would give up
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    confirm: Confirm,
}

pub(super) fn run(args: &SetArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let current = node_settings(selection)?;
    let location = location(args, current.as_ref().map(|current| &current.location))?;
    if let Some(file) = &args.recovery_to
        && std::path::absolute(file).is_ok_and(|file| file.starts_with(&location.url))
    {
        return Err(Failure::new(
            exit::USAGE,
            "the recovery file must not be inside the archive that it decrypts",
        )
        .with_hint("name a file on another disk, such as a USB stick"));
    }
    let mut settings = current.unwrap_or_else(|| ArchiveSettings::new(location.clone()));
    settings.location = location;
    settings.every = args.every.unwrap_or(settings.every);
    settings.stale_after = args.stale_after.or(settings.stale_after);
    settings.drill_every = if args.no_drills { None } else { args.drill_every.or(settings.drill_every) };
    let SetArgs { keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly, .. } = *args;
    let mut change = ArchiveChange {
        settings,
        keep_last,
        keep_hourly,
        keep_daily,
        keep_weekly,
        keep_monthly,
        keep_yearly,
        is_dry_run: true,
    };
    let mut effect = ArchiveEffect { keep: None, expiring: Vec::new() };
    if args.dry_run || change.names_retention() {
        effect = client.post(routes::CHANGE_ARCHIVE, &change)?;
    }
    if !effect.expiring.is_empty() {
        let count = counted(effect.expiring.len() as u64, "snapshot", "snapshots");
        output.message(&format!("warning: this retention gives up {count}:\n{}", table(&effect.expiring)));
        if !args.dry_run {
            args.confirm.ask("the next upload deletes them for good", output)?;
        }
    }
    if args.dry_run {
        report(&change, &effect, output)?;
        return Ok(exit::SUCCESS);
    }
    let mut code = exit::SUCCESS;
    if let Some(file) = &args.recovery_to {
        if !write_recovery_file(file, selection, output)?.missing.is_empty() {
            code = exit::PARTIAL;
        }
        output.message(&format!(
            "{} is the recovery file, so omit --recovery-to from now on\n\
             it decrypts every service: keep it secret, and away from the nodes",
            file.display()
        ));
    }
    change.is_dry_run = false;
    effect.keep = client.post(routes::CHANGE_ARCHIVE, &change)?.keep;
    report(&change, &effect, output)?;
    if args.location.is_some() || args.every.is_some() || args.stale_after.is_some() {
        output.message("note: give the other nodes that use this archive the same location and times");
    }
    Ok(code)
}

/// Describes a retention, to follow the word "keeps".
pub(super) fn kept(keep: Keep) -> String {
    let mut text =
        format!("the last {}, {} hourly, {} daily", keep.keep_last, keep.keep_hourly, keep.keep_daily);
    for (count, word) in
        [(keep.keep_weekly, "weekly"), (keep.keep_monthly, "monthly"), (keep.keep_yearly, "yearly")]
    {
        if count > 0 {
            text += &format!(", {count} {word}");
        }
    }
    text + " and all pinned snapshots"
}

fn report(change: &ArchiveChange, effect: &ArchiveEffect, output: &Output) -> Result<(), Failure> {
    let settings = &change.settings;
    let keep = effect.keep.unwrap_or(settings.keep);
    let value = json!({
        "location": settings.location.url,
        "every_ms": settings.every.as_millis(),
        "stale_after_ms": settings.stale_ms(),
        "drill_every_ms": settings.drill_every.map(Duration::as_millis),
        "keep_last": keep.keep_last,
        "keep_hourly": keep.keep_hourly,
        "keep_daily": keep.keep_daily,
        "keep_weekly": keep.keep_weekly,
        "keep_monthly": keep.keep_monthly,
        "keep_yearly": keep.keep_yearly,
        "prunes": effect.keep.is_some(),
        "expiring": effect.expiring,
        "dry_run": change.is_dry_run,
    });
    output.result(&value, |_| {
        let verb = if change.is_dry_run { "would archive" } else { "archives" };
        let mut text =
            format!("this node {verb} to {} every {}", escaped(&settings.location.url), settings.every);
        if let Some(every) = settings.drill_every {
            text += &format!(", and drills the archive every {every}");
        }
        match effect.keep {
            Some(keep) => format!("{text}\nthe archive keeps {}", kept(keep)),
            None => format!(
                "{text}\nthe archive has no recorded retention: {}",
                why_unpruned(Unpruned::UnknownRetention)
            ),
        }
    })
}

/// Another bucket or prefix stays on the current server, unless the options name another.
fn location(args: &SetArgs, current: Option<&Location>) -> Result<Location, Failure> {
    let Some(given) = &args.location else {
        return args.access.apply(current.ok_or_else(no_archive)?.clone());
    };
    let url = url_of(given)?;
    match current {
        Some(current) if url.starts_with(Location::S3_SCHEME) => {
            args.access.apply(Location { url, ..current.clone() })
        }
        _ => args.access.locate(given),
    }
}

pub(super) fn off(selection: &Selection, output: &Output) -> Result<u8, Failure> {
    selection.client()?.post(routes::SET_ARCHIVE, &None)?;
    output.result(&json!({ "location": null }), |_| {
        "this node no longer archives; nothing was deleted".to_owned()
    })?;
    Ok(exit::SUCCESS)
}
