//! Copies a surviving store, which is only read.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::output::Output;
use crate::progress::Bar;
use crate::text;

/// The depth of directories that is searched. A store has three levels.
const DEPTH_MAX: usize = 8;

/// The store in `path`, which may also be the directory of its node.
pub(super) fn find_store(path: &Path) -> Result<PathBuf, Failure> {
    let shown = path.display();
    let mut reason = "it has no directories `packs` and `manifests`".to_owned();
    for candidate in [path.to_owned(), path.join("store")] {
        match candidate.canonicalize() {
            Ok(store) if ["packs", "manifests"].iter().all(|name| store.join(name).is_dir()) => {
                return Ok(store);
            }
            Err(error) if candidate == path || error.kind() == io::ErrorKind::PermissionDenied => {
                reason = error.to_string()
            }
            _ => {}
        }
    }
    Err(Failure::new(exit::NOT_FOUND, format!("cannot find a store in {shown}: {reason}")).with_hint(
        "give --from the directory `store` of a node, such as /mnt/old/var/lib/sustain/store, or an archive",
    ))
}

/// Refuses the store of a running node, which locks this directory.
pub(super) fn refuse_running(store: &Path) -> Result<(), Failure> {
    let path = store.join("fragments");
    let directory = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(failed("open", &path))?,
    };
    match flock(&directory, FlockOperation::NonBlockingLockShared) {
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(Failure::new(exit::BUSY, format!("a node is running on {}", store.display())).with_hint(
                "stop it first: recovery makes a separate cluster, which would run the same services",
            ))
        }
        locked => locked.map_err(|error| failed("lock", &path)(error.into())),
    }
}

/// The directories, parents first, and the regular files below a directory, relative to it.
#[derive(Default)]
struct Tree {
    directories: Vec<PathBuf>,
    files: Vec<(PathBuf, u64)>,
}

impl Tree {
    fn add(&mut self, top: &Path, directory: PathBuf) -> Result<(), Failure> {
        let path = top.join(&directory);
        self.directories.push(directory.clone());
        for entry in fs::read_dir(&path).map_err(failed("list", &path))? {
            let entry = entry.map_err(failed("list", &path))?;
            let name = directory.join(entry.file_name());
            // Links are followed, because parts of a store may have been moved to another disk.
            match fs::metadata(entry.path()) {
                Ok(found) if found.is_file() => self.files.push((name, found.len())),
                Ok(found)
                    if found.is_dir() && name.iter().count() < DEPTH_MAX && !name.ends_with("lost+found") =>
                {
                    self.add(top, name)?
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Copies a store durably into the new directory `to`. A failing disk may have files that cannot be read; they are
/// reported and left out, and the store treats them as damaged.
pub(super) fn copy_store(from: &Path, to: &Path, output: &Output) -> Result<(), Failure> {
    let mut tree = Tree::default();
    tree.add(from, PathBuf::new())?;
    for directory in tree.directories.iter().map(|directory| to.join(directory)) {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .map_err(failed("create", &directory))?;
    }
    let (mut done, total) = (0, tree.files.iter().map(|(_, bytes)| bytes).sum());
    let bar = Bar::new("copying", output.is_json());
    for (file, bytes) in &tree.files {
        let (source, target) = (from.join(file), to.join(file));
        match fs::copy(&source, &target) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                let hint = format!(
                    "the store needs {}; free that much, or move it to its place",
                    text::bytes(total)
                );
                return Err(failed("write", &target)(error).with_hint(hint));
            }
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                output.message(&format!("warning: cannot copy {}: {error}", source.display()));
            }
            Err(error) => return Err(failed("copy", &source)(error)),
        }
        done += bytes;
        bar.show("copying", done, total);
    }
    bar.finish();
    File::open(to).and_then(|to| Ok(rustix::fs::syncfs(to)?)).map_err(failed("sync", to))
}

pub(super) fn failed<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> Failure + 'a {
    move |error| Failure::new(exit::FAILURE, format!("cannot {action} {}: {error}", path.display()))
}
