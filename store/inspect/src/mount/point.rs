//! Validates mount points and looks up existing mounts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use sustain_base::unescape_mount_field;

use super::error::MountError;
use super::unmount::unmount;

/// The source name of our mounts, which distinguishes them from others.
pub(crate) const SOURCE: &str = "sustain";

/// Checks that `directory` exists, is empty and has no store mounted on it, and returns its canonical path. A stale
/// mount left by a killed process of ours is removed.
pub(crate) fn prepare(directory: &Path) -> Result<PathBuf, MountError> {
    let path = canonicalize(directory)
        .map_err(|source| MountError::NoFolder { path: directory.to_owned(), source })?;
    let found = match stat(&path) {
        Err(error) if is_dead(&error) => {
            if source_at(&path).as_deref() != Some(SOURCE) {
                return Err(MountError::Dead { path });
            }
            tracing::warn!(folder = %path.display(), "removing a stale mount whose process was killed");
            unmount(&path, true)?;
            stat(&path)
        }
        other => other,
    };
    let found = found.map_err(|source| MountError::NoFolder { path: path.clone(), source })?;
    if !found.is_dir() {
        return Err(MountError::NoFolder { path, source: io::ErrorKind::NotADirectory.into() });
    }
    if source_at(&path).as_deref() == Some(SOURCE) {
        return Err(MountError::Mounted { path });
    }
    let mut entries =
        fs::read_dir(&path).map_err(|source| MountError::NoFolder { path: path.clone(), source })?;
    if entries.next().is_some() {
        return Err(MountError::NotEmpty { path });
    }
    Ok(path)
}

/// Reads a path's metadata. `statfs` reaches a mount's process even if the kernel has cached the attributes.
fn stat(path: &Path) -> io::Result<fs::Metadata> {
    rustix::fs::statfs(path)?;
    fs::metadata(path)
}

/// Canonicalizes a path, even if its last component is a dead mount.
fn canonicalize(directory: &Path) -> io::Result<PathBuf> {
    match directory.canonicalize() {
        Err(error) if is_dead(&error) => {
            let path = std::path::absolute(directory)?;
            match (path.parent(), path.file_name()) {
                (Some(parent), Some(name)) => Ok(parent.canonicalize()?.join(name)),
                _ => Err(error),
            }
        }
        other => other,
    }
}

/// Whether the error comes from a mount whose process has exited.
fn is_dead(error: &io::Error) -> bool {
    let codes = [Errno::NOTCONN, Errno::CONNABORTED].map(|errno| errno.raw_os_error());
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// The source of the file system mounted at exactly this path, if any.
pub(crate) fn source_at(path: &Path) -> Option<String> {
    let mounts = fs::read("/proc/self/mountinfo").ok()?;
    source_in(&mounts, path)
}

/// Finds the source in the contents of `mountinfo`. The last mount at a path hides the others.
fn source_in(mounts: &[u8], path: &Path) -> Option<String> {
    let mut found = None;
    for line in mounts.split(|byte| *byte == b'\n') {
        let mut fields = line.split(|byte| *byte == b' ');
        if fields.nth(4).is_none_or(|at| unescape_mount_field(at) != path.as_os_str()) {
            continue;
        }
        // The file system type and the source follow the `-` separator.
        let source = fields.skip_while(|field| *field != b"-").nth(2);
        found = source.map(|source| unescape_mount_field(source).to_string_lossy().into_owned());
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_mount_wins_and_escapes_are_decoded() {
        let mounts = b"22 1 0:21 / /mnt/a\\040b rw,nosuid shared:7 - tmpfs none rw\n\
            23 22 0:40 / /mnt/a\\040b ro,nosuid,nodev - fuse.sustain sustain ro,user_id=0\n\
            24 1 0:41 / /mnt rw - ext4 /dev/sda1 rw\n\
            25 1 0:42 / /mnt/x rw - fuse\n broken\n";
        let source = |path: &str| source_in(mounts, Path::new(path));
        assert_eq!(source("/mnt/a b").as_deref(), Some(SOURCE));
        assert_eq!(source("/mnt").as_deref(), Some("/dev/sda1"));
        assert_eq!([source("/mnt/x"), source("/mnt/a"), source("")], [None, None, None]);
    }

    #[test]
    fn mount_point_must_be_an_empty_directory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(prepare(path).unwrap(), path.canonicalize().unwrap());
        assert!(matches!(prepare(&path.join("absent")), Err(MountError::NoFolder { .. })));
        fs::write(path.join("file"), b"x").unwrap();
        assert!(matches!(prepare(&path.join("file")), Err(MountError::NoFolder { .. })));
        assert!(matches!(prepare(path), Err(MountError::NotEmpty { .. })));
    }
}
