//! `snapctl archive set` and `snapctl archive off`: change a node's archive settings.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use sustain_archive::internal::Location;
use sustain_node::config::Duration;
use sustain_node::internal::{ArchiveSettings, exit, no_archive, routes};
use sustain_node::operations::Failure;
use sustain_proto::human::escaped;

use super::access::{Access, node_settings, url_of};
use crate::output::Output;
use crate::target::Selection;

/// Give this node an archive, or change its settings
///
/// The node checks that it can write there, and begins to upload. Settings that are not given stay as they are. They
/// apply to this node only, and the credentials never leave it, so run the same command on every node that can run
/// services.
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
}

pub(super) fn run(args: &SetArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let current = node_settings(selection)?;
    let location = location(args, current.as_ref().map(|current| &current.location))?;
    let is_first = current.is_none();
    let before = current.unwrap_or_else(|| ArchiveSettings::new(location.clone()));
    let settings = ArchiveSettings {
        location,
        every: args.every.unwrap_or(before.every),
        stale_after: args.stale_after.or(before.stale_after),
        keep_last: args.keep_last.unwrap_or(before.keep_last),
        keep_hourly: args.keep_hourly.unwrap_or(before.keep_hourly),
        keep_daily: args.keep_daily.unwrap_or(before.keep_daily),
    };
    client.post(routes::SET_ARCHIVE, &Some(settings.clone()))?;
    let ArchiveSettings { location, every, keep_last, keep_hourly, keep_daily, .. } = &settings;
    let value = json!({
        "location": location.url,
        "every_ms": every.as_millis(),
        "stale_after_ms": settings.stale_ms(),
        "keep_last": keep_last,
        "keep_hourly": keep_hourly,
        "keep_daily": keep_daily,
    });
    output.result(&value, |_| {
        format!(
            "this node archives to {} every {every}\n\
             the archive keeps the last {keep_last}, {keep_hourly} hourly, {keep_daily} daily and all pinned snapshots",
            escaped(&location.url)
        )
    })?;
    output.message("note: run the same command on the other nodes that use this archive");
    if is_first {
        output
            .message("note: the archive is unreadable without the file from `snapctl key export --recovery`");
    }
    Ok(exit::SUCCESS)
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
