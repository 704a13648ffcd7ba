//! The owners, modes and extended attributes of uploaded files. ACLs are among the attributes.
//!
//! A record has the properties with which each path was last uploaded. An update applies a change of the operator
//! unless the application has made another, or has its data there. It never changes an owner, which differs between two
//! copies of a project more often by accident than by intent.

#![allow(unsafe_code, reason = "the standard library lacks attributes, and this program has no dependencies")]

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, c_char, c_int};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use super::merge::has_plain_parents;
use super::{Entry, list};

/// The kernel's limit for a value, and for a list of names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// The signature of a directory that Docker has created as a mount point.
const NEW_DIRECTORY: &str = "0:0:755";

// SAFETY: these are the declarations in sys/xattr.h.
unsafe extern "C" {
    fn llistxattr(path: *const c_char, list: *mut u8, size: usize) -> isize;
    fn lgetxattr(path: *const c_char, name: *const c_char, value: *mut u8, size: usize) -> isize;
    fn lsetxattr(
        path: *const c_char,
        name: *const c_char,
        value: *const u8,
        size: usize,
        flags: c_int,
    ) -> c_int;
    fn lremovexattr(path: *const c_char, name: *const c_char) -> c_int;
}

/// Returns the bytes that `call` writes into a buffer of the given size. A size of 0 asks for their number.
fn fetch(call: impl Fn(*mut u8, usize) -> isize) -> io::Result<Vec<u8>> {
    let length = |result| usize::try_from(result).map_err(|_| io::Error::last_os_error());
    let mut bytes = vec![0; length(call(std::ptr::null_mut(), 0))?.min(ATTRIBUTE_BYTES_MAX)];
    if !bytes.is_empty() {
        let written = length(call(bytes.as_mut_ptr(), bytes.len()))?;
        bytes.truncate(written);
    }
    Ok(bytes)
}

fn check(result: c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn attributes(path: &Path) -> io::Result<BTreeMap<CString, Vec<u8>>> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    // SAFETY: the path is a C string, and the buffer has the given size.
    let names = fetch(|buffer, size| unsafe { llistxattr(path.as_ptr(), buffer, size) })?;
    let mut all = BTreeMap::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let name = CString::new(name)?;
        // SAFETY: the path and the name are C strings, and the buffer has the given size.
        let value = fetch(|buffer, size| unsafe { lgetxattr(path.as_ptr(), name.as_ptr(), buffer, size) })?;
        all.insert(name, value);
    }
    Ok(all)
}

fn owner(entry: &Entry) -> (u32, u32) {
    (entry.metadata.uid(), entry.metadata.gid())
}

/// Describes the properties of a file or directory in one line.
fn signature(entry: &Entry) -> io::Result<String> {
    let Entry { path, metadata } = entry;
    let mut text = format!("{}:{}:{:o}", metadata.uid(), metadata.gid(), metadata.mode() & 0o7777);
    for (name, value) in attributes(path)? {
        text += &format!(" {}={}", name.as_bytes().escape_ascii(), value.escape_ascii());
    }
    Ok(text)
}

/// Gives a file or directory exactly the properties of an uploaded one.
pub(super) fn copy(from: &Entry, to: &Path) -> io::Result<()> {
    let path = CString::new(to.as_os_str().as_encoded_bytes())?;
    let wanted = attributes(&from.path)?;
    for name in attributes(to)?.keys().filter(|name| !wanted.contains_key(*name)) {
        // SAFETY: both arguments are C strings.
        check(unsafe { lremovexattr(path.as_ptr(), name.as_ptr()) })?;
    }
    // A new owner clears the setuid bit and the capabilities, so it comes first.
    lchown(to, Some(from.metadata.uid()), Some(from.metadata.gid()))?;
    fs::set_permissions(to, Permissions::from_mode(from.metadata.mode()))?;
    for (name, value) in wanted {
        // SAFETY: the path and the name are C strings, and the value has the given size.
        check(unsafe { lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr(), value.len(), 0) })?;
    }
    Ok(())
}

/// The signature with which each path was last uploaded.
pub(super) struct Record {
    path: PathBuf,
    signatures: BTreeMap<String, String>,
}

impl Record {
    pub(super) fn read(path: PathBuf) -> io::Result<Self> {
        let text = if path.exists() { fs::read_to_string(&path)? } else { String::new() };
        let pairs = text.lines().filter_map(|line| line.split_once('\t'));
        let signatures = pairs.map(|(path, signature)| (path.to_owned(), signature.to_owned())).collect();
        Ok(Self { path, signatures })
    }

    pub(super) fn write(&self) -> io::Result<()> {
        let next = self.path.with_extension("next");
        let mut text = String::new();
        for (path, signature) in &self.signatures {
            text.extend([path, "\t", signature, "\n"]);
        }
        fs::write(&next, text)?;
        fs::rename(next, &self.path)
    }

    fn key(path: &Path) -> String {
        path.as_os_str().as_encoded_bytes().escape_ascii().to_string()
    }

    /// Whether an upload has had this path.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.signatures.contains_key(&Self::key(path))
    }

    pub(super) fn forget(&mut self, path: &Path) {
        self.signatures.remove(&Self::key(path));
    }

    /// Applies the operator's changes in the upload `source` to the mount `root`. `foreign` lists the files that the
    /// application has written there. Returns the paths whose changes were not applied.
    pub(super) fn apply(
        &mut self,
        source: &Path,
        root: &Path,
        foreign: &[Entry],
    ) -> io::Result<Vec<PathBuf>> {
        let written = foreign.iter().filter(|entry| entry.metadata.len() > 0);
        let in_use: BTreeSet<&Path> = written.flat_map(|entry| entry.path.ancestors()).collect();
        let mut kept = Vec::new();
        for entry in list(source, &[])?.iter().filter(|entry| !entry.metadata.is_symlink()) {
            let path = entry.target(source, root);
            let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
            if metadata.file_type() != entry.metadata.file_type() || !has_plain_parents(&path, root) {
                continue;
            }
            let key = Self::key(&path);
            let target = Entry { path, metadata };
            let wanted = signature(entry)?;
            let present = signature(&target)?;
            let has_same_owner = owner(entry) == owner(&target);
            let is_unused = !in_use.contains(target.path.as_path());
            match self.signatures.get(&key) {
                _ if present == wanted => {}
                Some(last) if *last == wanted => {}
                Some(last) if *last == present && has_same_owner && is_unused => copy(entry, &target.path)?,
                None if target.metadata.is_dir() && present == NEW_DIRECTORY && is_unused => {
                    copy(entry, &target.path)?
                }
                // An earlier appliance has kept no record, and many applications take their files over.
                None if !has_same_owner => {}
                _ => {
                    kept.push(target.path);
                    continue;
                }
            }
            self.signatures.insert(key, wanted);
        }
        Ok(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::super::install;
    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().mode() & 0o7777
    }

    #[test]
    fn a_change_of_properties_is_applied_unless_the_application_has_made_another() {
        let data = tempfile::tempdir().unwrap();
        let site = data.path().join("site");
        let upload = |id: &str, mode: u32| {
            let staged = data.path().join("staged").join(id);
            fs::create_dir_all(staged.join("keys")).unwrap();
            for name in ["key", "contested"] {
                let file = fs::File::create(staged.join(name)).unwrap();
                file.set_len(1).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
            for name in ["key", "contested", "keys", "."] {
                fs::set_permissions(staged.join(name), Permissions::from_mode(mode)).unwrap();
            }
            fs::File::open(staged.join("keys")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            install(data.path(), &format!("{id}\t.\t{}", site.display())).unwrap()
        };
        assert!(upload("1", 0o755).is_empty());
        assert_eq!(site.join("keys").metadata().unwrap().mtime(), 0);
        fs::write(site.join("log"), "precious").unwrap();
        fs::set_permissions(site.join("contested"), Permissions::from_mode(0o750)).unwrap();
        assert_eq!(upload("2", 0o700), [site.clone(), site.join("contested")]);
        assert_eq!(["key", "keys", "contested"].map(|name| mode(&site.join(name))), [0o700, 0o700, 0o750]);
    }
}
