//! The ballot of a storage-only node, which does not run a service but may hold its snapshots.

use sustain_proto::wire::{Ballot, SnapshotSummary};
use sustain_proto::{ServiceName, limits};
use sustain_store::{ReadError, SnapshotInfo, Store};

/// Such a node never takes over, but its snapshots count, because it may be the only one with the newest durable
/// snapshot, and its answer counts towards a majority. Returns none if it holds nothing of a service that the
/// cluster does not define: that may be missing from its configuration by mistake, which a refusal reveals. Reads the
/// store.
///
/// # Errors
/// If the store cannot be read.
pub(crate) fn ballot(
    store: &Store,
    service: &ServiceName,
    is_defined: bool,
) -> Result<Option<Ballot>, ReadError> {
    let known: Vec<SnapshotSummary> =
        store.snapshots(Some(service))?.iter().map(SnapshotInfo::summary).collect();
    let first = known.len().saturating_sub(limits::CONTROL_SNAPSHOTS_MAX);
    Ok((is_defined || !known.is_empty()).then(|| Ballot {
        hears: None,
        term_known: known.iter().map(|summary| summary.term).max(),
        priority: 0,
        eligible: false,
        able: false,
        failed: Vec::new(),
        snapshots: known[first..].to_vec(),
    }))
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, RegionName};
    use sustain_store::{KeySource, PushLineage, PushRequest, StoreOptions};

    use super::*;

    struct Zeros;

    impl sustain_store::RegionSource for Zeros {
        fn bytes(&self) -> u64 {
            65_536
        }

        fn read_at(&self, _offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
            buf.fill(1);
            Ok(())
        }
    }

    /// A joined node without the service in its configuration refused to vote. A cold start then waited a minute for
    /// a majority, and ignored that node's snapshots.
    #[test]
    fn a_storage_only_node_votes_with_its_snapshots_and_is_never_eligible() {
        let directory = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { key: KeySource::Given([7; 32]), create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let (service, node) = ("mail".parse().unwrap(), NodeId::from_bytes([5; 32]));
        assert_eq!(ballot(&store, &service, false).unwrap(), None);
        assert!(ballot(&store, &service, true).unwrap().is_some_and(|ballot| !ballot.eligible));
        let lineage = PushLineage::ContinueNewest { node, nonce: 1 };
        let mut push =
            store.begin_push(PushRequest { service: service.clone(), lineage, time_ms: 0 }).unwrap();
        push.ingest(&RegionName::new("ram").unwrap(), &Zeros).unwrap();
        let pushed = push.commit().unwrap();
        let held = ballot(&store, &service, false).unwrap().unwrap();
        assert_eq!(held.snapshots.iter().map(|it| it.id).collect::<Vec<_>>(), [pushed.snapshot]);
        assert_eq!(held.term_known.map(|term| term.node), Some(node));
        assert!(!held.able && !held.eligible && held.hears.is_none());
    }
}
