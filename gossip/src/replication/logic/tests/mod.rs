//! Tests of a single replicator whose peers are scripted.

mod catalogs;
mod levels;
mod lists;
mod parts;
mod sites;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_proto::{PackId, ServiceName, Signature, SnapshotId, Term};

use super::*;
use crate::limits;
use crate::sim::signer::FakeSigner;

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn service() -> ServiceName {
    ServiceName::new("mail").unwrap()
}

fn term(counter: u64, node: u8) -> Term {
    Term { counter, node: id(node), nonce: 0 }
}

fn branch(counter: u64, node: u8) -> Branch {
    Branch { service: service(), term: term(counter, node) }
}

fn pack(number: u64) -> Pack {
    let pack = PackId::of(&number.to_le_bytes());
    Pack { id: pack, bytes: 100_000, cut: None, sheet: None, added: 0 }
}

fn entry(term: Term, seq: u64, manifest_bytes: usize, packs: Vec<Pack>) -> Entry {
    let mut manifest = vec![seq as u8; manifest_bytes.max(64)];
    manifest[..8].copy_from_slice(&seq.to_le_bytes());
    manifest[8..16].copy_from_slice(&term.counter.to_le_bytes());
    let id = SnapshotId::of_manifest(&manifest);
    Entry { id, term, origin: None, seq, added: 0, base: None, manifest: manifest.into(), packs }
}

fn report(term: Term, node: u8, to: u64, is_capped: bool) -> Message {
    let (service, life, number, index) = (service(), 1, 1, Some(node));
    let report =
        Report { service, term, node: id(node), life, number, is_whole: false, index, to, is_capped };
    Message::Report(report)
}

struct Node {
    replicator: Replicator,
    random: StdRng,
    now_ms: u64,
    /// All actions so far, with their times.
    history: Vec<(u64, Action)>,
}

impl Node {
    fn new(me: u8, config: ReplicatorConfig) -> Self {
        let signer = Arc::new(FakeSigner(id(me)));
        let replicator =
            Replicator::new(id(me), config, OverlayCache::default(), 1, PersistedState::default(), signer);
        Self { replicator, random: StdRng::seed_from_u64(me.into()), now_ms: 0, history: Vec::new() }
    }

    /// A node in a cluster of `members` that has chosen its fragment.
    fn in_cluster(me: u8, members: u8, config: ReplicatorConfig) -> Self {
        let mut node = Self::new(me, config);
        let nodes = (0..members).map(|number| (id(number), String::new())).collect();
        node.handle_event(Event::Alive { nodes });
        node.wait(4_000);
        node
    }

    fn handle_event(&mut self, event: Event) -> Vec<Action> {
        let actions = self.replicator.handle(self.now_ms, event, &mut self.random);
        self.history.extend(actions.iter().map(|action| (self.now_ms, action.clone())));
        actions
    }

    fn receive(&mut self, from: u8, message: Message) -> Vec<Action> {
        self.handle_event(Event::Message { from: id(from), message })
    }

    /// Advances virtual time.
    fn wait(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while self.replicator.wakes_ms() <= until_ms {
            self.now_ms = self.replicator.wakes_ms();
            let actions = self.handle_event(Event::Wake);
            self.answer(actions);
        }
        self.now_ms = until_ms;
    }

    /// Answers download requests: node 1 supplies one pack, and everything else is refused.
    fn answer(&mut self, mut actions: Vec<Action>) {
        while let Some(action) = actions.pop() {
            let Action::Send { to, message: Message::Ask { request, part, missing, .. } } = action else {
                continue;
            };
            let from = to.as_bytes()[0];
            if part == pack(AVAILABLE_PACK).whole() && from == 1 {
                let range = missing.iter().next().unwrap();
                actions.extend(self.receive(from, Message::Grant { request, range }));
                actions.extend(self.handle_event(Event::Fetched { request, range, is_last: true }));
            } else {
                let why = Refusal::Lack { have: Ranges::default(), is_coming: false };
                actions.extend(self.receive(from, Message::Refuse { request, why }));
            }
        }
    }

    fn retain(&mut self, term: Term, tolerance: u8, entries: Vec<Entry>) -> Arc<Catalog> {
        self.retain_without(term, tolerance, entries, BTreeSet::new())
    }

    /// Publishes `entries`, of which the store lacks the packs in `lacking`.
    fn retain_without(
        &mut self,
        term: Term,
        tolerance: u8,
        entries: Vec<Entry>,
        lacking: BTreeSet<PackId>,
    ) -> Arc<Catalog> {
        let (terms, merged, warm, service) = (BTreeMap::new(), BTreeSet::new(), Vec::new(), self::service());
        let event = Event::Retained { service, term, tolerance, warm, terms, merged, entries, lacking };
        self.handle_event(event);
        Arc::clone(self.replicator.catalog_of_line(&Branch { service: self::service(), term }).unwrap())
    }

    /// Offers a catalog and answers all requests for it. Returns the number of pages sent.
    fn offer_catalog(&mut self, from: u8, catalog: &Catalog, change: impl Fn(&mut Page)) -> usize {
        let digest = Message::Digest { catalogs: vec![(service(), catalog.version)], buckets: None };
        let mut actions = self.receive(from, digest);
        let mut pages = 0;
        while let Some(action) = actions.pop() {
            if let Action::Send { to: _, message: Message::Get { known, .. } } = &action {
                let mut page = pages::page_of(catalog, known);
                change(&mut page);
                pages += 1;
                assert!(pages < 100, "too many pages");
                actions.extend(self.receive(from, Message::Catalog(Box::new(page))));
            } else {
                self.answer(vec![action]);
            }
        }
        pages
    }

    fn misbehaviour_count(&self) -> usize {
        self.history.iter().filter(|(_, action)| matches!(action, Action::Misbehaved { .. })).count()
    }
}

/// The pack that node 1 supplies.
const AVAILABLE_PACK: u64 = 1_000;
