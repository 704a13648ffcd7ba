//! Finds the projects in a directory of stacks, and the order in which they can start.

use std::path::{Path, PathBuf};

use sustain_node::exit;
use sustain_node::operations::Failure;

use super::neighbours::Lent;
use super::project::Project;
use super::resident::Resident;
use super::sources::NAMES;
use crate::host::cannot;

/// Lists the subdirectories that have a Compose file.
pub(crate) fn find(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut found = Vec::new();
    for entry in directory.read_dir().map_err(cannot("read", directory))? {
        let path = entry.map_err(cannot("read", directory))?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        if !is_hidden && NAMES.iter().any(|name| path.join(name).exists()) {
            found.push(path);
        }
    }
    if found.is_empty() {
        let what = format!("no directory in {} has a Compose file", directory.display());
        return Err(Failure::new(exit::USAGE, what).with_hint("--compose takes a single project"));
    }
    found.sort();
    Ok(found)
}

/// Whether a project uses a network, a volume, a container or a directory of another one.
fn depends_on(project: &Project, other: &Project) -> bool {
    let lent = Lent::new(&[Resident::draft(other)], None);
    let is_defined = |wanted: &(&'static str, String)| match wanted {
        _ if other.translation.strangers.contains(wanted) => false,
        ("containers", name) => lent.containers.contains(name),
        (section, name) => lent.find(section, name, true).is_some(),
    };
    let is_of_other = |source: &PathBuf| {
        source.starts_with(&other.record.directory) && !source.starts_with(&project.record.directory)
    };
    project.translation.strangers.iter().any(is_defined) || project.record.mounts.values().any(is_of_other)
}

/// Orders projects that were read on their own, so that each follows those on which it depends.
pub(crate) fn in_order<T>(mut pending: Vec<(T, Project)>) -> Vec<T> {
    let mut ordered = Vec::new();
    while !pending.is_empty() {
        let is_free =
            |(_, project): &(T, Project)| !pending.iter().any(|(_, other)| depends_on(project, other));
        // In a cycle, the first project creates what it needs.
        ordered.push(pending.remove(pending.iter().position(is_free).unwrap_or(0)).0);
    }
    ordered
}
