//! Replaces a file atomically and durably.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use tempfile::{Builder, NamedTempFile};

use crate::bulk_writer::write_bulk;
use crate::finish_file;

/// Who may use a file.
#[derive(Debug, Clone, Copy)]
pub struct Access {
    /// The permission bits, which the umask does not change.
    pub mode: u32,
    /// The user and the group, or `None` for those of this process.
    pub owner: Option<(u32, u32)>,
}

impl Access {
    /// The access of an existing file, so that the daemon's user can still read it after root has replaced it.
    #[must_use]
    pub fn of(file: &Metadata) -> Self {
        Self { mode: file.mode() & 0o777, owner: Some((file.uid(), file.gid())) }
    }
}

/// Replaces a file that no other process writes. The new file has mode 0600. Its temporary name is always `NAME.new`,
/// so that crashes leave at most one such file.
///
/// # Errors
/// Fails on an I/O error, including one that only closing the file reports. The file is never left partly written.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let open = |name: &Path| File::options().write(true).create(true).truncate(true).mode(0o600).open(name);
    let name = path.file_name().unwrap_or_default();
    let temporary = Builder::new().prefix(name).rand_bytes(0).suffix(".new").make_in(parent(path), open)?;
    write_bulk(temporary.as_file(), 0, bytes)?;
    commit(temporary, path)
}

/// Replaces a file that other processes or users may also write, through a temporary file with a random name.
///
/// # Errors
/// As [`replace_file`], or if this process may not give the file to its owner.
pub fn replace_shared_file(path: &Path, mut contents: impl Read, access: Access) -> io::Result<()> {
    let open = |name: &Path| File::options().write(true).create_new(true).mode(0o600).open(name);
    let temporary = Builder::new().make_in(parent(path), open)?;
    let file = temporary.as_file();
    if let Some((user, group)) = access.owner
        && access.owner != Access::of(&file.metadata()?).owner
    {
        fchown(file, Some(user), Some(group))?;
    }
    file.set_permissions(Permissions::from_mode(access.mode))?;
    io::copy(&mut contents, &mut temporary.as_file())?;
    commit(temporary, path)
}

/// Makes the name of a new file durable.
///
/// # Errors
/// If its directory cannot be synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

/// After an error the temporary file is removed, because it would keep a full disk full.
fn commit(temporary: NamedTempFile, path: &Path) -> io::Result<()> {
    finish_file(temporary.as_file())?;
    temporary.into_temp_path().persist(path)?;
    sync_parent(path)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        replace_file(&directory.path().join("state.new"), b"left by a crash").unwrap();
        replace_file(&path, b"old").unwrap();
        let failing = b"new".chain(File::open(directory.path()).unwrap());
        replace_shared_file(&path, failing, Access { mode: 0o644, owner: None }).unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
