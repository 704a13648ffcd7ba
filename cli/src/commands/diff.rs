//! `snapctl diff`: compares two snapshots.

use std::sync::Arc;

use clap::Args;
use serde::Serialize;
use sustain_base::error_chain;
use sustain_inspect::{
    DiffError, DiskDiff, FileChange, FileKind, FilesDiff, PartitionDiff, RegionDiff, Span, compare_disks,
};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::{counted, escaped};
use sustain_proto::{ServiceName, SnapshotId};

use crate::commands::files::opened::{Opened, exit_code};
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::progress::Bar;
use crate::target::Selection;
use crate::{snapshot_name, text};

/// Output limits without `--all`: ranges per region, files, and ranges per file.
const REGION_RANGES: usize = 8;
const FILES: usize = 20;
const FILE_RANGES: usize = 3;

/// Show the differences between two snapshots of a service
///
/// Lists the changed 4 KiB pages of each region, without reading chunks that both snapshots share. For an ext4 file
/// system in a region or in its MBR or GPT partitions, also lists the files whose blocks changed, by their names in the
/// later snapshot.
///
/// Example (changes in the latest snapshot): snapctl --store ./states diff mail@-1 mail@latest
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct DiffArgs {
    #[arg(help = snapshot_name::HELP)]
    before: String,

    /// Later snapshot, named in the same way
    after: String,

    /// Print all files and ranges instead of the first few (implied by --json)
    #[arg(long)]
    all: bool,
}

/// The command's result.
#[derive(Serialize)]
struct Differences {
    service: ServiceName,
    before: SnapshotId,
    after: SnapshotId,
    regions: Vec<DiskDiff>,
}

pub(crate) fn run(args: &DiffArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    // In this order, a name such as `web@-1` counts back from the snapshot that `web@latest` has brought about.
    let Opened { reader, mut is_current } = Opened::named(&args.after, selection, output)?;
    let after = Arc::new(reader);
    let before = if args.before == args.after {
        after.clone()
    } else {
        let opened = Opened::named(&args.before, selection, output)?;
        is_current &= opened.is_current;
        Arc::new(opened.reader)
    };
    let bar = Bar::new("diff", output.is_json());
    let compared = compare_disks(&before, &after, &bar);
    bar.finish();
    let regions = compared.map_err(|error| match &error {
        DiffError::Read(fault) => Failure::of(fault, fault.source.kind()),
        DiffError::Cancelled => Failure::new(exit::INTERRUPTED, "interrupted"),
        DiffError::Services { .. } => Failure::new(exit::USAGE, error_chain(&error))
            .with_hint("name two snapshots of the same service, such as mail@-1 and mail@latest"),
        _ => Failure::new(exit::FAILURE, error_chain(&error)),
    })?;
    let service = after.manifest().service.clone();
    let found = Differences { service, before: before.snapshot(), after: after.snapshot(), regions };
    output.result(&found, |found| describe(found, args.all))?;
    Ok(exit_code(is_current))
}

fn describe(found: &Differences, all: bool) -> String {
    let mut text = format!("{}, from {} to {}\n", found.service, found.before.short(), found.after.short());
    let limit = |some: usize| if all { usize::MAX } else { some };
    let ext4 = |files: &Option<FilesDiff>, problem: &Option<String>| match (files, problem) {
        (Some(files), _) => describe_files(files, limit(FILES), limit(FILE_RANGES)),
        (None, Some(problem)) => format!("  cannot parse its ext4 file system: {problem}\n"),
        (None, None) => String::new(),
    };
    for DiskDiff { region, partitions, .. } in &found.regions {
        text.push_str(&format!("{}: {}\n", region.region, summary(region)));
        text.push_str(&ranges(&region.ranges, limit(REGION_RANGES), "  "));
        text.push_str(&ext4(&region.ext4, &region.ext4_problem));
        for partition in partitions.iter().filter(|partition| partition.bytes_changed > 0) {
            text.push_str(&describe_partition(partition));
            text.extend(
                ext4(&partition.ext4, &partition.ext4_problem).lines().map(|line| format!("  {line}\n")),
            );
        }
    }
    text
}

fn describe_partition(partition: &PartitionDiff) -> String {
    let PartitionDiff { number, offset, bytes, bytes_changed, .. } = *partition;
    format!(
        "  partition {number} at {offset}: {}, {} changed\n",
        text::bytes(bytes),
        text::bytes(bytes_changed)
    )
}

fn summary(region: &RegionDiff) -> String {
    let size = match (region.bytes_before, region.bytes_after) {
        (Some(before), Some(after)) if before == after => text::bytes(after),
        (Some(before), Some(after)) => format!("{}, was {}", text::bytes(after), text::bytes(before)),
        (None, Some(after)) => format!("{}, new", text::bytes(after)),
        (Some(before), None) => format!("removed, was {}", text::bytes(before)),
        (None, None) => "nothing".to_owned(),
    };
    if region.pages_changed == 0 {
        return format!("{size}, unchanged");
    }
    format!(
        "{size}, {} changed ({}) in {}{}",
        counted(region.pages_changed, "page", "pages"),
        text::bytes(region.bytes_changed),
        counted(region.ranges.len() as u64, "range", "ranges"),
        if region.coarse { ", partly at chunk granularity" } else { "" },
    )
}

fn ranges(spans: &[Span], limit: usize, indent: &str) -> String {
    let mut text = String::new();
    for span in spans.iter().take(limit) {
        text.push_str(&format!("{indent}at {}, {}\n", span.offset, text::bytes(span.bytes)));
    }
    text.push_str(&more(spans.len(), limit, indent, "range", "ranges"));
    text
}

fn more(count: usize, limit: usize, indent: &str, one: &str, many: &str) -> String {
    match count.saturating_sub(limit) {
        0 => String::new(),
        left => format!("{indent}and {} more (--all)\n", counted(left as u64, one, many)),
    }
}

fn describe_files(files: &FilesDiff, limit: usize, range_limit: usize) -> String {
    let mut text = "  ext4, by file:\n".to_owned();
    for change in files.files.iter().take(limit) {
        text.push_str(&format!("    {}\n", describe_file(change)));
        text.push_str(&ranges(&change.ranges, range_limit, "      "));
    }
    text.push_str(&more(files.files.len(), limit, "    ", "file", "files"));
    let rest = [
        (files.unlisted_bytes, "of further files, too many to list"),
        (files.metadata_bytes, "of metadata"),
        (files.journal_bytes, "of the journal"),
        (files.free_bytes, "of free space"),
        (files.outside_bytes, "beyond the end of the file system"),
    ];
    for (bytes, what) in rest.into_iter().filter(|(bytes, _)| *bytes > 0) {
        text.push_str(&format!("    {} {what}\n", text::bytes(bytes)));
    }
    for problem in &files.problems {
        text.push_str(&format!("    cannot parse: {}\n", escaped(problem)));
    }
    text
}

fn describe_file(change: &FileChange) -> String {
    let path = match &change.path {
        Some(path) => escaped(path).into_owned(),
        None => format!("inode {}, in no directory", change.inode),
    };
    let kind = match change.kind {
        FileKind::File => "",
        FileKind::Folder => " (directory)",
        FileKind::Link => " (link)",
    };
    format!("{path}{kind}: {} of {}", text::bytes(change.bytes_changed), text::bytes(change.bytes))
}
