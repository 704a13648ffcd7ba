//! Finds the mounts that reach one directory by different paths, so that they share it in the guest too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::translate::Mount;

/// For the place that a mount's own path would give it in the guest, the place that it has instead.
pub(super) type Aliases = BTreeMap<PathBuf, PathBuf>;

/// Resolves the links in the part of a path that exists.
pub(super) fn real_path(path: &Path) -> PathBuf {
    for start in path.ancestors() {
        if let Ok(real) = start.canonicalize() {
            let rest = path.strip_prefix(start).unwrap_or(path);
            return real.components().chain(rest.components()).collect();
        }
    }
    path.to_owned()
}

/// Adds an alias for each mount that lies in another one, and returns warnings about those that stay separate.
///
/// The guest's data must not move. An existing alias therefore stays, even on a machine without the link, and so does
/// a mount for which `is_installed` is true.
pub(super) fn extend(
    aliases: &mut Aliases,
    mounts: &BTreeMap<PathBuf, Mount>,
    is_installed: impl Fn(&Path) -> bool,
    real_path: impl Fn(&Path) -> PathBuf,
) -> Vec<String> {
    let mut all =
        Vec::from_iter(mounts.iter().map(|(place, mount)| (real_path(&mount.source), place, mount)));
    // An outer directory comes first. Of two paths to one directory, the installed one or the direct one does.
    all.sort_by_key(|(real, place, mount)| {
        (real.components().count(), !is_installed(place), *real != mount.source)
    });
    let mut placed: Vec<(&Path, PathBuf, &Mount)> = Vec::new();
    let mut warnings = Vec::new();
    for (real, own_place, mount) in &all {
        let mut outers = Vec::new();
        for (outer, place, other) in &placed {
            if let Ok(rest) = real.strip_prefix(outer) {
                outers.push((PathBuf::from_iter(place.components().chain(rest.components())), *other));
            }
        }
        let source = mount.source.display();
        let place = aliases.get(*own_place).unwrap_or(own_place);
        match outers.first() {
            _ if outers.iter().any(|(shared, _)| shared == place) => {}
            _ if place != *own_place => warnings.push(format!(
                "{source} does not lead into another mount on this machine, but still does in the guest; mount it by \
                 a new path to separate them"
            )),
            Some((_, other)) if is_installed(own_place) => warnings.push(format!(
                "{} and {source} share files on this machine, but the guest has separate copies",
                other.source.display()
            )),
            Some((shared, _)) => {
                aliases.insert((*own_place).clone(), shared.clone());
            }
            None => {}
        }
        placed.push((real, aliases.get(*own_place).unwrap_or(own_place).clone(), mount));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounts() -> BTreeMap<PathBuf, Mount> {
        let mount =
            |path: &str| (format!("/guest{path}").into(), Mount { source: path.into(), is_required: false });
        BTreeMap::from(["/app/media", "/disk/media/inbox", "/app/media/films", "/app/other"].map(mount))
    }

    fn through_link(path: &Path) -> PathBuf {
        path.strip_prefix("/app/media").map_or(path.to_owned(), |rest| Path::new("/disk/media").join(rest))
    }

    #[test]
    fn a_mount_inside_a_linked_one_shares_its_place_for_ever() {
        let mut aliases = Aliases::new();
        assert!(extend(&mut aliases, &mounts(), |_| false, through_link).is_empty());
        let expected = Aliases::from([("/guest/disk/media/inbox".into(), "/guest/app/media/inbox".into())]);
        assert_eq!(aliases, expected);
        assert_eq!(extend(&mut aliases, &mounts(), |_| true, Path::to_owned).len(), 1);
        assert_eq!(aliases, expected);
    }

    #[test]
    fn installed_copies_stay_separate_with_a_warning() {
        let mut aliases = Aliases::new();
        assert_eq!(extend(&mut aliases, &mounts(), |_| true, through_link).len(), 1);
        assert!(aliases.is_empty());
    }
}
