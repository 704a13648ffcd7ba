//! The downloads for which a nearly full node uses its reserve.

use std::time::Duration;

use sustain_store::{NoProgress, RebaseOptions, Retention};

use super::world::*;

const MIB: usize = 1 << 20;

/// Returns whether a node with 14 MiB of its reserve of 48 left may fetch the new base, and the snapshot before it.
fn may_fetch(base_bytes: usize) -> [bool; 2] {
    let primary = Node::new(1);
    primary.push(&noise(1, 10 * MIB));
    primary.push(&noise(2, base_bytes));
    let retention = Retention { keep_last: 2, ..Retention::NOTHING };
    let options = RebaseOptions { retention, ..RebaseOptions::default() };
    let rebase = primary.store.prepare_rebase_with(&service(SERVICE), options, &NoProgress).unwrap();
    rebase.commit(Duration::ZERO).unwrap();
    let catalog = published(&primary, None, None, &[]);
    let standby = Node::with_catalog(2, &catalog);
    [2, 1].map(|seq| {
        let entry = catalog.entries.iter().find(|entry| entry.seq == seq).unwrap();
        entry.packs.iter().all(|pack| standby.replica().has_room(14 << 20, 0, Some(pack.id)))
    })
}

/// Regression test: a full standby never got the result of `gc`, so the primary kept listing the deleted data.
#[test]
fn a_full_node_fetches_a_small_new_base_although_the_older_snapshots_do_not_fit() {
    assert_eq!(may_fetch(MIB), [true, false]);
    assert_eq!(may_fetch(13 * MIB), [false, false]);
}
