//! Errors of guest disks and disk images.

use std::io;
use std::path::PathBuf;

use crate::error::ErrorKind;
use crate::image_info::ImageError;

/// A failure of a guest's disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// The image cannot be opened or converted.
    #[error("cannot use the disk image {}", path.display())]
    Image {
        /// The image.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The image is invalid or unsafe.
    #[error(transparent)]
    Inspect(#[from] ImageError),
    /// The base image was modified while in use.
    #[error(
        "the disk image {} was changed while the guest was using it, so the guest's disk is inconsistent. Restore \
         the service from an earlier snapshot",
        path.display()
    )]
    ImageChanged {
        /// The image.
        path: PathBuf,
    },
    /// The disk is empty or too large.
    #[error("the disk has {found} bytes: it must be from 1 to {max}")]
    Size {
        /// Its size.
        found: u64,
        /// The limit.
        max: u64,
    },
    /// The disk's files cannot be created.
    #[error("cannot create the disk's files in {}", folder.display())]
    Folder {
        /// The directory.
        folder: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The socket path exceeds the system's limit.
    #[error(
        "the disk's socket path {} has {} bytes, but the limit is {max}: use a shorter path for the VM's directory",
        path.display(), path.as_os_str().len()
    )]
    SocketPath {
        /// The socket path.
        path: PathBuf,
        /// The system's limit.
        max: usize,
    },
    /// The disk server did not start.
    #[error("cannot start the disk server")]
    Start {
        /// The underlying error.
        source: io::Error,
    },
    /// Layers of earlier snapshots are still being folded.
    #[error("the disk has the maximum number of frozen layers: snapshot skipped")]
    Busy,
    /// The disk server did not respond, or rejected a request.
    #[error("the disk server failed to {doing}")]
    Control {
        /// The operation.
        doing: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// A frozen layer cannot be read.
    #[error("cannot read the disk's frozen layer {layer}")]
    Frozen {
        /// The layer number.
        layer: u64,
        /// The underlying error.
        source: io::Error,
    },
}

impl DiskError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Size { .. } | Self::SocketPath { .. } => ErrorKind::Invalid,
            Self::Image { .. } => ErrorKind::Missing,
            Self::Inspect(error) => error.kind(),
            Self::Busy => ErrorKind::Busy,
            Self::ImageChanged { .. } => ErrorKind::Corrupt,
            Self::Folder { .. } | Self::Start { .. } | Self::Control { .. } | Self::Frozen { .. } => {
                ErrorKind::Failed
            }
        }
    }
}
