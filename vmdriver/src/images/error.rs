//! Why a file cannot be imported, and the command that helps.

use std::io;
use std::path::{Path, PathBuf};

use sustain_proto::human::{Size, quoted_path};

use crate::disk::image::kind::{self, FileKind};
use crate::error::ImageError;

/// Why a file cannot become a service's disk or installation medium.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The image is unreadable, encrypted, or not a whole disk by itself.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The file has another format than the one that is needed.
    #[error("{} has format {kind}{}: it is not {expected}", path.display(), within(*compression))]
    Format {
        /// The file.
        path: PathBuf,
        /// Its format, after decompression.
        kind: FileKind,
        /// Its compression.
        compression: Option<FileKind>,
        /// What was needed.
        expected: &'static str,
    },
    /// The image is truncated or inconsistent.
    #[error("the image {} is incomplete or damaged: {reason}", path.display())]
    Damaged {
        /// The image.
        path: PathBuf,
        /// The evidence.
        reason: String,
    },
    /// The disk is too large.
    #[error("the disk in {} is larger than the limit of {}", path.display(), Size(*bytes_max))]
    TooLarge {
        /// The image.
        path: PathBuf,
        /// The limit.
        bytes_max: u64,
    },
    /// The target's file system is too full.
    #[error("not enough space in {}: the import must leave {} free", dir.display(), Size(*free_bytes_min))]
    NoSpace {
        /// The target's directory.
        dir: PathBuf,
        /// The space that must stay free.
        free_bytes_min: u64,
    },
    /// A decompression program is not installed.
    #[error("cannot decompress {}: {compression} is not installed", path.display())]
    MissingProgram {
        /// The image.
        path: PathBuf,
        /// Its compression.
        compression: FileKind,
    },
    /// Reading, converting or writing failed.
    #[error("cannot import {}", path.display())]
    Failed {
        /// The image.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The caller cancelled the import.
    #[error("the import was cancelled")]
    Cancelled,
    /// A running QEMU has the image open for writing.
    #[error("the image {} is in use by a running VM, so a copy would be inconsistent", path.display())]
    InUse {
        /// The image.
        path: PathBuf,
    },
    /// The disk's partition table counts in sectors of 4096 bytes.
    #[error(
        "the image {} is partitioned for sectors of 4096 bytes, but a guest's disk has sectors of 512 bytes",
        path.display()
    )]
    Sectors {
        /// The image.
        path: PathBuf,
    },
}

fn within(compression: Option<FileKind>) -> String {
    compression.map(|compression| format!(", compressed with {compression}")).unwrap_or_default()
}

const DOWNLOAD_AGAIN: &str =
    "download or copy the image again, and compare its checksum with the published one";

impl ImportError {
    /// Whether the file is unsuitable, as opposed to a failure of the host.
    #[must_use]
    pub const fn is_refusal(&self) -> bool {
        match self {
            Self::Image(error) => !matches!(error, ImageError::Read { .. }),
            Self::Format { .. }
            | Self::Damaged { .. }
            | Self::TooLarge { .. }
            | Self::InUse { .. }
            | Self::Sectors { .. } => true,
            Self::NoSpace { .. } | Self::MissingProgram { .. } | Self::Failed { .. } | Self::Cancelled => {
                false
            }
        }
    }

    /// The next step, with a command that can be pasted into a shell.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Format { path, kind, compression, .. } => format_hint(path, *kind, *compression),
            Self::Image(ImageError::Reference { what: "vmdk descriptor", .. }) => Some(
                "this is one part of a split image: convert the small .vmdk file that lists the parts, with \
                 `qemu-img convert -O qcow2 DESCRIPTOR.vmdk disk.qcow2`"
                    .to_owned(),
            ),
            Self::Image(ImageError::Reference { path, what: "parent image" }) => Some(format!(
                "merge {} with its parent in the program that created it, or export a full clone",
                quoted_path(path)
            )),
            Self::Image(ImageError::Reference { path, .. }) => Some(format!(
                "if you trust the image, `qemu-img convert -O qcow2 {} {}` makes a standalone copy",
                quoted_path(path),
                output_for(path, "qcow2")
            )),
            Self::Image(ImageError::Encrypted { .. }) => {
                Some("decrypt it with `qemu-img convert`; snapshots are encrypted in any case".to_owned())
            }
            Self::Image(ImageError::Size { .. }) | Self::Damaged { .. } => Some(DOWNLOAD_AGAIN.to_owned()),
            Self::InUse { .. } => Some("shut that VM down and run the command again".to_owned()),
            Self::Sectors { .. } => Some(
                "copy its file systems to a new image with sectors of 512 bytes, and install the boot loader there; \
                 `losetup --sector-size 4096 --partscan --find --show` attaches a raw image"
                    .to_owned(),
            ),
            Self::NoSpace { .. } => Some("free some space and run the command again".to_owned()),
            Self::MissingProgram { compression, .. } => {
                let package = if *compression == FileKind::Xz { "xz-utils" } else { compression.name() };
                Some(format!("install it on the node: `sudo apt install {package}`"))
            }
            _ => None,
        }
    }
}

fn format_hint(path: &Path, kind: FileKind, compression: Option<FileKind>) -> Option<String> {
    let file = quoted_path(path);
    let unpack =
        |command: &str| format!("`{command} {file}` unpacks it; use the disk image that it contains");
    let decompress =
        |program: &str| format!("`{program} -dc {file} > {}` decompresses it", output_for(path, "img"));
    let convert = |driver: &str| {
        format!("`qemu-img convert -f {driver} -O qcow2 {file} {}` converts it", output_for(path, "qcow2"))
    };
    Some(match (kind, compression) {
        // tar detects the compression.
        (FileKind::Tar, _) => unpack("tar --force-local -xvf"),
        (FileKind::Iso, None) => {
            format!("to install from it, use `snapctl service create NAME --iso {file}`")
        }
        (_, Some(compression)) => decompress(compression.name()),
        (FileKind::Raw | FileKind::Qcow2, _) => format!("a disk image is given as `--disk {file}`"),
        (FileKind::Zip, _) => unpack("unzip"),
        (kind::SEVEN_ZIP, _) => unpack("7z x"),
        (kind::RAR, _) => unpack("unrar x"),
        (kind::LZ4, _) => decompress("lz4"),
        (kind::LZO, _) => decompress("lzop"),
        (kind::QED | kind::PARALLELS, _) => convert(kind.name()),
        (kind::VMA, _) => format!("on a Proxmox host, `vma extract {file} disks` unpacks its disks"),
        (kind::KERNEL, _) => format!("a kernel is given as `--kernel {file}`"),
        (kind::XML, _) => "use the disk image that this description refers to".to_owned(),
        (kind::HTML, _) => "the download returned a web page; repeat it with `curl -fLO URL`".to_owned(),
        (kind::LFS_POINTER, _) => "`git lfs pull` fetches the image".to_owned(),
        _ if kind.is_compressed() => decompress(kind.name()),
        _ => convert(kind.driver()?),
    })
}

/// A quoted name beside the input that does not exist here, so that a pasted command overwrites nothing.
fn output_for(input: &Path, extension: &str) -> String {
    let names =
        ["", "converted.", "converted-2."].map(|infix| input.with_extension(format!("{infix}{extension}")));
    let unused = names.iter().find(|name| *name != input && name.symlink_metadata().is_err());
    unused.map_or_else(|| "NEW_FILE".to_owned(), quoted_path)
}
