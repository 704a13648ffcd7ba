//! A file that gets its name only when it is complete.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};
use tempfile::{Builder, TempPath};

/// A new file with mode 0600. It has no name where the file system allows that, so that nothing remains even if the
/// process is killed. Elsewhere it has a hidden name until it is dropped.
pub(super) struct Staged {
    pub(super) file: File,
    directory: PathBuf,
    hidden: Option<TempPath>,
}

fn hidden_names() -> Builder<'static, 'static> {
    let mut builder = Builder::new();
    builder.prefix(".snapctl-export.");
    builder
}

impl Staged {
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let (file, hidden) = match rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR) {
            Ok(file) => (file.into(), None),
            Err(_) => {
                let (file, path) = hidden_names().tempfile_in(directory)?.into_parts();
                (file, Some(path))
            }
        };
        Ok(Self { file, directory: directory.to_owned(), hidden })
    }

    /// An absolute path by which this process can open the file.
    fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into()
    }

    /// Gives the file its name in its directory, durably. The file must have been synced.
    pub(super) fn publish(self, name: &Path, replaces: bool) -> io::Result<()> {
        let source = self.path();
        // A link cannot replace a file, so an anonymous file gets a hidden name first.
        let link = |path: &Path| Ok(linkat(CWD, &source, CWD, path, AtFlags::SYMLINK_FOLLOW)?);
        let hidden = match self.hidden {
            Some(hidden) => hidden,
            None => hidden_names().make_in(&self.directory, link)?.into_temp_path(),
        };
        if replaces { hidden.persist(name) } else { hidden.persist_noclobber(name) }?;
        File::open(&self.directory)?.sync_all()
    }
}
