//! The fuzzing entry point for replication messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_proto::{Cut, NodeId, PackId, ServiceName, SnapshotId, Term};

use super::codec::Frame;
use super::{
    Action, Entry, Event, Message, OverlayCache, Pack, PersistedState, Replicator, ReplicatorConfig, Signer,
    codec,
};

/// Accepts every signature, so that the fuzzer reaches the code behind the checks.
#[derive(Debug)]
struct AcceptAll;

impl Signer for AcceptAll {
    fn sign(&self, _: &[u8]) -> [u8; 64] {
        [7; 64]
    }

    fn is_by(&self, _: &NodeId, _: &[u8], _: &[u8; 64]) -> bool {
        true
    }
}

const ME: NodeId = NodeId::from_bytes([1; 32]);
const OTHER: NodeId = NodeId::from_bytes([2; 32]);

fn replicator(me: NodeId, random: &mut StdRng) -> Replicator {
    let (config, overlays) = (ReplicatorConfig::default(), OverlayCache::default());
    let mut replicator =
        Replicator::new(me, config, overlays, 1, PersistedState::default(), Arc::new(AcceptAll));
    let nodes = (1..8).map(|number| (NodeId::from_bytes([number; 32]), String::new())).collect();
    replicator.handle(1, Event::Alive { nodes }, random);
    replicator
}

fn entries(term: Term) -> Vec<Entry> {
    let cut = Cut::in_groups(3, 24);
    let entry = |seq: u64| {
        let manifest = seq.to_le_bytes();
        let sheet = cut.map(|_| [3; 32]);
        let pack = Pack { id: PackId::of(&manifest), bytes: 100_000, cut, sheet, added: 0 };
        Entry {
            id: SnapshotId::of_manifest(&manifest),
            term,
            origin: None,
            seq,
            added: 0,
            base: None,
            manifest: Arc::from(&manifest[..]),
            packs: vec![pack],
        }
    };
    (1..4).map(entry).collect()
}

fn retain(replicator: &mut Replicator, me: NodeId, now_ms: u64, random: &mut StdRng) -> Vec<Action> {
    let Ok(service) = ServiceName::new("mail") else { return Vec::new() };
    let term = Term { counter: 1, node: me, nonce: 0 };
    let (terms, merged) = (BTreeMap::new(), BTreeSet::new());
    let entries = entries(term);
    let (warm, lacking) = (Vec::new(), BTreeSet::new());
    let event = Event::Retained { service, term, tolerance: 1, warm, terms, merged, entries, lacking };
    replicator.handle(now_ms, event, random)
}

/// Feeds messages and receipts from one peer, each prefixed with a two-byte length, to a replicator that is also a
/// primary. Anything else is tried as a pack list.
pub fn messages(bytes: &[u8]) {
    let mut random = StdRng::seed_from_u64(1);
    let (mut replicator, mut now_ms) = (replicator(ME, &mut random), 5_000);
    replicator.handle(now_ms, Event::Wake, &mut random);
    retain(&mut replicator, ME, now_ms, &mut random);
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first_chunk::<2>() {
        let (one, after) = after.split_at(usize::from(u16::from_le_bytes(*length)).min(after.len()));
        rest = after;
        now_ms += 100;
        let actions = match Frame::decode(one) {
            Ok(frame) => {
                assert!(frame.encode().is_ok_and(|again| Frame::decode(&again).is_ok_and(|it| it == frame)));
                match frame {
                    Frame::Message(message) => {
                        replicator.handle(now_ms, Event::Message { from: OTHER, message }, &mut random)
                    }
                    Frame::Receipt(receipt) => {
                        replicator.handle_receipt(now_ms, (OTHER, receipt), &mut random)
                    }
                }
            }
            Err(_) => {
                let Ok(packs) = codec::decode_list(one) else { continue };
                let unread = replicator.unread_lists().next();
                unread
                    .into_iter()
                    .for_each(|id| replicator.add_list(id, packs.as_slice().into(), Vec::new()));
                replicator.handle(now_ms, Event::Wake, &mut random)
            }
        };
        if let Ok(service) = ServiceName::new("mail") {
            replicator.progress(now_ms, &service);
        }
        for action in actions {
            if let Action::Send { message, .. } = action {
                assert!(codec::encode(&message).is_ok(), "the answer is too large");
            }
        }
        now_ms = replicator.wakes_ms().clamp(now_ms, now_ms + 5_000);
        replicator.handle(now_ms, Event::Wake, &mut random);
    }
}

/// The first seconds of a conversation between a primary and a peer, in the format of [`messages`].
#[must_use]
pub fn talk() -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(2);
    let mut replicators = [(ME, replicator(ME, &mut random)), (OTHER, replicator(OTHER, &mut random))];
    let mut talk = Vec::new();
    for round in 0..20_u64 {
        let now_ms = 5_000 + round * 300;
        let mut actions = Vec::new();
        for (me, replicator) in &mut replicators {
            let woken = replicator.handle(now_ms, Event::Wake, &mut random);
            actions.extend(woken.into_iter().map(|action| (*me, action)));
            if round == 8 && *me == OTHER {
                let retained = retain(replicator, *me, now_ms, &mut random);
                actions.extend(retained.into_iter().map(|action| (*me, action)));
            }
        }
        while let Some((from, action)) = actions.pop() {
            let Action::Send { to, message } = action else { continue };
            if let Some(bytes) = codec::encode(&message).ok().filter(|_| to == ME) {
                talk.extend(u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes());
                talk.extend(&bytes);
            }
            if let Some((me, replicator)) = replicators.iter_mut().find(|(me, _)| *me == to) {
                let answers = replicator.handle(now_ms, Event::Message { from, message }, &mut random);
                actions.extend(answers.into_iter().map(|action| (*me, action)));
            }
        }
    }
    talk
}

/// One message of each transfer kind.
#[must_use]
pub fn one_of_each() -> Vec<Message> {
    use super::{Part, Ranges, Refusal, Which};
    let part = Part { pack: PackId::of(b"pack"), which: Which::Fragment(7) };
    vec![
        Message::Ask { request: 1, part, missing: Ranges::one(0, 9), is_stuck: false },
        Message::Grant { request: 1, range: (0, 9) },
        Message::Refuse { request: 1, why: Refusal::Lack { have: Ranges::one(2, 3), is_coming: true } },
        Message::Refuse { request: 1, why: Refusal::Elsewhere { nodes: vec![OTHER] } },
        Message::Have { part, ranges: Ranges::whole(9) },
    ]
}
