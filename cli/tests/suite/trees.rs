//! Generated trees of files, and a description of everything that a copy of one must keep.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr};

use crate::support::noise;

const ENTRIES: usize = 24;
const NAMES: [&[u8]; 8] =
    [b"plain", b"-dash", b"a b", b"line\nbreak", b"\xff\xfe", b"$(x)*", b".dot", &[b'l'; 150]];

/// The length of a sparse file, nearly all of which is a hole.
const SPARSE_BYTES: u64 = 8 << 20;

/// An ACL that lets one more user read, in the kernel's encoding.
fn acl(user: u32) -> Vec<u8> {
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in [(1_u16, 7_u16, !0), (2, 4, user), (4, 0, !0), (16, 4, !0), (32, 0, !0)] {
        bytes.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    bytes
}

/// Creates a directory with files, links and directories. Only root gives them other owners.
pub(crate) fn generate(root: &Path, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    fs::create_dir_all(root).unwrap();
    let mut directories = vec![root.to_owned()];
    let mut files: Vec<PathBuf> = Vec::new();
    for number in 0..ENTRIES {
        let name = [NAMES.choose(&mut random).unwrap(), number.to_string().as_bytes()].concat();
        let path = directories.choose(&mut random).unwrap().join(OsStr::from_bytes(&name));
        match number % 6 {
            0 => {
                fs::create_dir(&path).unwrap();
                directories.push(path);
            }
            1 | 2 => {
                fs::write(&path, noise(random.random(), random.random_range(0..70_000))).unwrap();
                files.push(path);
            }
            3 => {
                let file = File::create(&path).unwrap();
                file.set_len(SPARSE_BYTES).unwrap();
                file.write_all_at(b"data", random.random_range(0..SPARSE_BYTES - 4)).unwrap();
                files.push(path);
            }
            4 => fs::hard_link(files.choose(&mut random).unwrap(), path).unwrap(),
            _ => symlink(["/etc/passwd", "../absent", "."].choose(&mut random).unwrap(), path).unwrap(),
        }
    }
    for path in files.iter().chain(directories.iter().rev()) {
        decorate(path, &mut random);
    }
}

fn decorate(path: &Path, random: &mut StdRng) {
    let set = |name: &str, value: &[u8]| lsetxattr(path, name, value, XattrFlags::empty()).unwrap();
    if rustix::process::geteuid().is_root() {
        lchown(path, Some(random.random_range(0..70_000)), Some(random.random_range(0..3_000_000))).unwrap();
    }
    let modes: &[u32] = if path.is_dir() { &[0o700, 0o755, 0o1777, 0o2750] } else { &[0o600, 0o644, 0o4755] };
    fs::set_permissions(path, Permissions::from_mode(*modes.choose(random).unwrap())).unwrap();
    if random.random() {
        set("user.kind", &noise(random.random(), random.random_range(1..200)));
    }
    if random.random() {
        set("system.posix_acl_access", &acl(random.random_range(1..70_000)));
    }
    if path.is_dir() && random.random() {
        set("system.posix_acl_default", &acl(33));
    }
    let time = Duration::new(random.random_range(0..1_700_000_000), random.random_range(0..1_000_000_000));
    File::open(path).unwrap().set_modified(UNIX_EPOCH + time).unwrap();
}

/// Describes each entry by its relative path.
fn describe(root: &Path, ignored_mode: u32) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let found = path.symlink_metadata().unwrap();
        let mut text = format!("{:o} {}:{}", found.mode() & !ignored_mode, found.uid(), found.gid());
        if found.is_symlink() {
            text += &format!(" -> {}", path.read_link().unwrap().display());
        } else {
            text += &format!(" at {}.{}", found.mtime(), found.mtime_nsec());
        }
        if found.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if found.is_file() {
            let is_sparse = found.blocks() * 512 < found.len() / 2;
            text += &format!(
                " {} {} names, sparse: {is_sparse}",
                blake3::hash(&fs::read(&path).unwrap()),
                found.nlink()
            );
        }
        let mut buffer = [0; 4_096];
        let length = llistxattr(&path, &mut buffer).unwrap();
        let mut names = Vec::from_iter(buffer[..length].split(|byte| *byte == 0).map(<[u8]>::to_vec));
        names.sort();
        for name in names.iter().filter(|name| !name.is_empty() && *name != b"security.selinux") {
            let length = lgetxattr(&path, name.as_slice(), &mut buffer).unwrap();
            text += &format!(" {}={}", name.escape_ascii(), blake3::hash(&buffer[..length]));
        }
        all.insert(path.strip_prefix(root).unwrap().to_owned(), text);
    }
    all
}

/// Lists the entries in which a copy differs from its original, other than in these bits of its mode.
pub(crate) fn differences(original: &Path, copy: &Path, ignored_mode: u32) -> Vec<String> {
    let original = describe(original, ignored_mode);
    let copy = describe(copy, ignored_mode);
    assert!(original.len() > ENTRIES);
    let paths = original.keys().chain(copy.keys().filter(|path| !original.contains_key(*path)));
    let differing = paths.filter(|path| original.get(*path) != copy.get(*path));
    differing.map(|path| format!("{path:?}:\n{:?}\n{:?}\n", original.get(path), copy.get(path))).collect()
}
