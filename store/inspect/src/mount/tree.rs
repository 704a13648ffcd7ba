//! The directory tree, computed from the store's current snapshots on each request.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use sustain_proto::{Manifest, ServiceName, SnapshotId};
use sustain_store::{ReadError, SnapshotInfo, Store};

use super::node::{Kind, LATEST, MANIFEST, MountedSnapshot, Node, ROOT, number_of};
use crate::limits;

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) number: u64,
    pub(crate) kind: Kind,
    pub(crate) name: String,
}

/// The contents of `manifest.json`.
#[derive(Serialize)]
struct ManifestFile<'a> {
    id: SnapshotId,
    #[serde(flatten)]
    manifest: &'a Manifest,
}

/// Looks up `name`; `None` if it does not exist or `directory` is not a directory.
pub(crate) fn lookup(store: &Store, directory: &Node, name: &str) -> Result<Option<Node>, ReadError> {
    match directory {
        Node::Root => {
            let Ok(service) = ServiceName::new(name) else { return Ok(None) };
            Ok(store.services()?.contains(&service).then_some(Node::Service(service)))
        }
        Node::Service(service) if name == LATEST => {
            Ok(newest(store, service)?.map(|_| Node::Latest(service.clone())))
        }
        Node::Service(service) => snapshot(store, service, name),
        Node::Snapshot(mounted) if name == MANIFEST => {
            Ok(Some(Node::Manifest(mounted.clone(), manifest_json(mounted))))
        }
        Node::Snapshot(mounted) => {
            let regions = &mounted.manifest.regions;
            let number = regions.iter().position(|region| region.name.as_str() == name);
            Ok(number.map(|number| Node::Region(mounted.clone(), number)))
        }
        _ => Ok(None),
    }
}

/// Looks up a snapshot by id. A former id or an id prefix yields a link to the current id.
fn snapshot(store: &Store, service: &ServiceName, name: &str) -> Result<Option<Node>, ReadError> {
    // Reject unrelated names such as `.git`, and selectors, which contain `@`.
    if !name.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(None);
    }
    let mut tries = 1;
    let (id, manifest) = loop {
        let Ok(id) = store.resolve(name) else { return Ok(None) };
        match store.manifest(id) {
            // A concurrent rebase renamed the snapshot.
            Err(ReadError::NotFound { .. }) if tries < limits::CHOICES_MAX => tries += 1,
            Err(ReadError::NotFound { .. }) => return Ok(None),
            other => break (id, other?.0),
        }
    };
    if manifest.service != *service {
        return Ok(None);
    }
    if id.to_string() != name {
        return Ok(Some(Node::Alias(service.clone(), name.to_owned())));
    }
    Ok(Some(Node::Snapshot(Arc::new(MountedSnapshot { id, manifest, data_bytes: OnceLock::new() }))))
}

/// The target of a link; `None` if the node is not a link or its snapshot is gone.
pub(crate) fn target(store: &Store, link: &Node) -> Result<Option<String>, ReadError> {
    match link {
        Node::Latest(service) => Ok(newest(store, service)?.map(|newest| newest.id.to_string())),
        Node::Alias(_, name) => match store.resolve(name) {
            Ok(id) => Ok(Some(id.to_string())),
            Err(ReadError::NotFound { .. } | ReadError::Ambiguous { .. }) => Ok(None),
            Err(error) => Err(error),
        },
        _ => Ok(None),
    }
}

/// The entries of a directory.
pub(crate) fn entries(store: &Store, directory: &Node) -> Result<Vec<Entry>, ReadError> {
    let own = directory.number();
    let (parent, children) = match directory {
        Node::Root => {
            let services = store.services()?.into_iter();
            (ROOT, services.map(|service| (service.to_string(), Kind::Directory)).collect())
        }
        Node::Service(service) => {
            let snapshots = store.snapshots(Some(service))?;
            let latest = (!snapshots.is_empty()).then(|| (LATEST.to_owned(), Kind::Link));
            let directories = snapshots.iter().map(|snapshot| (snapshot.id.to_string(), Kind::Directory));
            (ROOT, directories.chain(latest).collect())
        }
        Node::Snapshot(mounted) => {
            let regions = mounted.manifest.regions.iter().map(|region| (region.name.to_string(), Kind::File));
            let service = number_of(mounted.manifest.service.as_str());
            (service, regions.chain([(MANIFEST.to_owned(), Kind::File)]).collect::<Vec<_>>())
        }
        _ => (own, Vec::new()),
    };
    let path = directory.path();
    let mut entries = vec![
        Entry { number: own, kind: Kind::Directory, name: ".".to_owned() },
        Entry { number: parent, kind: Kind::Directory, name: "..".to_owned() },
    ];
    for (name, kind) in children {
        if !is_plain(&name) {
            tracing::error!(folder = path, name, "skipping an entry with an invalid file name");
            continue;
        }
        let child_path = if path.is_empty() { name.clone() } else { format!("{path}/{name}") };
        entries.push(Entry { number: number_of(&child_path), kind, name });
    }
    Ok(entries)
}

/// Whether `name` is a valid file name. Store names and ids always are; this is defence in depth.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && !name.contains(['/', '\0'])
}

/// A node's modification time: the creation time of its snapshot, or of the newest snapshot in its service or, for
/// the root, in the store. The Unix epoch if there is none.
pub(crate) fn modified(store: &Store, node: &Node) -> Result<SystemTime, ReadError> {
    let time_ms = match node {
        Node::Snapshot(mounted) | Node::Manifest(mounted, _) | Node::Region(mounted, _) => {
            mounted.manifest.time_ms
        }
        Node::Service(service) | Node::Latest(service) | Node::Alias(service, _) => {
            newest(store, service)?.map_or(0, |newest| newest.time_ms)
        }
        Node::Root => {
            let all = store.snapshots(None)?;
            all.iter().map(|snapshot| snapshot.time_ms).max().unwrap_or(0)
        }
    };
    // A manifest's time is untrusted; an unrepresentable one becomes the epoch.
    let since = Duration::from_millis(time_ms);
    Ok(SystemTime::UNIX_EPOCH.checked_add(since).unwrap_or(SystemTime::UNIX_EPOCH))
}

/// The newest complete snapshot of a service.
fn newest(store: &Store, service: &ServiceName) -> Result<Option<SnapshotInfo>, ReadError> {
    Ok(store.snapshots(Some(service))?.pop())
}

fn manifest_json(mounted: &MountedSnapshot) -> Arc<[u8]> {
    let file = ManifestFile { id: mounted.id, manifest: &mounted.manifest };
    // Serialization cannot fail: a manifest has only names and numbers.
    let mut text = serde_json::to_vec_pretty(&file).unwrap_or_default();
    text.push(b'\n');
    text.into()
}

#[cfg(test)]
mod tests {
    use super::is_plain;
    use sustain_proto::{RegionName, ServiceName};

    #[test]
    fn hostile_names_are_refused_twice() {
        for name in ["", ".", "..", "a/b", "/etc", ".hidden", "a\0b", "../../x"] {
            assert!(!is_plain(name), "{name:?}");
            assert!(ServiceName::new(name).is_err() && RegionName::new(name).is_err(), "{name:?}");
        }
        assert!(is_plain("disk0") && is_plain("manifest.json") && is_plain("latest"));
    }
}
