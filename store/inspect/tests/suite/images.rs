//! File systems that mke2fs builds from a tree, and their copies.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_inspect::{Copied, CopyOptions, Disk, FileError, copy};
use sustain_store::NoProgress;
use sustain_testkit::host::tool;

use crate::support::Fixture;

pub(crate) const FORCE: CopyOptions = CopyOptions { replaces: true, keeps_owners: false };

/// A directory with the guest's files in `root`, their `image` and a store.
pub(crate) struct Guest(Fixture);

impl Guest {
    pub(crate) fn new() -> Self {
        Self(Fixture::new())
    }

    pub(crate) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.directory.path().join(name)
    }

    pub(crate) fn write(&self, name: impl AsRef<Path>, bytes: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    pub(crate) fn link(&self, name: &str, target: impl AsRef<Path>) {
        std::os::unix::fs::symlink(target, self.path(name)).unwrap();
    }

    /// Runs a program that must succeed, and returns its output.
    pub(crate) fn run(&self, program: &str, arguments: &str) -> String {
        let output = tool(program).args(arguments.split(' ')).current_dir(self.path("")).output().unwrap();
        assert!(output.status.success(), "{program} {arguments}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(crate) fn format(&self, options: &str, size: &str) {
        self.run("mke2fs", &format!("-qF -d root {options} image {size}"));
    }

    pub(crate) fn debugfs(&self, commands: &str) -> String {
        self.write("commands", format!("{commands}\n"));
        self.run("debugfs", "-w -f commands image")
    }

    /// Extracts all files with debugfs.
    pub(crate) fn dump(&self) -> Tree {
        fs::create_dir(self.path("dump")).unwrap();
        self.debugfs("rdump / dump");
        tree(&self.path("dump"))
    }

    /// Replaces the first occurrence of some bytes in the image.
    pub(crate) fn patch(&self, old: &[u8], new: &[u8]) {
        let mut image = self.read("image");
        let at = image.windows(old.len()).position(|bytes| bytes == old).unwrap();
        image[at..at + old.len()].copy_from_slice(new);
        self.write("image", image);
    }

    /// Takes a snapshot of the image.
    pub(crate) fn disk(&self) -> Disk {
        let snapshot = self.0.push("s", &[("disk0", &self.read("image"))]);
        let reader = Arc::new(self.0.store.open_snapshot(snapshot).unwrap());
        Disk::open(reader, &"disk0".parse().unwrap()).unwrap().unwrap()
    }

    pub(crate) fn copy(&self, source: &str, to: &str, options: CopyOptions) -> Result<Copied, FileError> {
        copy(&self.disk().file_system(None).unwrap(), source.as_ref(), &self.path(to), options, &NoProgress)
    }

    /// Copies everything to `out`, which must succeed completely.
    pub(crate) fn copy_all(&self) -> Tree {
        let copied = self.copy("/", "out", CopyOptions::default()).unwrap();
        assert_eq!(copied.problems.count + copied.warnings.count, 0, "{copied:?}");
        tree(&self.path("out"))
    }
}

/// A description of each file, by its relative path.
pub(crate) type Tree = BTreeMap<PathBuf, String>;

/// Describes the targets of links, and the modes, times and contents of everything else.
pub(crate) fn tree(root: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let found = path.symlink_metadata().unwrap();
            let mut text = format!("mode {:o}, time {}", found.mode(), found.mtime());
            if found.is_symlink() {
                text = format!("link to {:?}", path.read_link().unwrap());
            } else if found.is_dir() {
                directories.push(path.clone());
            } else {
                text += &format!(", {} bytes, {}", found.len(), blake3::hash(&fs::read(&path).unwrap()));
            }
            tree.insert(path.strip_prefix(root).unwrap().to_owned(), text);
        }
    }
    tree.remove(Path::new("lost+found"));
    tree
}

#[track_caller]
pub(crate) fn assert_same(found: &Tree, expected: &Tree, context: &str) {
    assert!(!expected.is_empty());
    for path in found.keys().chain(expected.keys()) {
        assert_eq!(found.get(path), expected.get(path), "{context}: {path:?}");
    }
}
