//! The kinds of node in a mount, and their inode numbers.

use std::sync::{Arc, OnceLock};

use sustain_proto::{Manifest, Region, ServiceName, SnapshotId};

/// The inode number that FUSE requires for the root directory.
pub(crate) const ROOT: u64 = 1;

/// The name of the link to a service's newest snapshot.
pub(crate) const LATEST: &str = "latest";

/// The name of a snapshot's manifest file.
pub(crate) const MANIFEST: &str = "manifest.json";

/// A snapshot that the kernel has looked up.
#[derive(Debug)]
pub(crate) struct MountedSnapshot {
    pub(crate) id: SnapshotId,
    pub(crate) manifest: Manifest,
    /// The size of each region's non-zero chunks, computed on first use.
    pub(crate) data_bytes: OnceLock<Vec<u64>>,
}

/// The object behind an inode.
#[derive(Debug, Clone)]
pub(crate) enum Node {
    /// The root, with one directory per service.
    Root,
    /// A service, with one directory per snapshot and a link to the newest.
    Service(ServiceName),
    /// The link to the newest snapshot.
    Latest(ServiceName),
    /// A link from a snapshot's former id, or from an id prefix.
    Alias(ServiceName, String),
    /// A snapshot, with its manifest and regions.
    Snapshot(Arc<MountedSnapshot>),
    /// A snapshot's manifest as JSON.
    Manifest(Arc<MountedSnapshot>, Arc<[u8]>),
    /// A region, by its index in the manifest.
    Region(Arc<MountedSnapshot>, usize),
}

/// The file type of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    Link,
    File,
}

impl Node {
    pub(crate) const fn kind(&self) -> Kind {
        match self {
            Self::Root | Self::Service(_) | Self::Snapshot(_) => Kind::Directory,
            Self::Latest(_) | Self::Alias(..) => Kind::Link,
            Self::Manifest(..) | Self::Region(..) => Kind::File,
        }
    }

    /// The region, if the node is one.
    pub(crate) fn region(&self) -> Option<&Region> {
        match self {
            Self::Region(mounted, number) => mounted.manifest.regions.get(*number),
            _ => None,
        }
    }

    /// Its path below the mount point.
    pub(crate) fn path(&self) -> String {
        let child_path = |mounted: &MountedSnapshot, name: &str| {
            format!("{}/{}/{name}", mounted.manifest.service, mounted.id)
        };
        match self {
            Self::Root => String::new(),
            Self::Service(service) => service.to_string(),
            Self::Latest(service) => format!("{service}/{LATEST}"),
            Self::Alias(service, name) => format!("{service}/{name}"),
            Self::Snapshot(mounted) => format!("{}/{}", mounted.manifest.service, mounted.id),
            Self::Manifest(mounted, _) => child_path(mounted, MANIFEST),
            Self::Region(mounted, _) => {
                child_path(mounted, self.region().map_or("", |region| region.name.as_str()))
            }
        }
    }

    /// A unique key: the path, with a suffix for an alias, which may replace a directory of the same name.
    pub(crate) fn key(&self) -> String {
        match self {
            Self::Alias(..) => self.path() + "@",
            _ => self.path(),
        }
    }

    /// The inode number: 63 bits of the key's hash, so it is the same in every mount.
    pub(crate) fn number(&self) -> u64 {
        match self {
            Self::Root => ROOT,
            _ => number_of(&self.key()),
        }
    }
}

/// The inode number for a key other than the root's.
pub(crate) fn number_of(key: &str) -> u64 {
    let hash = blake3::hash(key.as_bytes());
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hash.as_bytes()[..8]);
    // Zero and one are reserved, and some programs treat inode numbers as signed.
    (u64::from_le_bytes(bytes) >> 1).max(ROOT + 1)
}
