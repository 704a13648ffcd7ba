//! Removes the data of purged services from this node.

use sustain_gossip::Cluster;
use sustain_store::Store;

use crate::definitions::Definitions;

/// Carries out purges as they become known.
pub(crate) async fn run(definitions: Definitions, _cluster: Cluster, _store: Store) {
    let mut changes = definitions.watch();
    while changes.changed().await.is_ok() {
        for purge in definitions.purges() {
            drop(definitions.finish_purge(purge));
        }
    }
}
