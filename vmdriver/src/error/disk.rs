//! Errors of guest disks and disk images.

use std::io;
use std::path::PathBuf;

use super::ErrorKind;

/// A failure of a guest's disk.
#[derive(Debug, thiserror::Error)]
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

/// Why an image cannot be used as a service's disk.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The image cannot be read.
    #[error("cannot read the disk image {}", path.display())]
    Read {
        /// The image.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The format is unsupported.
    #[error("the disk image {} has format {format}: only raw and qcow2 are supported", path.display())]
    Format {
        /// The image.
        path: PathBuf,
        /// The detected format.
        format: &'static str,
    },
    /// The image refers to another file.
    #[error("the disk image {} refers to another file (a {what}): its guest would read that file", path.display())]
    Reference {
        /// The image.
        path: PathBuf,
        /// The kind of reference.
        what: &'static str,
    },
    /// The image is encrypted.
    #[error("the disk image {} is encrypted, and its key could not be supplied after a restore", path.display())]
    Encrypted {
        /// The image.
        path: PathBuf,
    },
    /// The size is not a positive multiple of the sector size.
    #[error("the disk image {} has {bytes} bytes: the size must be a positive multiple of 512", path.display())]
    Size {
        /// The image.
        path: PathBuf,
        /// Its size.
        bytes: u64,
    },
    /// `qemu-img` rejected the image, or is missing.
    #[error("`qemu-img info` cannot read the disk image {}", path.display())]
    Info {
        /// The image.
        path: PathBuf,
        /// Its error.
        source: io::Error,
    },
}

impl ImageError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Read { .. } | Self::Info { .. } => ErrorKind::Missing,
            _ => ErrorKind::Invalid,
        }
    }
}
