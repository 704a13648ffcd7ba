//! Merges an upload into a mount to which the application has written.
//!
//! Only the files that the operator has changed and the application has not are installed. None is removed, because
//! the application's data may refer to it. If both sides seem to have changed a database, nothing is installed, because
//! a mixture of two states of a database would be neither.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::{Entry, Ledger, list, place};

/// A file is binary if it has a zero among this many first bytes.
const SAMPLE_BYTES: u64 = 64 << 10;

/// Installs the changes in `source`. Returns the files whose changes were not applied, or `root` if none were.
pub(super) fn merge(
    ledger: &mut Ledger,
    installed: &[Entry],
    foreign: &[Entry],
    source: &Path,
    root: &Path,
) -> io::Result<Vec<PathBuf>> {
    let new = list(source, &[])?;
    let recorded: BTreeSet<&str> =
        ledger.lines.iter().filter_map(|line| line.splitn(4, ' ').nth(3)).collect();
    let written_directories: BTreeSet<&Path> =
        foreign.iter().filter_map(|entry| entry.path.parent()).collect();
    let mut changes = Vec::new();
    let mut kept = Vec::new();
    let mut has_binary_change = false;
    for entry in new.iter().filter(|entry| !entry.metadata.is_dir()) {
        let target = entry.target(source, root);
        if ledger.lines.contains(&Ledger::line(&target, &entry.metadata)) {
            continue;
        }
        let is_untouched = match fs::symlink_metadata(&target) {
            Ok(found) => ledger.lines.contains(&Ledger::line(&target, &found)),
            Err(_) => !recorded.contains(&*target.as_os_str().as_encoded_bytes().escape_ascii().to_string()),
        };
        // The application may have the file open, so that its later writes would miss a replacement.
        if has_same_contents(entry, &target)? {
            continue;
        }
        if is_binary(entry)? {
            if target.parent().is_some_and(|parent| written_directories.contains(parent)) {
                return Ok(vec![root.to_owned()]);
            }
            has_binary_change = true;
        }
        if is_untouched && has_plain_parents(&target, root) {
            changes.push(entry);
        } else {
            kept.push(target);
        }
    }
    if has_binary_change && !kept.is_empty() {
        return Ok(vec![root.to_owned()]);
    }
    let wanted: BTreeSet<&Path> = changes.iter().flat_map(|entry| entry.path.ancestors()).collect();
    for entry in new.iter().filter(|entry| wanted.contains(entry.path.as_path())) {
        install(ledger, entry, &entry.target(source, root))?;
    }
    ledger.write()?;
    let uploaded: BTreeSet<PathBuf> = new.iter().map(|entry| entry.target(source, root)).collect();
    kept.extend(installed.iter().map(|entry| entry.path.clone()).filter(|path| !uploaded.contains(path)));
    Ok(kept)
}

fn install(ledger: &mut Ledger, entry: &Entry, target: &Path) -> io::Result<()> {
    if !entry.metadata.is_dir() {
        if let Ok(old) = fs::symlink_metadata(target) {
            ledger.lines.remove(&Ledger::line(target, &old));
        }
        ledger.lines.insert(Ledger::line(target, &entry.metadata));
    }
    place(entry, target)
}

/// Whether no file or link stands where `target` needs a directory.
pub(super) fn has_plain_parents(target: &Path, root: &Path) -> bool {
    let mut parents = target.ancestors().skip(1).take_while(|parent| parent.starts_with(root));
    !parents.any(|parent| fs::symlink_metadata(parent).is_ok_and(|found| !found.is_dir()))
}

fn next_bytes(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(SAMPLE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn is_binary(entry: &Entry) -> io::Result<bool> {
    Ok(entry.metadata.is_file() && next_bytes(&File::open(&entry.path)?)?.contains(&0))
}

fn has_same_contents(entry: &Entry, target: &Path) -> io::Result<bool> {
    let is_alike =
        fs::symlink_metadata(target).is_ok_and(|it| it.is_file() && it.len() == entry.metadata.len());
    if !is_alike || !entry.metadata.is_file() {
        return Ok(false);
    }
    let new = File::open(&entry.path)?;
    let old = File::open(target)?;
    loop {
        let bytes = next_bytes(&new)?;
        if bytes != next_bytes(&old)? {
            return Ok(false);
        }
        if bytes.is_empty() {
            return Ok(true);
        }
    }
}
