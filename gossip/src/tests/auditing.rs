//! Audits against running nodes.

use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_proto::NodeId;

use super::harness::{self, TIMEOUT, TestNode};
use crate::Tuning;
use crate::replication::audit::{Audits, Finding};
use crate::replication::driver::auditor;
use crate::replication::logic::{Message, Report};

/// Runs a primary's audits on a virtual clock that advances as fast as the requests complete.
struct Auditor<'a> {
    primary: &'a TestNode,
    audits: Audits,
    now_ms: u64,
}

impl<'a> Auditor<'a> {
    fn of(primary: &'a TestNode) -> Self {
        Self { primary, audits: Audits::new(StdRng::seed_from_u64(1)), now_ms: 0 }
    }

    /// Audits for this many virtual minutes and returns the findings.
    async fn audit(&mut self, minutes: u64) -> Vec<(NodeId, Finding)> {
        let layers = self.primary.cluster.layers();
        let until_ms = self.now_ms + minutes * 60_000;
        let mut all = Vec::new();
        while self.now_ms < until_ms {
            self.now_ms += 15_000;
            let (said, replicas) = layers.replication.acknowledgements().await.unwrap();
            for audit in self.audits.next_of(&said, &layers.net.peers.ids(), self.now_ms) {
                let finding = auditor::perform(&layers.replication, &replicas, &audit).await;
                self.audits.found(audit.node, finding, self.now_ms);
                all.push((audit.node, finding));
            }
        }
        all
    }

    /// Audits until the node's standing equals `counts`.
    async fn until(&mut self, node: &TestNode, counts: bool, before: impl Fn()) {
        let until = Instant::now() + 3 * TIMEOUT;
        while self.audits.counts(&node.id()) != counts {
            assert!(Instant::now() < until, "the node's standing never changed");
            before();
            self.audit(1).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intact_nodes_pass_and_a_node_with_corrupt_packs_fails() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let id = nodes[0].push("mail", &harness::noise(5, 2_000_000)).snapshot;
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(id, 1).await;
    let mut auditor = Auditor::of(&nodes[0]);
    let found = auditor.audit(15).await;
    assert!(found.len() >= 2 && found.iter().all(|(_, finding)| *finding == Finding::Sound), "{found:?}");
    assert!(nodes[1].damage_packs() > 0);
    auditor.until(&nodes[1], false, || ()).await;
    assert!(auditor.audits.counts(&nodes[2].id()));
    harness::stop(&nodes).await;
}

/// Most nodes hold a unique fragment of each pack, so only an audit can check their acknowledgements.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_larger_cluster_only_nodes_with_missing_or_corrupt_fragments_fail() {
    let mut configs = harness::configs(12, &Tuning { neighbours: 4, ..Tuning::default() });
    // The last node has no storage space.
    configs[11].1.share.storage_bytes = Some(1);
    let nodes = harness::start_with(configs).await;
    for node in &nodes {
        node.wait_status("a fragment index", |status| status.index.is_some()).await;
    }
    let mut bytes = harness::noise(1, 3 << 20);
    let mut auditor = Auditor::of(&nodes[0]);
    let mut audited = Vec::new();
    for round in 0..4 {
        bytes[round << 19..][..400_000].fill(round as u8);
        let pushed = nodes[0].push("mail", &bytes).snapshot;
        nodes[0].retain_warm("mail", 1, vec![nodes[1 + round % 2].id()]);
        nodes[0].wait_level(pushed, 1).await;
        // Meanwhile the nodes fetch packs, encode fragments and drop what they no longer need.
        audited.extend(auditor.audit(10).await);
    }
    // A node that has acknowledged nothing yet is not audited.
    let until = Instant::now() + 3 * TIMEOUT;
    while audited.iter().filter(|(_, finding)| *finding == Finding::Sound).count() <= 11 {
        assert!(Instant::now() < until, "too few nodes were audited: {audited:?}");
        audited.extend(auditor.audit(1).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(auditor.audits.failing().is_empty(), "{audited:?}");
    let (rotten, liar) = (with_fragments_only(&nodes[3..11]).await, &nodes[11]);
    let (claim, primary) = (claim_to_everything(liar, &nodes[0]).await, nodes[0].id());
    // Repeat the lie: the primary forgets a report when it then hears from an older incarnation.
    let lie = || liar.cluster.layers().replication.post(&primary, claim.clone());
    auditor.until(liar, false, lie).await;
    auditor.until(rotten, false, || rotten.damage_fragments()).await;
    let failing = auditor.audits.failing();
    assert_eq!(failing, [rotten.id(), liar.id()].into());
    // The audit has revealed the damage to the node, which fetches its fragments again.
    auditor.until(rotten, true, || ()).await;
    assert!(!auditor.audits.counts(&liar.id()));
    harness::stop(&nodes).await;
}

/// Finds a node that holds its full share, and no complete pack from which it could encode its fragments.
async fn with_fragments_only(nodes: &[TestNode]) -> &TestNode {
    let until = Instant::now() + 3 * TIMEOUT;
    loop {
        for node in nodes {
            let status = node.cluster.keeping().await.unwrap_or_default();
            if status.missing_parts == 0 && status.pack_bytes == 0 && status.fragment_bytes > 0 {
                return node;
            }
        }
        assert!(Instant::now() < until, "no node holds only fragments");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A report that claims everything is synced.
async fn claim_to_everything(liar: &TestNode, primary: &TestNode) -> Message {
    let term = primary.store.snapshots(None).unwrap().pop().unwrap().term;
    let index = liar.cluster.keeping().await.unwrap().index;
    let (service, node) = (harness::service_name("mail"), liar.id());
    // These values outrank every report that the node sends itself.
    let (life, number, to) = (u64::MAX, u64::MAX, u64::MAX);
    Message::Report(Report {
        service,
        term,
        node,
        life,
        number,
        is_whole: false,
        index,
        to,
        is_capped: false,
    })
}
