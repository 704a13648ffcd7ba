//! Logic: judges from the names in a folder or a tar file where a volume's data lies in it.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// The names of the directory in which Docker or a backup program puts a volume's files.
const USUAL_NAMES: [&str; 5] = ["_data", "backup", "data", "volume", "volumes"];

/// The most directories with such a name that are remembered, and their greatest depth.
const NAMED_MAX: usize = 256;
const DEPTH_MAX: usize = 12;

#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The volume's key in the Compose file.
    key: String,
    /// The directory that the operator has selected, which is empty for the top.
    selected: PathBuf,
    /// The deepest directory that contains all files.
    common: Option<PathBuf>,
    named: BTreeSet<PathBuf>,
    /// Whether the selected directory contains anything, and whether it has an entry with its owner and mode.
    has_contents: bool,
    pub(super) has_own_entry: bool,
    /// Whether the operator has chosen the top: it is a folder, or an archive that has an entry for its top.
    pub(super) is_top_chosen: bool,
    /// A name that leads out of the volume.
    pub(super) escaping: Option<PathBuf>,
    /// Whether `tar --acls` has stored an ACL as text, and whether `tar --xattrs` has stored one as an attribute.
    has_acl_text: bool,
    has_acl_attribute: bool,
    /// Whether the listing so far ends with the blocks that mark the end of an archive.
    pub(super) is_complete: bool,
    pub(super) files: u64,
}

/// Removes `/` and `.` from a name, as tar does.
pub(super) fn relative(name: &Path) -> PathBuf {
    name.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir)).collect()
}

impl Layout {
    pub(super) fn new(key: &str, selected: &Path) -> Self {
        Self { key: key.to_owned(), selected: relative(selected), ..Self::default() }
    }

    pub(super) fn add(&mut self, name: &Path, is_directory: bool) {
        let name = relative(name);
        self.files += 1;
        if name.components().any(|part| part == Component::ParentDir) {
            self.escaping = Some(name);
            return;
        }
        self.has_own_entry |= is_directory && name == self.selected;
        self.has_contents |= name.starts_with(&self.selected) && name != self.selected;
        let Some(parent) = name.parent() else { return };
        if is_directory {
            return;
        }
        let common = self.common.get_or_insert_with(|| parent.to_owned());
        while !parent.starts_with(&*common) {
            common.pop();
        }
        let mut directory = PathBuf::new();
        for part in parent.iter().take(DEPTH_MAX) {
            directory.push(part);
            let part = part.to_string_lossy();
            let is_key = part == self.key || part.ends_with(&format!("_{}", self.key));
            if (is_key || USUAL_NAMES.contains(&&*part)) && self.named.len() < NAMED_MAX {
                self.named.insert(directory.clone());
            }
        }
    }

    /// Takes a line of `tar --list -vv --block-number --acls --xattrs`, with numeric owners and literal names.
    pub(super) fn add_line(&mut self, line: &str) {
        self.has_acl_text |= line.starts_with("  a: ");
        self.has_acl_attribute |= line.starts_with("  x: ") && line.contains(" system.posix_acl_");
        let Some((_, mut rest)) = line.strip_prefix("block ").and_then(|line| line.split_once(": ")) else {
            return;
        };
        self.is_complete = rest == "** Block of NULs **";
        let kind = rest.chars().next();
        // The name follows the mode, the owner, the size, the date and the time.
        for _ in 0..5 {
            let Some((_, after)) = rest.trim_start_matches(' ').split_once(' ') else { return };
            rest = after;
        }
        let name = match kind {
            Some('l') => rest.split(" -> ").next(),
            Some('h') => rest.split(" link to ").next(),
            _ => None,
        };
        self.is_top_chosen |= rest == "./";
        self.add(Path::new(name.unwrap_or(rest)), kind == Some('d'));
    }

    /// Whether the selected directory exists.
    pub(super) fn has_selected(&self) -> bool {
        self.has_contents || self.has_own_entry || self.selected.as_os_str().is_empty()
    }

    pub(super) const fn loses_acls(&self) -> bool {
        self.has_acl_text && !self.has_acl_attribute
    }

    /// The directory that seems to have the volume's data, unless that is the top.
    pub(super) fn likely_directory(&self) -> Option<&Path> {
        let common = self.common.as_deref()?;
        let is_near = |named: &&PathBuf| {
            let levels = if named.ends_with("_data") { 2 } else { 1 };
            common.starts_with(named) || named.ancestors().take(levels + 1).any(|above| above == common)
        };
        let has_key = |named: &Path| named.iter().any(|part| part.to_string_lossy().ends_with(&self.key));
        let near = self.named.iter().filter(is_near);
        let best =
            near.max_by_key(|named| (has_key(named), named.ends_with("_data"), named.components().count()));
        // A directory that the operator has chosen is the volume, unless it is Docker's.
        let likely = match best {
            Some(best) if !self.is_top_chosen || best.ends_with("_data") => best,
            _ if self.is_top_chosen => return None,
            _ => common,
        };
        (!likely.as_os_str().is_empty()).then_some(likely)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn each_layout_of_a_backup_is_recognised() {
        for (names, likely) in [
            ("./ ./table ./base/ ./base/1", None),
            ("table attachments/1", None),
            ("./", None),
            ("old/ old/table", Some("old")),
            ("old/table old/base/1", Some("old")),
            ("./ ./old/ ./old/table", Some("old")),
            ("/backup/db/base/1 /backup/db/base/2", Some("backup/db")),
            ("backup/db/table backup/files/a", Some("backup/db")),
            ("manifest.json data/table", Some("data")),
            ("v/shop_db/_data/table v/shop_web/_data/page v/metadata.db", Some("v/shop_db/_data")),
        ] {
            let mut layout = Layout::new("db", Path::new(""));
            for name in names.split(' ') {
                layout.add(Path::new(name), name.ends_with('/'));
            }
            assert_eq!(layout.likely_directory(), likely.map(Path::new), "{names}");
            assert_eq!(layout.has_own_entry, names.starts_with("./ ") || names == "./", "{names}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_listing_leads_out_of_the_volume(
            names in prop::collection::vec(r"(/|\.\.|\.|data|é| -> | ){0,9}", 0..6),
        ) {
            let mut layout = Layout::new("db", Path::new(""));
            for name in &names {
                layout.add_line(name);
                layout.add_line(&format!("block 1: -rw-r--r-- 0/0   1 2020-01-01 00:00 {name}"));
            }
            let likely = layout.likely_directory().unwrap_or(Path::new(""));
            prop_assert!(likely.components().all(|part| matches!(part, Component::Normal(_))));
        }
    }
}
