//! Starting from a snapshot of which a pack is lost on every node.

use sustain_proto::{RegionName, StoreFormat};

use super::harness;
use crate::{GatherError, Tuning};

/// Regression: in format 2 the guest was started, and paused for good at its first read of the pack, although an older
/// snapshot was complete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_fails_if_no_peer_has_a_pack_of_the_disk() {
    let (ram, disk) = (harness::noise(1, 200_000), harness::noise(2, 34 << 20));
    for format in [StoreFormat::V1, StoreFormat::V2] {
        let nodes = harness::start_as(2, &Tuning::default(), format).await;
        let id = nodes[0].push_regions("mail", &[("ram", &ram), ("disk0", &disk)]).snapshot;
        let name = RegionName::new("disk0").unwrap();
        let (pack, _) = nodes[0].store.open_snapshot(id).unwrap().chunk_of(&name, 300).unwrap();
        let is_it = |path: &std::path::PathBuf| path.to_string_lossy().contains(&pack.id.to_string());
        let path = nodes[0].pack_files().into_iter().find(is_it).unwrap();
        std::fs::remove_file(path).unwrap();

        let started = nodes[1].cluster.gather_to_start(id, vec![name]).await;
        let is_named = matches!(&started, Err(GatherError::Missing { missing, .. }) if *missing == [pack.id]);
        assert!(is_named && !nodes[1].store.has_snapshot(&id), "{format:?}: {started:?}");
        harness::stop(&nodes).await;
    }
}
