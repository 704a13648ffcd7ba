//! The paths of the files in a store's directory.

use std::path::{Path, PathBuf};

use sustain_proto::{FragmentId, PackId, PinName, ServiceName, SnapshotId};

const PACK_SUFFIX: &str = ".pack";
const REASON_SUFFIX: &str = ".reason";
const MANIFEST_SUFFIX: &str = ".manifest";
const SEGMENT_SUFFIX: &str = ".segment";
const FRAGMENT_SUFFIX: &str = ".fragment";

/// The paths of one store, as seen by one process.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    root: PathBuf,
    process: String,
}

impl Layout {
    /// `process` is a name that no other process has ever used.
    pub(crate) fn new(root: &Path, process: String) -> Self {
        Self { root: root.to_owned(), process }
    }

    /// The name of this process.
    pub(crate) fn process(&self) -> &str {
        &self.process
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn key(&self) -> PathBuf {
        self.root.join("key")
    }

    /// The key files of a standalone store, one per service.
    pub(crate) fn keys(&self) -> PathBuf {
        self.root.join("keys")
    }

    pub(crate) fn service_key(&self, service: &ServiceName) -> PathBuf {
        self.keys().join(service.as_str())
    }

    /// The node's service definitions, in files named `SERVICE.ID`.
    pub(crate) fn definitions(&self) -> PathBuf {
        self.root.join("definitions")
    }

    pub(crate) fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    pub(crate) fn packs(&self) -> PathBuf {
        self.root.join("packs")
    }

    pub(crate) fn manifests(&self) -> PathBuf {
        self.root.join("manifests")
    }

    /// The quarantine directory for damaged packs.
    pub(crate) fn quarantine(&self) -> PathBuf {
        self.root.join("aside")
    }

    pub(crate) fn quarantined_pack(&self, id: &PackId) -> PathBuf {
        self.quarantine().join(format!("{id}{PACK_SUFFIX}"))
    }

    /// The directory of partly received packs.
    pub(crate) fn incoming(&self) -> PathBuf {
        self.root.join("incoming")
    }

    pub(crate) fn incoming_pack(&self, id: &PackId) -> PathBuf {
        self.incoming().join(format!("{id}{PACK_SUFFIX}"))
    }

    /// The file that records why a pack was quarantined.
    pub(crate) fn quarantine_reason(&self, id: &PackId) -> PathBuf {
        self.quarantine().join(format!("{id}{REASON_SUFFIX}"))
    }

    /// The space reserved for freeing space on a full disk.
    pub(crate) fn reserve(&self) -> PathBuf {
        self.root.join("reserve")
    }

    /// The scrub log.
    pub(crate) fn checked(&self) -> PathBuf {
        self.root.join("checked")
    }

    /// The parent of every process's temporary directory.
    pub(crate) fn all_temporaries(&self) -> PathBuf {
        self.root.join("tmp")
    }

    /// This process's temporary directory.
    pub(crate) fn temporaries(&self) -> PathBuf {
        self.all_temporaries().join(&self.process)
    }

    /// The directory in which each process that has the store open keeps a locked file.
    pub(crate) fn processes(&self) -> PathBuf {
        self.root.join("processes")
    }

    /// The file of a process.
    pub(crate) fn process_file(&self, process: &str) -> PathBuf {
        self.processes().join(process)
    }

    /// The named pins, one file each.
    pub(crate) fn pins(&self) -> PathBuf {
        self.root.join("pins")
    }

    pub(crate) fn pin(&self, name: &PinName) -> PathBuf {
        self.pins().join(name.as_str())
    }

    /// The fragments, in one directory per service.
    pub(crate) fn fragments(&self) -> PathBuf {
        self.root.join("fragments")
    }

    pub(crate) fn fragments_of(&self, service: &ServiceName) -> PathBuf {
        self.fragments().join(service.as_str())
    }

    /// An append-only file of fragments.
    pub(crate) fn segment(&self, service: &ServiceName, number: u32) -> PathBuf {
        self.fragments_of(service).join(format!("{number:08}{SEGMENT_SUFFIX}"))
    }

    /// Partly received fragments, one file each.
    pub(crate) fn fragment_parts(&self, service: &ServiceName) -> PathBuf {
        self.fragments_of(service).join("incoming")
    }

    pub(crate) fn fragment_part(&self, service: &ServiceName, id: &FragmentId) -> PathBuf {
        self.fragment_parts(service).join(format!("{id}{FRAGMENT_SUFFIX}"))
    }

    /// Manifests that are kept without their packs.
    pub(crate) fn kept_manifests(&self, service: &ServiceName) -> PathBuf {
        self.fragments_of(service).join("manifests")
    }

    pub(crate) fn kept_manifest(&self, service: &ServiceName, id: &SnapshotId) -> PathBuf {
        self.kept_manifests(service).join(format!("{id}{MANIFEST_SUFFIX}"))
    }

    /// Parses a segment's file name.
    pub(crate) fn parse_segment(name: &str) -> Option<u32> {
        name.strip_suffix(SEGMENT_SUFFIX)?.parse().ok()
    }

    /// Parses the file name of a partly received fragment.
    pub(crate) fn parse_fragment_part(name: &str) -> Option<FragmentId> {
        name.strip_suffix(FRAGMENT_SUFFIX)?.parse().ok()
    }

    /// A pack's directory. There are 256, so that none grows too large to list.
    pub(crate) fn pack_dir(&self, id: &PackId) -> PathBuf {
        self.packs().join(&id.to_string()[..2])
    }

    pub(crate) fn pack(&self, id: &PackId) -> PathBuf {
        self.pack_dir(id).join(format!("{id}{PACK_SUFFIX}"))
    }

    pub(crate) fn manifest(&self, id: &SnapshotId) -> PathBuf {
        self.manifests().join(format!("{id}{MANIFEST_SUFFIX}"))
    }

    /// Parses a pack's file name.
    pub(crate) fn parse_pack(name: &str) -> Option<PackId> {
        name.strip_suffix(PACK_SUFFIX)?.parse().ok()
    }

    /// The pack at this path, if the path is a pack's.
    pub(crate) fn pack_of(path: &Path) -> Option<PackId> {
        path.file_name()?.to_str().and_then(Self::parse_pack)
    }

    /// Parses the name of a quarantine reason file.
    pub(crate) fn parse_reason(name: &str) -> Option<PackId> {
        name.strip_suffix(REASON_SUFFIX)?.parse().ok()
    }

    /// Parses a manifest's file name.
    pub(crate) fn parse_manifest(name: &str) -> Option<SnapshotId> {
        name.strip_suffix(MANIFEST_SUFFIX)?.parse().ok()
    }

    /// The snapshot whose manifest is at this path, if the path is a manifest's.
    pub(crate) fn manifest_of(path: &Path) -> Option<SnapshotId> {
        Self::parse_manifest(path.file_name()?.to_str()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back() {
        let layout = Layout::new(Path::new("/s"), "p".to_owned());
        let pack = PackId::from_bytes([0xab; 32]);
        let name = layout.pack(&pack);
        assert!(name.starts_with("/s/packs/ab"));
        let name = name.file_name().unwrap().to_str().unwrap();
        assert_eq!(Layout::parse_pack(name), Some(pack));
        assert_eq!(Layout::parse_manifest(name), None);
        assert_eq!(Layout::parse_pack("x.pack"), None);
        let mail = ServiceName::new("mail").unwrap();
        let segment = layout.segment(&mail, 7);
        assert_eq!(segment, Path::new("/s/fragments/mail/00000007.segment"));
        assert_eq!(Layout::parse_segment("00000007.segment"), Some(7));
        assert_eq!(Layout::parse_segment("x.segment"), None);
        assert_eq!(Layout::pack_of(&layout.quarantined_pack(&pack)), Some(pack));
        assert_eq!(Layout::pack_of(Path::new("/")), None);
    }
}
