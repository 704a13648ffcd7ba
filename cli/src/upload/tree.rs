//! A file or directory that is to be copied, and the walk over its entries.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::quoted_path;

use crate::host::cannot;
use crate::interrupt::Interrupt;

#[derive(Debug, Clone)]
pub(crate) struct Tree {
    /// The directory to which the names in the archive are relative.
    pub(crate) directory: PathBuf,
    /// The name of the file or directory in the archive, which is `.` for `directory` itself.
    pub(crate) name: PathBuf,
    /// The paths that are left out, with everything below them.
    pub(crate) excluded: Vec<PathBuf>,
}

pub(crate) struct Entry {
    /// The name in the archive.
    pub(crate) name: PathBuf,
    pub(crate) path: PathBuf,
    pub(crate) metadata: Metadata,
}

impl Tree {
    /// Follows the links in the path. A directory has the name `.` in the archive, and a file has its own.
    pub(crate) fn of(path: &Path) -> Result<Self, Failure> {
        let real = path.canonicalize().map_err(cannot("read", path))?;
        if real.is_dir() {
            return Ok(Self { directory: real, name: ".".into(), excluded: Vec::new() });
        }
        Self::named(path)
    }

    /// Follows the links in the path. A directory has its own name in the archive too.
    pub(crate) fn named(path: &Path) -> Result<Self, Failure> {
        let real = path.canonicalize().map_err(cannot("read", path))?;
        match (real.parent(), real.file_name()) {
            (Some(parent), Some(name)) if real.is_file() || real.is_dir() => {
                Ok(Self { directory: parent.to_owned(), name: name.into(), excluded: Vec::new() })
            }
            _ => {
                let what = format!("{} is neither a plain file nor a directory below /", quoted_path(path));
                Err(Failure::new(exit::USAGE, what))
            }
        }
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.path_of(&self.name)
    }

    fn path_of(&self, name: &Path) -> PathBuf {
        self.directory.join(name).components().collect()
    }

    /// Visits each entry in the order of the names, and each directory before its contents.
    pub(crate) fn walk(
        &self,
        interrupt: &Interrupt,
        visit: &mut dyn FnMut(&Entry) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // A file to which this command prints would change while it is copied.
        let outputs =
            ["/proc/self/fd/1", "/proc/self/fd/2"].map(|path| fs::metadata(path).ok().map(|it| id(&it)));
        let mut pending = vec![self.name.clone()];
        while let Some(name) = pending.pop() {
            if interrupt.is_set() {
                return Err(Failure::new(exit::INTERRUPTED, "interrupted"));
            }
            let path = self.path_of(&name);
            let metadata = path.symlink_metadata().map_err(cannot("read", &path))?;
            if name != self.name && (self.excluded.contains(&path) || outputs.contains(&Some(id(&metadata))))
            {
                continue;
            }
            if metadata.is_dir() {
                let children = children(&path).map_err(cannot("read", &path))?;
                pending.extend(children.iter().rev().map(|child| name.join(child)));
            }
            visit(&Entry { name, path, metadata })?;
        }
        Ok(())
    }
}

/// The numbers of a device and an inode, which are the same inside a container and outside.
pub(super) type FileId = (u64, u64);

pub(super) fn id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

fn children(directory: &Path) -> std::io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name());
    }
    names.sort();
    Ok(names)
}
