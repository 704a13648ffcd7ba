//! Nodes that are asked for what they say they hold.

use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_proto::NodeId;

use super::harness::{self, PATIENCE, TestNode};
use crate::Tuning;
use crate::replication::audit::{Audits, Finding};
use crate::replication::driver::auditor;
use crate::replication::logic::{Message, Report};

/// A server's audits, whose minutes go by as fast as it can ask.
struct Auditor<'a> {
    server: &'a TestNode,
    audits: Audits,
    now_ms: u64,
}

impl<'a> Auditor<'a> {
    fn of(server: &'a TestNode) -> Self {
        Self { server, audits: Audits::new(StdRng::seed_from_u64(1)), now_ms: 0 }
    }

    /// What is found in so many minutes.
    async fn audit(&mut self, minutes: u64) -> Vec<(NodeId, Finding)> {
        let layers = self.server.cluster.layers();
        let until_ms = self.now_ms + minutes * 60_000;
        let mut all = Vec::new();
        while self.now_ms < until_ms {
            self.now_ms += 15_000;
            let (said, depot) = layers.replication.said().await.unwrap();
            for audit in self.audits.next(&said, &layers.net.peers.ids(), self.now_ms) {
                let finding = auditor::carry_out(&layers.replication, &depot, &audit).await;
                self.audits.found(audit.node, finding, self.now_ms);
                all.push((audit.node, finding));
            }
        }
        all
    }

    /// Audits until this node counts, or counts no more.
    async fn until(&mut self, node: &TestNode, counts: bool, before: impl Fn()) {
        let until = Instant::now() + 3 * PATIENCE;
        while self.audits.counts(&node.id()) != counts {
            assert!(Instant::now() < until, "it never comes to that");
            before();
            self.audit(1).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_what_it_says_passes_and_whose_packs_have_rotted_does_not() {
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

/// Most nodes hold one fragment of each pack, and nobody else has the same: what they said was never checked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_larger_cluster_who_has_nothing_or_rotten_fragments_fails_and_nobody_else() {
    let mut configs = harness::configs(12, &Tuning { neighbours: 4, ..Tuning::default() });
    // The last one has no room for anything.
    configs[11].1.share.storage_bytes = Some(1);
    let nodes = harness::start_with(configs).await;
    for node in &nodes {
        node.wait_status("a choice", |status| status.index.is_some()).await;
    }
    let mut bytes = harness::noise(1, 3 << 20);
    let mut auditor = Auditor::of(&nodes[0]);
    let mut audited = Vec::new();
    for round in 0..4 {
        bytes[round << 19..][..400_000].fill(round as u8);
        let pushed = nodes[0].push("mail", &bytes).snapshot;
        nodes[0].retain_warm("mail", 1, vec![nodes[1 + round % 2].id()]);
        nodes[0].wait_level(pushed, 1).await;
        // Meanwhile they fetch, make fragments, and drop what they need no more.
        audited.extend(auditor.audit(10).await);
    }
    // Who has told the server nothing yet is not asked.
    let until = Instant::now() + 3 * PATIENCE;
    while audited.iter().filter(|(_, finding)| *finding == Finding::Sound).count() <= 11 {
        assert!(Instant::now() < until, "too few are audited: {audited:?}");
        audited.extend(auditor.audit(1).await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(auditor.audits.failing().is_empty(), "{audited:?}");
    let (rotten, liar) = (with_fragments_only(&nodes[3..11]).await, &nodes[11]);
    let (claim, server) = (claim_to_everything(liar, &nodes[0]).await, nodes[0].id());
    // Again and again, as the server forgets what was said in a life after which it hears an older one.
    let lie = || liar.cluster.layers().replication.post(&server, claim.clone());
    auditor.until(liar, false, lie).await;
    auditor.until(rotten, false, || rotten.damage_fragments()).await;
    let failing = auditor.audits.failing();
    assert_eq!(failing, [rotten.id(), liar.id()].into());
    // It has noticed by that, and fetches them anew.
    auditor.until(rotten, true, || ()).await;
    assert!(!auditor.audits.counts(&liar.id()));
    harness::stop(&nodes).await;
}

/// One of these nodes that has all that it is to have, and no whole pack by which it has its fragments, too.
async fn with_fragments_only(nodes: &[TestNode]) -> &TestNode {
    let until = Instant::now() + 3 * PATIENCE;
    loop {
        for node in nodes {
            let status = node.cluster.keeping().await.unwrap_or_default();
            if status.missing_parts == 0 && status.pack_bytes == 0 && status.fragment_bytes > 0 {
                return node;
            }
        }
        assert!(Instant::now() < until, "nobody has only fragments");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// What a node sends to tell a server that it has synced all there is.
async fn claim_to_everything(liar: &TestNode, server: &TestNode) -> Message {
    let term = server.store.snapshots(None).unwrap().pop().unwrap().term;
    let index = liar.cluster.keeping().await.unwrap().index;
    let (service, node) = (harness::service_name("mail"), liar.id());
    // No report that it sends by itself comes after this one.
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
