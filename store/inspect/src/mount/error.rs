//! Mount errors and their hints.

use std::io;
use std::path::PathBuf;

use sustain_proto::human::quoted_path;

/// An error in mounting or unmounting a store.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The mount point does not exist, is not a directory, or is inaccessible.
    #[error("{} is not a usable mount directory", path.display())]
    NoFolder {
        /// The mount point.
        path: PathBuf,
        /// The system error.
        source: io::Error,
    },
    /// The mount point is not empty.
    #[error("{} is not empty", path.display())]
    NotEmpty {
        /// The mount point.
        path: PathBuf,
    },
    /// A store is already mounted there.
    #[error("a store is already mounted on {}", path.display())]
    Mounted {
        /// The mount point.
        path: PathBuf,
    },
    /// Another program's file system is mounted there, and its process has exited.
    #[error("{} is the mount point of a file system that no longer responds", path.display())]
    Dead {
        /// The mount point.
        path: PathBuf,
    },
    /// The kernel's FUSE device is missing.
    #[error("there is no /dev/fuse on this machine")]
    NoDevice,
    /// The `fusermount3` helper, which mounts for unprivileged users, is missing.
    #[error("this user is not permitted to mount, and fusermount3 is not installed")]
    NoHelper,
    /// The helper refused to mount.
    #[error("{program} refuses to mount: {reason}")]
    Helper {
        /// The program.
        program: &'static str,
        /// Its error output.
        reason: String,
    },
    /// A system call failed.
    #[error("could not {doing} {}", path.display())]
    System {
        /// The operation.
        doing: &'static str,
        /// The mount point.
        path: PathBuf,
        /// The system error.
        source: io::Error,
    },
}

impl MountError {
    /// A suggested remedy.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NoFolder { path, .. } => {
                format!("create an empty directory first: mkdir -p {}", quoted_path(path))
            }
            Self::NotEmpty { .. } => "use an empty directory: a mount hides the existing contents".to_owned(),
            Self::Mounted { path } => {
                format!("use it there, or unmount it first: umount {}", quoted_path(path))
            }
            Self::Dead { path } => format!("unmount it first: umount -l {}", quoted_path(path)),
            Self::NoDevice => "load the kernel module (modprobe fuse); start a container with \
                 --device /dev/fuse --cap-add SYS_ADMIN"
                .to_owned(),
            Self::NoHelper => "install it (apt-get install fuse3), or mount as root".to_owned(),
            Self::Helper { reason, .. } if reason.contains("user_allow_other") => {
                "--allow-other requires the line user_allow_other in /etc/fuse.conf".to_owned()
            }
            Self::Helper { .. } | Self::System { .. } => {
                "mounting requires root privileges or fusermount3, and in a container --cap-add SYS_ADMIN"
                    .to_owned()
            }
        })
    }
}
