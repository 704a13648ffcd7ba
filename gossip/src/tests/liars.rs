//! Members that send false responses.

use std::sync::Arc;

use quinn::{Connection, Endpoint, EndpointConfig, SendStream, ServerConfig};
use sustain_mesh::net::tls::Pinned;
use sustain_mesh::net::{frames, tls};
use sustain_proto::wire::{Lane, Request, Response, SnapshotSummary, Versions};
use sustain_proto::{NodeId, Piece, SnapshotId, Term, group_count};
use sustain_store::{PushLineage, Store};
use tokio_util::task::TaskTracker;

use super::bans::others_are_served;
use super::gathering::silent;
use super::harness::{self, Event, TestNode};
use crate::Tuning;
use crate::recovery::gather::{ask_snapshots, signed_snapshots};
use crate::transfer::queries::{known_manifest, summaries};

/// The subject of the lie.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Lie {
    /// Group lists.
    Lists,
    /// The bytes of groups, as from a damaged disk. The lists are correct.
    Bytes,
    /// The list of snapshots and their manifests.
    Metadata,
    /// A snapshot that no primary took, but that is complete and consistent.
    Forgery,
    /// Responses that are not valid frames.
    Frames,
}

/// A fake node with a member's key and address, which serves from `store`.
struct Liar {
    lie: Lie,
    store: Store,
    tasks: TaskTracker,
}

impl Liar {
    fn run(self, node: (std::net::UdpSocket, crate::ClusterConfig), peers: Vec<NodeId>) {
        let (socket, config) = node;
        let pinned = Arc::<Pinned>::default();
        pinned.set(peers.into_iter().collect());
        let crypto = tls::server(&config.key, pinned, Versions::default()).unwrap();
        let server = ServerConfig::with_crypto(Arc::new(crypto));
        let runtime = quinn::default_runtime().unwrap();
        let endpoint = Endpoint::new(EndpointConfig::default(), Some(server), socket, runtime).unwrap();
        let liar = Arc::new(self);
        let tasks = liar.tasks.clone();
        tasks.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let liar = liar.clone();
                liar.tasks.clone().spawn(async move {
                    if let Ok(connection) = incoming.await {
                        liar.serve(connection).await;
                    }
                });
            }
        });
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        while let Ok((mut send, mut receive)) = connection.accept_bi().await {
            let liar = self.clone();
            self.tasks.spawn(async move {
                if let Ok(request) = frames::read::<Request>(&mut receive, 1 << 20).await {
                    liar.answer(request, &mut send).await;
                    let _ = send.finish();
                }
            });
        }
    }

    async fn answer(&self, request: Request, send: &mut SendStream) {
        if self.lie == Lie::Frames {
            // Fails if the other side has closed the stream.
            let _ = send.write_all(&[7; 1_000]).await;
            return;
        }
        let response = match &request {
            Request::HavePacks { ids } => Response::Having { packs: ids.clone() },
            Request::GetGroups { pieces } => {
                let bytes = pieces.iter().map(|piece| self.store.pack_bytes(&pack(piece)).unwrap());
                Response::Groups { counts: bytes.map(|bytes| group_count(bytes) as u32).collect() }
            }
            Request::GetRanges { ranges } => Response::Ranges { here: vec![true; ranges.len()] },
            Request::Snapshots { .. } if self.lie == Lie::Metadata => {
                let term = Term { counter: 99, node: NodeId::from_bytes([1; 32]), nonce: 0 };
                let id = SnapshotId::from_bytes([9; 32]);
                let list =
                    vec![SnapshotSummary { id, term, origin: None, seq: 1, durable: true, whole: true }];
                Response::Snapshots { list }
            }
            Request::Snapshots { service } if self.lie == Lie::Forgery => {
                Response::Snapshots { list: summaries(&self.store, service).unwrap() }
            }
            Request::GetManifest { id } if self.lie == Lie::Forgery => {
                Response::Manifest { bytes: known_manifest(&self.store, *id).unwrap() }
            }
            Request::GetManifest { .. } if self.lie == Lie::Metadata => {
                Response::Manifest { bytes: self.store.manifests_for(first(&self.store)).unwrap().remove(0) }
            }
            Request::Renamed { .. } if self.lie == Lie::Metadata => {
                let newest = self.store.snapshots(None).unwrap().pop().unwrap();
                Response::Renamed(newest.service, newest.id)
            }
            _ => Response::refused("not here"),
        };
        let _ = frames::write(send, &response, Lane::Bulk.frame_bytes_max()).await;
        match request {
            Request::GetGroups { pieces } => {
                for piece in pieces {
                    let values = self.store.pack_groups(pack(&piece)).unwrap();
                    let mut raw = values.as_flattened().to_vec();
                    if self.lie == Lie::Lists {
                        raw[5] ^= 1;
                    }
                    let _ = send.write_all(&raw).await;
                }
            }
            // Wrong bytes would add to the score, and could be the violation that the ban names.
            Request::GetRanges { ranges } if self.lie != Lie::Lists => {
                for range in ranges {
                    let _ = send.write_all(&vec![3; range.bytes as usize]).await;
                }
            }
            _ => {}
        }
    }
}

fn pack(piece: &Piece) -> sustain_proto::PackId {
    let Piece::Pack(id) = piece else { panic!("{piece:?}") };
    *id
}

fn first(store: &Store) -> SnapshotId {
    store.snapshots(None).unwrap().first().unwrap().id
}

/// Starts two honest nodes, and a liar as the third member with the second node's store.
async fn two_and(lie: Lie) -> Vec<TestNode> {
    two_and_with(lie, None).await
}

/// As `two_and`, with another store for the liar.
async fn two_and_with(lie: Lie, store: Option<Store>) -> Vec<TestNode> {
    let mut configs = harness::configs(3, &Tuning::default());
    let third = configs.pop().unwrap();
    // A snapshot of format 1 is one pack with a group list. Format 2 adds a small one without.
    let nodes = harness::launch_as(configs, sustain_proto::StoreFormat::V1);
    harness::wait_connected(&nodes).await;
    let ids = nodes.iter().map(TestNode::id).collect();
    let store = store.unwrap_or_else(|| nodes[1].store.clone());
    Liar { lie, store, tasks: TaskTracker::new() }.run(third, ids);
    nodes
}

fn liar(nodes: &[TestNode]) -> NodeId {
    nodes[0].config.peers[1].id
}

fn ban_reason(nodes: &[TestNode]) -> Option<String> {
    nodes[0].recorder.events().into_iter().find_map(|event| match event {
        Event::Ban(_, reason) => Some(reason),
        _ => None,
    })
}

/// Gathers new snapshots in turn from the honest node and the liar.
async fn gather_some(nodes: &[TestNode], count: u64) -> usize {
    let mut lied = 0;
    for seed in 0..count {
        let bytes = harness::noise(seed, 1_500_000);
        let id = nodes[1].push(&format!("s{seed}"), &bytes).snapshot;
        let report = nodes[0].cluster.gather(id, silent()).await.unwrap();
        assert!(nodes[0].restored(id) == bytes, "the restored data equals the pushed data");
        lied += usize::from(report.liars.contains(&liar(nodes)));
    }
    lied
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_lists_are_rejected_and_their_sender_is_banned() {
    let nodes = two_and(Lie::Lists).await;
    let lied = gather_some(&nodes, 12).await;
    assert!(lied >= 3, "the liar was asked and detected: {lied}");
    assert_eq!(ban_reason(&nodes).as_deref(), Some("it sends invalid group lists"));
    harness::stop(&nodes).await;
}

/// Otherwise every node with a failing disk would be banned, along with its intact data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_data_is_rejected_without_a_ban() {
    let nodes = two_and(Lie::Bytes).await;
    let lied = gather_some(&nodes, 24).await;
    assert!(lied > 10, "the liar was asked and detected: {lied}");
    assert_eq!(ban_reason(&nodes), None);
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_responses_cause_a_ban() {
    let nodes = two_and(Lie::Frames).await;
    gather_some(&nodes, 6).await;
    assert_eq!(ban_reason(&nodes).as_deref(), Some("it sends malformed messages"));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_metadata_is_not_stored() {
    let nodes = two_and(Lie::Metadata).await;
    nodes[1].push("mail", b"true");
    let id = SnapshotId::from_bytes([9; 32]);
    let error = nodes[0].cluster.gather(id, silent()).await.unwrap_err();
    assert!(matches!(error, crate::GatherError::Unknown { .. }), "{error}");
    assert!(nodes[0].store.snapshots(None).unwrap().is_empty());
    others_are_served(&nodes).await;
    harness::stop(&nodes).await;
}

/// Regression: any member could dictate the newest state of a service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsigned_snapshot_is_never_the_newest() {
    let directory = tempfile::tempdir().unwrap();
    let store = harness::store_in(&directory);
    let term = Term { counter: 99, node: NodeId::from_bytes([1; 32]), nonce: 0 };
    let lineage = PushLineage::Explicit { term, origin: None, parents: Vec::new(), seq: 1 };
    harness::push_to(&store, "mail", lineage, &[("ram", b"forged")]);
    let nodes = two_and_with(Lie::Forgery, Some(store)).await;
    let (layers, service) = (nodes[0].cluster.layers(), harness::service_name("mail"));
    let told = ask_snapshots(&layers.transfers, vec![liar(&nodes)], service.clone()).await;
    assert_eq!(told[0].1[0].term, term, "the liar reports the forged snapshot");
    let id = nodes[1].push("mail", b"true").snapshot;
    nodes[1].retain("mail", 0);
    nodes[1].wait_level(id, 0).await;
    let known = signed_snapshots(&layers.replication, vec![liar(&nodes), nodes[1].id()], &service).await;
    assert_eq!(known.into_iter().map(|(id, _)| id).collect::<Vec<_>>(), [id]);
    harness::stop(&nodes).await;
}

/// An old id is a hash, but its mapping to the new id cannot be verified.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_id_resolves_by_the_primary_and_not_by_a_single_other_node() {
    let nodes = two_and(Lie::Metadata).await;
    let primary = &nodes[1];
    primary.push("mail", b"first");
    let old = primary.push("mail", b"second").snapshot;
    primary.store.rebase(&harness::service_name("mail"), None).unwrap();
    let newest = primary.push("mail", b"third").snapshot;
    primary.retain("mail", 0);
    primary.wait_level(newest, 0).await;
    let renamed = |id| nodes[0].cluster.renamed(id);
    let now = primary.store.resolve(&old.to_string()).unwrap();
    assert_ne!(now, old);
    assert_eq!(renamed(old).await, Some(now));
    assert_eq!(renamed(SnapshotId::from_bytes([9; 32])).await, None, "only the liar has an answer");
    harness::stop(&nodes).await;
}
