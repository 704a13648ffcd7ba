//! Packs each bind mount into an archive.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::host::{COPY_TIMEOUT, Host, cannot, tar};
use super::translate::Mount;
use crate::text;

/// What each file takes in the guest at least. Counting it also bounds the number of files.
const BLOCK_BYTES: u64 = 4_096;

/// A mount's archive, which is the temporary file that has its ID as name.
pub(super) struct Packed {
    /// The hash of the archive and of its path in the guest.
    pub(super) id: String,
    /// The mount's name in the archive: that of the file, or `.` for a directory.
    pub(super) name: String,
    pub(super) source: PathBuf,
}

/// Packs the mounts that exist on this machine, each without the mounts inside it. `room_bytes` bounds their sum.
pub(super) fn pack(
    host: &Host,
    mounts: &BTreeMap<PathBuf, Mount>,
    mut room_bytes: u64,
) -> Result<BTreeMap<PathBuf, Packed>, Failure> {
    let mut packed = BTreeMap::new();
    for (target, Mount { source, is_required }) in mounts {
        let real = match source.canonicalize() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_required => continue,
            real => real.map_err(cannot("upload", source))?,
        };
        let (directory, name) = match (real.parent(), real.file_name().and_then(|name| name.to_str())) {
            _ if real.is_dir() => (real.as_path(), "."),
            (Some(parent), Some(name)) if real.is_file() && !name.contains(char::is_control) => {
                (parent, name)
            }
            _ => {
                let what =
                    format!("cannot upload {}: it is neither a directory nor a plain file", source.display());
                return Err(Failure::new(exit::USAGE, what));
            }
        };
        let inner = mounts.keys().filter_map(|other| other.strip_prefix(target).ok());
        let mut excluded: Vec<PathBuf> = inner.map(|path| directory.join(path)).collect();
        // A mount of the home directory must not take the registries' passwords along.
        excluded.extend(
            [host.path(""), host.home.join(".docker")].iter().filter_map(|it| it.canonicalize().ok()),
        );
        let archive = archive(host, directory, &list(directory, name, &excluded, &mut room_bytes)?)?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(target.as_os_str().as_encoded_bytes());
        File::open(&archive).and_then(|file| hasher.update_reader(file)).map_err(cannot("read", &archive))?;
        let id = super::short_id(hasher.finalize());
        fs::rename(&archive, host.path(&id)).map_err(cannot("rename", &archive))?;
        packed.insert(target.clone(), Packed { id, name: name.to_owned(), source: source.clone() });
    }
    Ok(packed)
}

/// Lists the files, links and directories under `name`, in order and relative to `directory`.
fn list(
    directory: &Path,
    name: &str,
    excluded: &[PathBuf],
    room_bytes: &mut u64,
) -> Result<Vec<PathBuf>, Failure> {
    let room = text::bytes(*room_bytes);
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::from(name)];
    while let Some(relative) = pending.pop() {
        let path: PathBuf = directory.join(&relative).components().collect();
        let unreadable = cannot("upload", &path);
        let metadata = path.symlink_metadata().map_err(&unreadable)?;
        *room_bytes = room_bytes.checked_sub(metadata.size().max(BLOCK_BYTES)).ok_or_else(|| {
            let what = format!(
                "cannot upload {}: its mount exceeds the remaining {room} of the disk",
                path.display()
            );
            Failure::new(exit::USAGE, what).with_hint("--disk-size makes the disk larger")
        })?;
        if metadata.is_dir() {
            for child in fs::read_dir(&path).map_err(&unreadable)? {
                let child = child.map_err(&unreadable)?;
                if !excluded.contains(&child.path()) {
                    pending.push(relative.join(child.file_name()));
                }
            }
        }
        if metadata.is_dir() || metadata.is_file() || metadata.is_symlink() {
            found.push(relative);
        }
    }
    found.sort();
    Ok(found)
}

/// Packs exactly these entries of a directory. The next call replaces the result.
pub(super) fn archive(host: &Host, directory: &Path, entries: &[PathBuf]) -> Result<PathBuf, Failure> {
    let names: Vec<&[u8]> = entries.iter().map(|entry| entry.as_os_str().as_encoded_bytes()).collect();
    let list = host.path("entries");
    fs::write(&list, names.join(&0)).map_err(cannot("write", &list))?;
    let archive = host.path("files.tar");
    let mut tar = tar();
    tar.current_dir(directory);
    tar.args(["--create", "--format=gnu", "--numeric-owner", "--no-recursion", "--null", "--force-local"]);
    tar.arg("--file").arg(&archive).arg("--files-from").arg(list);
    host.run(&mut tar, COPY_TIMEOUT, &format!("cannot pack the files in {}", directory.display()))?;
    Ok(archive)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interrupt::Interrupt;
    use crate::output::Output;

    #[test]
    fn an_archive_omits_inner_mounts_and_credentials_and_is_bounded() {
        let home = tempfile::tempdir().unwrap();
        let mut host = Host::new(Interrupt::default(), Output::new(true)).unwrap();
        host.home = home.path().to_owned();
        for file in [".docker/config.json", "db/table", "site/index", "--help"] {
            fs::create_dir_all(host.home.join(file).parent().unwrap()).unwrap();
            fs::write(host.home.join(file), "x").unwrap();
        }
        let mount = |name| {
            (Path::new("/guest").join(name), Mount { source: host.home.join(name), is_required: false })
        };
        let mounts = BTreeMap::from(["", "--help", "db", "missing"].map(mount));
        let listing = |packed: Packed| {
            let listed = tar().arg("-tf").arg(host.path(&packed.id)).output().unwrap();
            String::from_utf8(listed.stdout).unwrap()
        };
        let listings = Vec::from_iter(pack(&host, &mounts, 1 << 20).unwrap().into_values().map(listing));
        assert_eq!(listings, ["./\n./site/\n./site/index\n", "--help\n", "./\n./table\n"]);
        assert!(
            pack(&host, &mounts, 5 * BLOCK_BYTES).is_err_and(|failure| failure.error.contains("exceeds"))
        );
    }
}
