//! The parts that the results and failures of `ls` and `cp` have in common.

use std::path::Path;

use serde::Serialize;
use sustain_base::error_chain;
use sustain_inspect::{FileError, Remark, Remarks, Volume};
use sustain_node::exit;
use sustain_node::operations::{self, Failure};
use sustain_proto::human::quoted;
use sustain_proto::{ServiceName, SnapshotId};

use crate::output::Output;

pub(super) const EXPORT_HINT: &str = "`snapctl export` writes the disk as an image for other tools";

/// The snapshot and the partition that were read.
#[derive(Clone, Serialize)]
pub(super) struct Origin {
    pub(super) service: ServiceName,
    pub(super) snapshot: SnapshotId,
    pub(super) seq: u64,
    pub(super) time_ms: u64,
    /// False if the files may lack writes that the requested snapshot should have.
    pub(super) current: bool,
    pub(super) partition: Option<u32>,
    pub(super) partitions: Vec<Volume>,
}

impl Origin {
    pub(super) fn describe(&self) -> String {
        let time = crate::text::date(&jiff::tz::TimeZone::system(), self.time_ms);
        format!("snapshot {} of {} (number {}, taken {time})", self.snapshot.short(), self.service, self.seq)
    }
}

/// A warning or a problem in JSON.
#[derive(Serialize)]
pub(super) struct Reported {
    path: String,
    reason: String,
}

/// Prints remarks to standard error after the word `level`, and returns them for the result.
pub(super) fn remarks(remarks: &Remarks, level: &str, output: &Output) -> Vec<Reported> {
    let mut reported = Vec::new();
    for Remark { path, reason } in &remarks.first {
        output.message(&format!("{level}: {}: {reason}", quoted(path)));
        reported.push(Reported { path: path.display().to_string(), reason: reason.clone() });
    }
    let further = remarks.count - reported.len() as u64;
    if further > 0 {
        output.message(&format!("{level}: and {further} more"));
    }
    reported
}

/// Formats a time in the caller's zone.
pub(super) fn local_time(time_ms: i64) -> String {
    match jiff::Timestamp::from_millisecond(time_ms) {
        Ok(time) => {
            time.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string()
        }
        Err(_) => "?".to_owned(),
    }
}

pub(super) fn exit_code(error: &FileError) -> u8 {
    match error {
        FileError::Read(fault) => operations::exit_code(fault.source.kind()),
        FileError::Damaged(_) => exit::CORRUPT,
        FileError::NotFound | FileError::NotDirectory => exit::NOT_FOUND,
        FileError::NotRegular | FileError::Special | FileError::Exists(_) | FileError::Collides(_) => {
            exit::USAGE
        }
        FileError::Unreadable(_) | FileError::Elsewhere(_) | FileError::Unplaced(_) => exit::FAILURE,
        FileError::Unsupported(_) | FileError::LinkLoop | FileError::Write(_) => exit::FAILURE,
        FileError::Cancelled => exit::INTERRUPTED,
    }
}

/// Describes the failure to do something with a path in the guest.
pub(super) fn failure(path: &Path, error: &FileError, origin: &Origin) -> Failure {
    if !origin.current && matches!(error, FileError::NotFound) {
        let what = format!("{}: it is not in this snapshot, which may lack recent writes", quoted(path));
        return Failure::new(exit::PARTIAL, what)
            .with_hint("`snapctl exec` reads files from the running guest");
    }
    let hint = match error {
        FileError::Read(fault) => return Failure::of(fault, fault.source.kind()),
        FileError::Damaged(_) | FileError::Unsupported(_) | FileError::Unreadable(_) => EXPORT_HINT,
        FileError::Unplaced(_) => {
            "--partition reads one partition of ext4, and `snapctl export` writes the disk for other tools"
        }
        FileError::Elsewhere(_) => "`snapctl exec` reads files from the running guest",
        FileError::Collides(_) => "copy to a file system that distinguishes the names",
        FileError::NotFound | FileError::NotDirectory | FileError::LinkLoop | FileError::Special => {
            "`snapctl ls --long` shows the files of a directory, and the targets of links"
        }
        FileError::NotRegular => "name a path as the destination instead of -",
        FileError::Exists(_) => "name another destination, or replace existing files with --force",
        FileError::Write(_) => "check that the destination's directory exists, is writable and has space",
        FileError::Cancelled => "the files so far are complete; repeat the command with a new destination",
    };
    Failure::new(exit_code(error), format!("{}: {}", quoted(path), error_chain(error))).with_hint(hint)
}
