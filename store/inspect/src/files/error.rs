//! The errors that end a listing or a copy, and the remarks on single files that do not.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use sustain_base::error_chain;
use sustain_proto::human::{quoted, quoted_path};

use super::volume::Volume;
use crate::ext4::Ext4Fault;
use crate::limits;
use crate::view::ChunkFault;

/// An error in choosing or opening a file system.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A chunk cannot be read.
    #[error(transparent)]
    Read(#[from] ChunkFault),
    /// No partition has this number or label.
    #[error("the disk has no partition {}", quoted(.0))]
    NoPartition(String),
    /// Several partitions match, or none is evidently the root file system.
    #[error("it is not clear which partition to read")]
    Ambiguous,
    /// The volume holds something else than ext4.
    #[error("cannot read {0}: only unencrypted ext2, ext3 and ext4 outside LVM and RAID are supported")]
    NotExt4(Volume),
    /// The volume's file system is damaged or has an unsupported feature.
    #[error("cannot read {0}")]
    Open(Volume, #[source] Box<FileError>),
}

/// An error in reading or copying a file. The caller knows its path.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// A chunk cannot be read.
    #[error(transparent)]
    Read(ChunkFault),
    /// The guest's file system is inconsistent.
    #[error("the file system is damaged: {0}")]
    Damaged(String),
    /// The file needs a feature that the reader lacks.
    #[error("unsupported: {0}")]
    Unsupported(String),
    /// A component of the path does not exist.
    #[error("there is no such file or directory in the guest")]
    NotFound,
    /// The path is not on the volumes that were read, and the mount points of these are unknown.
    #[error("it was not found, but may be on {0}, whose mount point is unknown")]
    Unplaced(String),
    /// The path continues after a file.
    #[error("a part of the path is not a directory")]
    NotDirectory,
    /// The path has a loop of symbolic links.
    #[error("the path leads through more than {} symbolic links", limits::LINKS_FOLLOWED_MAX)]
    LinkLoop,
    /// Only a regular file can be streamed.
    #[error("it is not a regular file")]
    NotRegular,
    /// The file is a device or a socket.
    #[error("devices and sockets are not copied")]
    Special,
    /// The destination exists, and may not be replaced.
    #[error("{} already exists", quoted_path(.0))]
    Exists(PathBuf),
    /// The host takes the name for another one, as a file system that ignores case does.
    #[error("its name collides with that of another file at {}", quoted_path(.0))]
    Collides(PathBuf),
    /// The guest mounts something at the path that cannot be read.
    #[error("the guest mounts {0} there")]
    Unreadable(String),
    /// The guest mounts something at the path that is not on its disk.
    #[error("the guest mounts {0} there, whose files are not on its disk")]
    Elsewhere(String),
    /// The host refused a write.
    #[error("cannot write the copy")]
    Write(#[from] io::Error),
    /// The caller cancelled the copy.
    #[error("interrupted")]
    Cancelled,
}

impl From<Ext4Fault> for FileError {
    fn from(fault: Ext4Fault) -> Self {
        match fault {
            Ext4Fault::Read(fault) => Self::Read(fault),
            Ext4Fault::Damaged(what) => Self::Damaged(what),
            Ext4Fault::Unsupported(what) => Self::Unsupported(what),
        }
    }
}

impl FileError {
    /// Whether the error concerns more than one file.
    fn is_fatal(&self) -> bool {
        match self {
            Self::Read(_) | Self::Cancelled => true,
            Self::Write(error) => {
                matches!(
                    Errno::from_io_error(error),
                    Some(Errno::NOSPC | Errno::DQUOT | Errno::ROFS | Errno::IO)
                )
            }
            _ => false,
        }
    }
}

/// What went wrong with one file.
#[derive(Debug)]
pub struct Remark {
    /// Its path in the guest.
    pub path: PathBuf,
    /// The reason, as text.
    pub reason: String,
}

/// A bounded list of remarks.
#[derive(Debug, Default)]
pub struct Remarks {
    /// The number of all remarks.
    pub count: u64,
    /// The first ones.
    pub first: Vec<Remark>,
}

impl Remarks {
    pub(super) fn add(&mut self, path: &Path, reason: String) {
        self.count += 1;
        if self.first.len() < limits::REMARKS_MAX {
            self.first.push(Remark { path: path.to_owned(), reason });
        }
    }

    /// Records an error that concerns only this file, and returns any other.
    pub(super) fn tolerate(&mut self, path: &Path, outcome: Result<(), FileError>) -> Result<(), FileError> {
        match outcome {
            Err(error) if !error.is_fatal() => {
                self.add(path, error_chain(&error));
                Ok(())
            }
            outcome => outcome,
        }
    }
}
