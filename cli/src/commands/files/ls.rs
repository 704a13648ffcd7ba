//! `snapctl ls`: lists a directory of a guest.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde::Serialize;
use sustain_inspect::{FileInfo, InodeKind};
use sustain_node::operations::Failure;
use sustain_proto::human::quoted;

use super::opened::exit_code;
use super::report::{self, Origin, Reported};
use super::source::SourceArgs;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// List a guest's files in a snapshot
///
/// Reads ext2, ext3 and ext4 from the snapshot's disk, without a mount or a running guest. Without a path, it lists the
/// top directory. Names are quoted as for a shell. To list services or snapshots, use `snapctl service ls` or `snapctl
/// log`. The command exits with 3 if the list may lack files or recent writes.
///
/// Example: snapctl ls --long 'web@2h ago:/etc/nginx'
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// Also show the snapshot, and each file's mode, links, owner, group, size, time and target
    #[arg(long, short)]
    long: bool,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    origin: Origin,
    path: String,
    entries: Vec<Entry>,
    problems: Vec<Reported>,
    problem_count: u64,
}

#[derive(Serialize)]
struct Entry {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name_base64: Option<String>,
    kind: InodeKind,
    inode: u32,
    mode: u16,
    links: u16,
    uid: u32,
    gid: u32,
    bytes: u64,
    modified_ms: i64,
    target: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target_base64: Option<String>,
}

pub(crate) fn run(args: &LsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let path = args.source.location.path.as_deref().unwrap_or(Path::new("/"));
    args.source.read(selection, output, |file_system, origin| {
        let listing = file_system.list(path).map_err(|error| report::failure(path, &error, &origin))?;
        let problems = report::remarks(&listing.problems, "error", output);
        let problem_count = listing.problems.count;
        let is_whole = origin.current && problem_count == 0;
        if output.is_json() {
            let entries = listing.files.iter().map(entry).collect();
            let report =
                Report { origin, path: path.display().to_string(), entries, problems, problem_count };
            output.result(&report, |_| String::new())?;
        } else if args.long {
            let rows: Vec<_> = listing.files.iter().map(row).collect();
            output.line(&format!("{}\n{}", origin.describe(), text::table(&rows)))?;
        } else {
            for file in &listing.files {
                output.line(&quoted(&file.name))?;
            }
        }
        Ok(exit_code(is_whole))
    })
}

fn entry(file: &FileInfo) -> Entry {
    Entry {
        name: file.name.to_string_lossy().into_owned(),
        name_base64: base64_unless_text(&file.name),
        kind: file.kind,
        inode: file.inode,
        mode: file.mode,
        links: file.links,
        uid: file.uid,
        gid: file.gid,
        bytes: file.bytes,
        modified_ms: file.modified_ms,
        target: file.target.as_ref().map(|target| target.to_string_lossy().into_owned()),
        target_base64: file.target.as_deref().and_then(base64_unless_text),
    }
}

/// The exact bytes of a name that a JSON string cannot hold.
fn base64_unless_text(name: &OsStr) -> Option<String> {
    if name.to_str().is_some() { None } else { Some(STANDARD.encode(name.as_bytes())) }
}

fn row(file: &FileInfo) -> Vec<String> {
    let mut name = quoted(&file.name);
    if let Some(target) = &file.target {
        name += &format!(" -> {}", quoted(target));
    }
    vec![
        symbolic_mode(file),
        file.links.to_string(),
        file.uid.to_string(),
        file.gid.to_string(),
        file.bytes.to_string(),
        report::local_time(file.modified_ms),
        name,
    ]
}

/// Formats the type and the mode like `drwxr-xr-x`.
fn symbolic_mode(file: &FileInfo) -> String {
    let mut text = String::from(match file.kind {
        InodeKind::File => '-',
        InodeKind::Directory => 'd',
        InodeKind::Link => 'l',
        InodeKind::Pipe => 'p',
        InodeKind::Socket => 's',
        InodeKind::CharacterDevice => 'c',
        InodeKind::BlockDevice => 'b',
    });
    for (shift, special_bit, special) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let bits = file.mode >> shift;
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (file.mode & special_bit != 0, bits & 1 != 0) {
            (true, true) => special,
            (true, false) => special.to_ascii_uppercase(),
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    text
}
