//! `snapctl cp`: copies a guest's files to this machine, or the other way.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Arg, Args};
use serde::Serialize;
use sustain_inspect::{CopyOptions, FileError, copy, stream};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::{counted, quoted_path};

use super::opened::exit_code;
use super::report::{self, Origin, Reported};
use super::source::{Location, SourceArgs, location_or_file, parse_location};
use super::upload::{Owners, Upload};
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::progress::Bar;
use crate::target::Selection;
use crate::text;

/// Copy a file or directory out of a snapshot, or into a running service
///
/// Reads ext2, ext3 and ext4 from the snapshot's disk, without a mount or a running guest. Links in PATH are followed
/// within the guest, and those below it are copied as links. The copy keeps hard links, holes, times, permissions and
/// users' extended attributes, and for root also owners and ACLs. A warning names whatever it leaves out. Nothing is
/// written outside DEST. If the copy may lack files, a partition or recent writes, the command exits with 3.
///
/// With a local source and SERVICE:/PATH as DEST, the files go into the running guest, which needs qemu-guest-agent and
/// tar. They appear there when all have arrived. As with `docker cp`, DIR/. stands for the contents of a directory.
///
/// Example: snapctl cp --container webserver scan.pdf paperless:/usr/src/paperless/consume
///
/// Example: snapctl cp web@before-upgrade:/etc/nginx ./nginx
///
/// Example: snapctl cp --archive 'web@20d ago:/etc/aliases' .
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
#[command(mut_args(accept_local_source))]
pub(crate) struct CpArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// Path of the copy, an existing directory to put it in, or - to write a file to standard output; further sources
    /// can come before it
    #[arg(value_name = "DEST", required = true)]
    destination: Vec<PathBuf>,

    /// Replace existing files, and add to existing directories
    #[arg(long, short)]
    force: bool,

    /// Keep numeric owners, groups and ACLs, as root does by default; into a guest, also for the caller's own files,
    /// and with the modes of the source
    #[arg(long)]
    keep_owners: bool,

    /// Copy into the container of this service of the Compose file, or of PROJECT/NAME
    #[arg(long, short, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    container: Option<String>,
}

fn accept_local_source(argument: Arg) -> Arg {
    if argument.get_id() != "location" {
        return argument;
    }
    argument.value_parser(OsStringValueParser::new().map(location_or_file))
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    origin: Origin,
    path: String,
    to: String,
    files: u64,
    folders: u64,
    links: u64,
    data_bytes: u64,
    warnings: Vec<Reported>,
    warning_count: u64,
    problems: Vec<Reported>,
    problem_count: u64,
    seconds: f64,
}

pub(crate) fn run(args: &CpArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let Some((destination, more)) = args.destination.split_last() else {
        return Err(Failure::new(exit::USAGE, "the destination is missing"));
    };
    let first = &args.source.location;
    let Some(path) = &first.path else {
        return copy_in(args, more, destination, selection, output);
    };
    let is_in_service = parse_location(destination.into()).is_ok_and(|it| it.path.is_some());
    if is_in_service && !destination.parent().is_some_and(Path::is_dir) {
        return Err(Failure::new(exit::USAGE, "`cp` does not copy from a snapshot into a service")
            .with_hint("`snapctl restore` puts files back in their place"));
    }
    if args.container.is_some() {
        return Err(Failure::new(exit::USAGE, "--container applies only to a copy into a service")
            .with_hint(
                "a snapshot has the volumes under /data/docker/volumes, and the mounts under /data/files",
            ));
    }
    let mut paths = vec![path.clone()];
    for source in more {
        match parse_location(source.clone().into()) {
            Ok(Location { snapshot, path: Some(path), .. }) if snapshot == first.snapshot => paths.push(path),
            _ => return Err(Failure::new(exit::USAGE, "all sources must be paths in the same snapshot")),
        }
    }
    if !more.is_empty() && !destination.is_dir() {
        let what = format!("several sources need a directory, and {} is none", quoted_path(destination));
        return Err(Failure::new(exit::USAGE, what));
    }
    if more.is_empty() && destination.as_os_str() == "-" {
        return print(&args.source, path, selection, output);
    }
    let mut started = Instant::now();
    args.source.read(selection, output, |file_system, origin| {
        let keeps_owners = args.keep_owners || rustix::process::geteuid().is_root();
        let options = CopyOptions { replaces: args.force, keeps_owners };
        let mut code = exit_code(origin.current);
        for path in &paths {
            let bar = Bar::without_total("copy", output.is_json());
            let copied = copy(file_system, path, destination, options, &bar);
            bar.finish();
            let copied = copied.map_err(|error| report::failure(path, &error, &origin))?;
            let report = Report {
                origin: origin.clone(),
                path: path.display().to_string(),
                to: copied.path.display().to_string(),
                files: copied.files,
                folders: copied.directories,
                links: copied.links,
                data_bytes: copied.data_bytes,
                warnings: report::remarks(&copied.warnings, "warning", output),
                warning_count: copied.warnings.count,
                problems: report::remarks(&copied.problems, "error", output),
                problem_count: copied.problems.count,
                seconds: started.elapsed().as_secs_f64(),
            };
            output.result(&report, |report| describe(report, &copied.path))?;
            if report.problem_count > 0 {
                code = exit::PARTIAL;
            }
            started = Instant::now();
        }
        Ok(code)
    })
}

/// Handles sources that are not paths in a snapshot. `more` has those after the first.
fn copy_in(
    args: &CpArgs,
    more: &[PathBuf],
    destination: &Path,
    selection: &Selection,
    output: &Output,
) -> Result<u8, Failure> {
    let source = &args.source.location.text;
    let Ok(Location { snapshot, path: Some(path), .. }) = parse_location(destination.into()) else {
        parse_location(source.clone()).map_err(|what| Failure::new(exit::USAGE, what))?;
        return Err(Failure::new(exit::USAGE, "the source has no path in the guest").with_hint(
            "add one, as in web@latest:/etc; to run a copy of a service on another node, use `snapctl copy`",
        ));
    };
    let service = snapshot.parse().ok().filter(|_| !args.source.has_options()).ok_or_else(|| {
        Failure::new(exit::USAGE, "files can be copied only into a running service, and not into a snapshot")
            .with_hint("name it as in web:/etc, without --partition, --region or --archive")
    })?;
    let mut sources = vec![Path::new(source)];
    sources.extend(more.iter().map(PathBuf::as_path));
    let upload = Upload {
        sources: &sources,
        service,
        destination: &path,
        container: args.container.as_deref(),
        replaces: args.force,
        owners: Owners::of_caller(args.keep_owners),
    };
    upload.run(selection, output)
}

fn print(source: &SourceArgs, path: &Path, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if output.is_json() {
        return Err(Failure::new(
            exit::USAGE,
            "the destination - prints raw bytes and does not support JSON",
        )
        .with_hint("omit --json, or name a path"));
    }
    source.read(selection, output, |file_system, origin| {
        match stream(file_system, path, &mut output.data()?) {
            Ok(()) => Ok(exit_code(origin.current)),
            Err(FileError::Write(error)) => Err(Output::write_failure(&error)),
            Err(error) => Err(report::failure(path, &error, &origin)),
        }
    })
}

fn describe(report: &Report, to: &Path) -> String {
    let mut text = format!(
        "copied {}, {} and {} from {} to {}: {} of data, {}",
        counted(report.files, "file", "files"),
        counted(report.folders, "directory", "directories"),
        counted(report.links, "link", "links"),
        report.origin.describe(),
        quoted_path(to),
        text::bytes(report.data_bytes),
        text::seconds(report.seconds),
    );
    if report.problem_count > 0 {
        text += &format!("\nthe copy is incomplete: {}", counted(report.problem_count, "error", "errors"));
    }
    text
}
