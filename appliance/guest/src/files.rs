//! Brings uploaded files into bind mounts, and keeps what the application has written there.
//!
//! A ledger records the path, size and time of each installed file. A mount with no other content is replaced, and any
//! other is merged with its upload.

mod merge;
mod properties;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The number of files that are reported for one mount.
const REPORTED_MAX: usize = 20;

/// A file, link or directory.
struct Entry {
    path: PathBuf,
    metadata: Metadata,
}

impl Entry {
    /// The path that this entry of the upload `source` has in the mount `root`.
    fn target(&self, source: &Path, root: &Path) -> PathBuf {
        root.components().chain(self.path.components().skip(source.components().count())).collect()
    }
}

/// Installs each staged mount, and returns the mounts and files whose changes were not applied.
///
/// A line of `mounts` has the ID of an upload, the mount's name inside that upload, and its path, separated by tabs.
/// Outer mounts come first.
pub(crate) fn install(data: &Path, mounts: &str) -> io::Result<Vec<PathBuf>> {
    let mounts: Vec<Vec<&str>> = mounts.lines().map(|line| line.split('\t').collect()).collect();
    let roots: Vec<&Path> = mounts.iter().filter_map(|fields| fields.last()).map(Path::new).collect();
    let mut ledger = Ledger::read(data.join("ledger"))?;
    let mut record = properties::Record::read(data.join("properties"))?;
    let mut kept = Vec::new();
    let mut replaced = Vec::new();
    for fields in &mounts {
        let [id, name, root] = fields[..] else {
            return Err(io::Error::other("the list of mounts is invalid"));
        };
        let upload = data.join("staged").join(id);
        if !upload.exists() {
            continue;
        }
        let explain = |error| io::Error::other(format!("cannot install {root}: {error}"));
        let mut old = list(Path::new(root), &roots).map_err(explain)?;
        old.retain(|entry| entry.metadata.is_file() || entry.metadata.is_symlink());
        let (installed, foreign): (Vec<_>, Vec<_>) = old.into_iter().partition(|entry| ledger.has(entry));
        let source = upload.join(name);
        let root = Path::new(root);
        let mut unapplied = Vec::new();
        // Docker creates empty files as mount points.
        if foreign.iter().any(|entry| entry.metadata.len() > 0) {
            unapplied = merge::merge(&mut ledger, &installed, &foreign, &source, root).map_err(explain)?;
        } else {
            replace(&mut ledger, &installed, &source, root).map_err(explain)?;
            remove_withdrawn_directories(&mut record, &source, root, &roots).map_err(explain)?;
            replaced.push((source.clone(), root));
        }
        if unapplied != [root] {
            unapplied.extend(record.apply(&source, root, &foreign).map_err(explain)?);
            record.write()?;
        }
        unapplied.sort();
        unapplied.dedup();
        unapplied.truncate(REPORTED_MAX);
        kept.extend(unapplied);
    }
    // An inner mount changes the time of a directory of the outer one, so the times come last.
    for (source, root) in replaced {
        for entry in list(&source, &[])?.iter().filter(|entry| entry.metadata.is_dir()) {
            fs::File::open(entry.target(&source, root))?.set_modified(entry.metadata.modified()?)?;
        }
    }
    Ok(kept)
}

/// Records the files of a `copy` that is about to become `target`, where they replace installed ones. Later uploads
/// then replace them in turn.
pub(crate) fn inherit(data: &Path, copy: &Path, target: &Path) -> io::Result<()> {
    let mut ledger = Ledger::read(data.join("ledger"))?;
    for entry in list(copy, &[])?.iter().filter(|entry| !entry.metadata.is_dir()) {
        let path = entry.target(copy, target);
        if let Ok(present) = fs::symlink_metadata(&path)
            && ledger.lines.remove(&Ledger::line(&path, &present))
        {
            ledger.lines.insert(Ledger::line(&path, &entry.metadata));
        }
    }
    ledger.write()
}

/// Removes the `old` files, and links those of `source` into `root`. An interrupted call can be repeated.
fn replace(ledger: &mut Ledger, old: &[Entry], source: &Path, root: &Path) -> io::Result<()> {
    for entry in old {
        fs::remove_file(&entry.path)?;
        ledger.lines.remove(&Ledger::line(&entry.path, &entry.metadata));
    }
    let new = list(source, &[])?;
    let target = |entry: &Entry| entry.target(source, root);
    for entry in new.iter().filter(|entry| !entry.metadata.is_dir()) {
        ledger.lines.insert(Ledger::line(&target(entry), &entry.metadata));
    }
    ledger.write()?;
    fs::create_dir_all(root.parent().unwrap_or(root))?;
    new.iter().try_for_each(|entry| place(entry, &target(entry)))
}

/// Removes the empty directories in `root` that an earlier upload had, and that `source` lacks.
fn remove_withdrawn_directories(
    record: &mut properties::Record,
    source: &Path,
    root: &Path,
    mounts: &[&Path],
) -> io::Result<()> {
    let uploaded: BTreeSet<PathBuf> =
        list(source, &[])?.iter().map(|entry| entry.target(source, root)).collect();
    let mut withdrawn = list(root, mounts)?;
    withdrawn.retain(|it| it.metadata.is_dir() && record.has(&it.path) && !uploaded.contains(&it.path));
    if withdrawn.is_empty() {
        return Ok(());
    }
    // The kernel detaches a container's volume when the directory beneath it is removed.
    let mount_points = mount_point_names()?;
    for Entry { path, .. } in withdrawn.iter().rev() {
        let is_mount_point = path.file_name().is_some_and(|name| mount_points.contains(name));
        if !is_mount_point && fs::read_dir(path)?.next().is_none() {
            fs::remove_dir(path)?;
            record.forget(path);
        }
    }
    Ok(())
}

/// Returns the last component of each mount point of each process.
fn mount_point_names() -> io::Result<BTreeSet<OsString>> {
    let mut names = BTreeSet::new();
    for process in fs::read_dir("/proc")? {
        // Most entries are no processes, and a process can end at any time.
        let Ok(table) = fs::read(process?.path().join("mounts")) else { continue };
        for line in String::from_utf8_lossy(&table).lines() {
            let mut point = line.split(' ').nth(1).unwrap_or_default().to_owned();
            for (escape, character) in [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")] {
                point = point.replace(escape, character);
            }
            names.extend(Path::new(&point).file_name().map(OsString::from));
        }
    }
    Ok(names)
}

fn place(entry: &Entry, target: &Path) -> io::Result<()> {
    match fs::symlink_metadata(target) {
        // The application may have given the directory another owner.
        Ok(found) if found.is_dir() && entry.metadata.is_dir() => return Ok(()),
        Ok(found) if found.is_dir() => {
            for inner in list(target, &[])?.iter().rev() {
                fs::remove_dir(&inner.path)?;
            }
        }
        Ok(_) => fs::remove_file(target)?,
        Err(_) => {}
    }
    if !entry.metadata.is_dir() {
        return fs::hard_link(&entry.path, target);
    }
    fs::create_dir(target)?;
    properties::copy(entry, target)
}

/// Lists `root` and everything in it except the other `mounts`, each directory before its contents.
fn list(root: &Path, mounts: &[&Path]) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if metadata.is_dir() {
            for child in fs::read_dir(&path)? {
                let child = child?.path();
                if !mounts.contains(&child.as_path()) {
                    pending.push(child);
                }
            }
        }
        entries.push(Entry { path, metadata });
    }
    Ok(entries)
}

struct Ledger {
    path: PathBuf,
    lines: BTreeSet<String>,
}

impl Ledger {
    fn read(path: PathBuf) -> io::Result<Self> {
        let text = if path.exists() { fs::read_to_string(&path)? } else { String::new() };
        Ok(Self { path, lines: text.lines().map(str::to_owned).collect() })
    }

    fn line(path: &Path, metadata: &Metadata) -> String {
        let path = path.as_os_str().as_encoded_bytes().escape_ascii();
        format!("{} {} {} {path}", metadata.len(), metadata.mtime(), metadata.mtime_nsec())
    }

    fn has(&self, entry: &Entry) -> bool {
        self.lines.contains(&Self::line(&entry.path, &entry.metadata))
    }

    fn write(&self) -> io::Result<()> {
        let next = self.path.with_extension("next");
        let lines: Vec<&str> = self.lines.iter().map(String::as_str).collect();
        fs::write(&next, lines.join("\n"))?;
        fs::rename(next, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Data(tempfile::TempDir);

    impl Data {
        fn write(&self, path: &str, text: &str) {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        fn read(&self, path: &str) -> Option<String> {
            fs::read_to_string(self.0.path().join(path)).ok()
        }

        /// Installs twice, as after a failover, and returns the number of mounts that were kept.
        fn install(&self, mounts: &str) -> usize {
            let mounts = mounts.replace(' ', "\t").replace('@', self.0.path().to_str().unwrap());
            let kept = install(self.0.path(), &mounts).unwrap();
            assert_eq!(install(self.0.path(), &mounts).unwrap(), kept);
            fs::remove_dir_all(self.0.path().join("staged")).unwrap();
            kept.len()
        }
    }

    #[test]
    fn an_untouched_mount_follows_the_upload() {
        let data = Data(tempfile::tempdir().unwrap());
        data.write("staged/1/old\n", "1");
        data.write("staged/1/a/b/c", "1");
        data.write("staged/2/real", "1");
        assert_eq!(data.install("1 . @/site\n2 real @/etc/file"), 0);
        data.write("site/mount-point", "");
        data.write("staged/3/a", "2");
        data.write("staged/4/real", "2");
        assert_eq!(data.install("3 . @/site\n4 real @/etc/file"), 0);
        assert_eq!(data.read("site/old\n"), None);
        assert_eq!(data.read("site/a").unwrap(), "2");
        assert_eq!(data.read("etc/file").unwrap(), "2");
    }

    #[test]
    fn a_restored_file_follows_the_next_upload_if_it_has_replaced_an_uploaded_one() {
        let data = Data(tempfile::tempdir().unwrap());
        data.write("staged/1/settings", "new");
        data.install("1 . @/site");
        data.write("copy/settings", "restored");
        data.write("copy/photo", "restored");
        let [copy, site] = ["copy", "site"].map(|name| data.0.path().join(name));
        inherit(data.0.path(), &copy, &site).unwrap();
        fs::remove_dir_all(&site).unwrap();
        fs::rename(copy, site).unwrap();
        data.write("staged/2/settings", "corrected");
        assert_eq!(data.install("2 . @/site"), 0);
        assert_eq!(
            ["site/settings", "site/photo"].map(|it| data.read(it).unwrap()),
            ["corrected", "restored"]
        );
    }

    #[test]
    fn a_withdrawn_directory_goes_unless_it_is_in_use() {
        let data = Data(tempfile::tempdir().unwrap());
        for name in ["gone/inner/page", "proc/page", "used/page"] {
            data.write(&format!("staged/1/{name}"), "1");
        }
        data.install("1 . @/site");
        let site = data.0.path().join("site");
        fs::create_dir(site.join("used/cache")).unwrap();
        data.write("staged/2/page", "2");
        assert_eq!(data.install("2 . @/site"), 0);
        // Every process has a mount point with the name `proc`.
        assert_eq!(["gone", "proc", "used/cache"].map(|name| site.join(name).exists()), [false, true, true]);
    }

    #[test]
    fn what_the_application_wrote_does_not_freeze_the_other_files() {
        let data = Data(tempfile::tempdir().unwrap());
        for name in ["page", "settings", "withdrawn", "deleted", "images/logo"] {
            data.write(&format!("staged/1/{name}"), "1");
        }
        data.install("1 . @/site");
        let link = |from, to| fs::hard_link(data.0.path().join(from), data.0.path().join(to)).unwrap();
        data.write("staged/2/page", "22");
        data.write("staged/2/images/logo", "2\0");
        data.write("staged/2/new/page", "22");
        link("site/settings", "staged/2/settings");
        link("site/deleted", "staged/2/deleted");
        fs::remove_file(data.0.path().join("site/deleted")).unwrap();
        data.write("site/log", "precious");
        assert_eq!(data.install("2 . @/site"), 1, "only the removal is not applied");
        for (name, text) in [("page", "22"), ("images/logo", "2\0"), ("new/page", "22"), ("withdrawn", "1")] {
            assert_eq!(data.read(&format!("site/{name}")).unwrap(), text);
        }
        assert_eq!(data.read("site/deleted"), None);

        data.write("site/settings", "precious");
        for name in ["page", "settings", "log/inner", "deleted"] {
            data.write(&format!("staged/3/{name}"), "333");
        }
        data.install("3 . @/site");
        for (name, text) in [("page", "333"), ("settings", "precious"), ("log", "precious")] {
            assert_eq!(data.read(&format!("site/{name}")).unwrap(), text);
        }
        assert_eq!(data.read("site/deleted"), None);
    }

    #[test]
    fn an_open_database_is_not_exchanged_for_an_equal_copy() {
        let data = Data(tempfile::tempdir().unwrap());
        data.write("staged/1/db", "1\0");
        data.install("1 . @/app");
        let open = |path| fs::File::options().append(true).open(data.0.path().join(path)).unwrap();
        let mut database = open("app/db");
        data.write("app/db-wal", "2");
        data.write("staged/2/db", "1\0");
        open("staged/2/db").set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(data.install("2 . @/app"), 0);
        io::Write::write_all(&mut database, b"2").unwrap();
        assert_eq!(data.read("app/db").unwrap(), "1\x002");
    }

    #[test]
    fn a_database_that_both_sides_changed_is_kept_inside_a_mount_that_changes() {
        for written in ["app/db/table", "app/db/journal"] {
            let data = Data(tempfile::tempdir().unwrap());
            data.write("staged/1/code", "1");
            data.write("staged/2/table", "1");
            data.install("1 . @/app\n2 . @/app/db");
            data.write(written, "precious");
            data.write("staged/3/code", "2");
            data.write("staged/4/table", "2\0");
            data.write("staged/4/index", "2");
            assert_eq!(data.install("3 . @/app\n4 . @/app/db"), 1);
            assert_eq!(data.read("app/code").unwrap(), "2");
            assert_eq!(data.read(written).unwrap(), "precious");
            assert_eq!(data.read("app/db/index"), None);
        }
    }
}
