//! Tests of replicators that exchange snapshots with pack lists, over links without delay.

use std::collections::VecDeque;

use super::*;
use crate::replication::logic::thinning::{Need, Room};

const LIST_PACKS: u64 = 128;

/// Node 0, the primary, and two replicas.
struct Cluster {
    nodes: Vec<Node>,
    disks: Vec<BTreeSet<PackId>>,
    lists: BTreeMap<PackId, Arc<[Pack]>>,
    levels: BTreeMap<SnapshotId, Option<usize>>,
    /// The packs that were transferred, and those whose transfers are held back.
    sent: Vec<PackId>,
    is_held_back: Box<dyn Fn(&PackId) -> bool>,
    held_back: Vec<(usize, Action)>,
    messages: usize,
    stopped: Option<usize>,
}

impl Cluster {
    fn new() -> Self {
        let node = |me| Node::in_cluster(me, 3, ReplicatorConfig::default());
        let (lists, levels, sent, held_back) = Default::default();
        let (nodes, disks) = ((0..3).map(node).collect(), vec![BTreeSet::new(); 3]);
        Self {
            nodes,
            disks,
            lists,
            levels,
            sent,
            is_held_back: Box::new(|_| false),
            held_back,
            messages: 0,
            stopped: None,
        }
    }

    /// A list of packs that these nodes have.
    fn list(&mut self, numbers: impl Iterator<Item = u64>, holders: &[usize]) -> Pack {
        let packs: Vec<Pack> = numbers.map(pack).collect();
        let list = Pack::list(PackId::of(&codec::encode_list(&packs).unwrap()), 1_000, &packs);
        holders.iter().for_each(|node| self.disks[*node].extend(packs.iter().map(|pack| pack.id)));
        self.lists.insert(list.id, packs.into());
        list
    }

    /// A base with this many full lists.
    fn base(&mut self, lists: u64, holders: &[usize]) -> Entry {
        let lists = (0..lists).map(|at| self.list(at * LIST_PACKS..(at + 1) * LIST_PACKS, holders)).collect();
        entry(term(1, 0), 1, 0, lists)
    }

    fn publish(&mut self, term: Term, entries: &[&Entry]) {
        self.publish_of(service(), term, entries);
    }

    fn publish_of(&mut self, service: ServiceName, term: Term, entries: &[&Entry]) {
        let primary = usize::from(term.node.as_bytes()[0]);
        let entries: Vec<Entry> = entries.iter().copied().cloned().collect();
        self.disks[primary].extend(entries.iter().flat_map(|entry| &entry.packs).map(|pack| pack.id));
        let (terms, merged, lacking) = Default::default();
        let event = Event::Retained {
            service,
            term,
            tolerance: 0,
            warm: (0..3).map(id).collect(),
            terms,
            merged,
            entries,
            lacking,
        };
        let actions = self.nodes[primary].handle_event(event);
        self.run(actions.into_iter().map(|action| (primary, action)).collect());
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms / 250 {
            let mut queue = VecDeque::new();
            self.nodes.iter_mut().for_each(|node| node.now_ms += 250);
            (0..3).for_each(|node| self.deliver(node, Event::Wake, &mut queue));
            self.run(queue);
        }
    }

    fn release(&mut self) {
        self.is_held_back = Box::new(|_| false);
        let held_back = std::mem::take(&mut self.held_back);
        self.run(held_back.into());
    }

    fn deliver(&mut self, to: usize, event: Event, queue: &mut VecDeque<(usize, Action)>) {
        if self.stopped != Some(to) {
            let Node { replicator, random, now_ms, .. } = &mut self.nodes[to];
            queue.extend(replicator.handle(*now_ms, event, random).into_iter().map(|action| (to, action)));
            // A receipt is made when its report is, as in the driver.
            self.send_receipts(to, queue);
        }
    }

    fn send_receipts(&mut self, from: usize, queue: &mut VecDeque<(usize, Action)>) {
        let is_report = |(by, action): &(usize, Action)| {
            *by == from && matches!(action, Action::Send { message: Message::Report(_), .. })
        };
        while let Some((_, action)) = queue.iter().position(is_report).and_then(|at| queue.remove(at)) {
            let Action::Send { to, message: Message::Report(report) } = action else { unreachable!() };
            let (to, receipt) =
                (usize::from(to.as_bytes()[0]), self.nodes[from].replicator.receipt(&report).unwrap());
            if self.stopped != Some(to) {
                let Node { replicator, random, now_ms, .. } = &mut self.nodes[to];
                let actions = replicator.handle_receipt(*now_ms, (report.node, receipt), random);
                queue.extend(actions.into_iter().map(|action| (to, action)));
                self.messages += 1;
            }
        }
    }

    fn run(&mut self, mut queue: VecDeque<(usize, Action)>) {
        while let Some((node, action)) = queue.pop_front() {
            match action {
                Action::Send { to, message } => {
                    self.messages += 1;
                    self.deliver(
                        to.as_bytes()[0].into(),
                        Event::Message { from: id(node as u8), message },
                        &mut queue,
                    );
                }
                Action::Serve { part, .. } if (self.is_held_back)(&part.pack) => {
                    self.held_back.push((node, action))
                }
                Action::Serve { to, request, part, range } => {
                    assert!(self.disks[node].contains(&part.pack));
                    self.sent.push(part.pack);
                    self.disks[usize::from(to.as_bytes()[0])].insert(part.pack);
                    self.deliver(node, Event::Served { to, request }, &mut queue);
                    self.deliver(
                        to.as_bytes()[0].into(),
                        Event::Fetched { request, range, is_last: true },
                        &mut queue,
                    );
                }
                Action::Sync { part } => {
                    self.deliver(node, Event::Synced { part }, &mut queue);
                    self.read_lists(node, &mut queue);
                }
                Action::Remember { .. } => self.read_lists(node, &mut queue),
                Action::Drop { part } => _ = self.disks[node].remove(&part.pack),
                Action::Level { id, level, .. } => _ = self.levels.insert(id, level),
                Action::Misbehaved { .. } | Action::TooMuch { .. } => panic!("{action:?}"),
                _ => {}
            }
        }
    }

    fn read_lists(&mut self, node: usize, queue: &mut VecDeque<(usize, Action)>) {
        let (replicator, disk) = (&mut self.nodes[node].replicator, &self.disks[node]);
        for list in replicator.unread_lists().filter(|list| disk.contains(list)).collect::<Vec<_>>() {
            let packs = self.lists[&list].clone();
            let found = packs.iter().filter(|pack| disk.contains(&pack.id)).map(Pack::whole).collect();
            replicator.add_list(list, packs, found);
        }
        self.deliver(node, Event::Wake, queue);
    }

    /// The visits of packs, the messages and the transfers since the last call.
    fn cost(&mut self) -> (u64, usize, usize) {
        let visits = self.nodes.iter().map(|node| node.replicator.visits.take()).sum();
        (visits, std::mem::take(&mut self.messages), std::mem::take(&mut self.sent).len())
    }

    fn progress(&mut self, node: usize) -> progress::ReplicationProgress {
        let Node { replicator, now_ms, .. } = &mut self.nodes[node];
        replicator.progress(*now_ms, &service()).unwrap()
    }
}

fn delta(base: &Entry, term: Term, seq: u64, packs: &[u64]) -> Entry {
    Entry { base: Some(base.id), ..entry(term, seq, 0, packs.iter().copied().map(pack).collect()) }
}

/// The costs of a snapshot, a rebase, a minute without changes and a takeover.
fn costs(lists: u64) -> [(u64, usize, usize); 4] {
    let mut cluster = Cluster::new();
    let (first, base) = (term(1, 0), cluster.base(lists, &[0, 1, 2]));
    cluster.publish(first, &[&base]);
    cluster.progress(0);
    cluster.cost();
    let snapshot = delta(&base, first, 2, &[1_000_000]);
    cluster.publish(first, &[&base, &snapshot]);
    assert_eq!(cluster.levels[&snapshot.id], Some(1));
    let of_snapshot = cluster.cost();

    let mut packs = base.packs.clone();
    packs[0] = cluster.list((1..LIST_PACKS).chain([1_000_001]), &[0]);
    let rebased = entry(first, 2, 65, packs);
    cluster.publish(first, &[&rebased]);
    assert_eq!(cluster.levels[&rebased.id], Some(1));
    let expected = lists * (LIST_PACKS + 1);
    assert!(cluster.disks.iter().all(|disk| disk.len() as u64 == expected && !disk.contains(&pack(0).id)));
    let of_rebase = cluster.cost();

    cluster.wait(60_000);
    (0..3).for_each(|node| _ = (cluster.nodes[node].replicator.stock(), cluster.progress(node)));
    let of_idling = cluster.cost();

    let second = term(2, 1);
    let origin = Some(sustain_proto::TermOrigin { parent: first, seq: 2 });
    let next = Entry { origin, ..delta(&rebased, second, 3, &[1_000_002]) };
    cluster.publish(second, &[&rebased, &next]);
    assert_eq!(cluster.levels[&next.id], Some(1));
    [of_snapshot, of_rebase, of_idling, cluster.cost()]
}

#[test]
fn work_follows_the_change_and_not_the_number_of_packs() {
    let (few, many) = (2, 66);
    for (small, large) in costs(few).into_iter().zip(costs(many)) {
        // A list may be visited a few times on each node, but not its packs.
        assert!(large.0 <= small.0 + (many - few) * 24, "{small:?} {large:?}");
        assert!(large.1 <= small.1 + 4 && large.2 == small.2, "{small:?} {large:?}");
    }
}

#[test]
fn initial_replication_shows_progress_and_lets_other_services_pass() {
    let mut cluster = Cluster::new();
    let base = cluster.base(4, &[0]);
    let late: BTreeSet<PackId> =
        cluster.lists[&base.packs[3].id].iter().map(|pack| pack.id).take(1).collect();
    cluster.is_held_back = Box::new(move |pack| late.contains(pack));
    cluster.publish(term(1, 0), &[&base]);
    cluster.wait(2_500);
    assert_eq!(cluster.levels[&base.id], None);
    let progress = cluster.progress(0);
    let total = 4 * (LIST_PACKS * 100_000 + 1_000);
    assert_eq!((progress.pending_snapshots, progress.pending_bytes, progress.lag_ms), (1, 100_000, 2_500));
    for peer in &progress.replicas[1..] {
        assert_eq!((peer.bytes_done, peer.bytes_total, peer.newest), (total - 100_000, total, None));
        assert!(peer.bytes_per_second > 0);
    }
    cluster.release();
    cluster.wait(2_000);
    assert_eq!((cluster.levels[&base.id], cluster.progress(0).lag_ms), (Some(1), 0));

    // While every request for a large base hangs, few of its packs have jobs, and another service is not held up.
    let mut cluster = Cluster::new();
    let base = cluster.base(4, &[0]);
    let contents: BTreeSet<PackId> = (0..4 * LIST_PACKS).map(|number| pack(number).id).collect();
    cluster.is_held_back = Box::new(move |pack| contents.contains(pack));
    cluster.publish(term(1, 0), &[&base]);
    assert!(cluster.nodes[1].replicator.jobs.len() <= limits::JOBS_ACTIVE);
    let other = entry(term(1, 0), 7, 0, vec![pack(1_000_000)]);
    cluster.publish_of(ServiceName::new("shop").unwrap(), term(1, 0), &[&other]);
    assert_eq!((cluster.levels[&base.id], cluster.levels[&other.id]), (None, Some(1)));
}

/// The first base of format 2 names the packs of the old one through lists, which arrive after its catalog.
#[test]
fn packs_that_move_into_a_list_are_not_sent_again() {
    let mut cluster = Cluster::new();
    let old = entry(term(1, 0), 1, 0, (0..50).map(pack).collect());
    cluster.publish(term(1, 0), &[&old]);
    // Node 2 gets the list only after the old base has been unlisted.
    cluster.stopped = Some(2);
    let list = cluster.list(1..50, &[]);
    let new = entry(term(1, 0), 1, 65, vec![list]);
    cluster.cost();
    cluster.publish(term(1, 0), &[&new]);
    assert_eq!(cluster.nodes[0].replicator.catalog(&service()).unwrap().entries.len(), 1);
    cluster.stopped = None;
    cluster.wait(10_000);
    assert_eq!((cluster.levels[&new.id], &cluster.sent[..]), (Some(1), &[list.id; 2][..]));
    assert!(cluster.disks.iter().all(|disk| disk.len() == 50 && !disk.contains(&pack(0).id)));
}

#[test]
fn primary_with_remote_packs_counts_only_its_peers_and_completes_its_copy() {
    let mut cluster = Cluster::new();
    let base = cluster.base(1, &[1]);
    let contents: BTreeSet<PackId> = (0..LIST_PACKS).map(|number| pack(number).id).collect();
    cluster.is_held_back = Box::new(move |pack| contents.contains(pack));
    let snapshot = delta(&base, term(1, 0), 2, &[1_000_000]);
    cluster.publish(term(1, 0), &[&base, &snapshot]);
    cluster.wait(2_500);
    assert_eq!(cluster.levels[&snapshot.id], Some(0), "node 2 has the delta but not its base");
    let own = cluster.progress(0).replicas.remove(0);
    assert_eq!((own.bytes_total - own.bytes_done, own.newest), (LIST_PACKS * 100_000, None));
    cluster.release();
    cluster.wait(20_000);
    assert_eq!(cluster.levels[&snapshot.id], Some(1));
    assert!(cluster.disks.iter().all(|disk| disk.len() as u64 == LIST_PACKS + 2));
}

#[test]
fn later_snapshot_is_durable_before_a_staged_or_stalled_entry() {
    let mut cluster = Cluster::new();
    let (first, base) = (term(1, 0), cluster.base(1, &[0]));
    cluster.publish(first, &[&base]);
    cluster.wait(2_000);
    cluster.is_held_back = Box::new(|id| [pack(1_000_000).id, pack(1_000_001).id].contains(id));
    let (staged, stalled) =
        (Entry::staged(&base, vec![pack(1_000_000)]), delta(&base, first, 2, &[1_000_001]));
    cluster.publish(first, &[&base, &staged, &stalled]);
    cluster.wait(2_500);
    let essential = cluster.nodes[0].replicator.essential(&branch(1, 0));
    assert_eq!(
        essential,
        [stalled.id, base.id].into(),
        "the replicas' target, and the newest durable snapshot"
    );
    let later = delta(&base, first, 3, &[1_000_002]);
    cluster.publish(first, &[&base, &staged, &stalled, &later]);
    // A target that makes no progress is given up.
    cluster.wait(30_000);
    assert_eq!([&staged, &stalled, &later].map(|entry| cluster.levels[&entry.id]), [None, None, Some(1)]);
    let primary = &cluster.nodes[0].replicator;
    assert!(primary.claimed().named(&id(1)).contains_key(&pack(1_000_002).whole()), "audits cover it");
    cluster.release();
    cluster.wait(30_000);
    assert_eq!([&staged, &stalled].map(|entry| cluster.levels[&entry.id]), [Some(1); 2]);
}

#[test]
fn dense_deltas_leave_room_for_everything_else() {
    let base = entry(term(1, 0), 1, 0, vec![pack(0)]);
    let fitting =
        |need, room: &mut Room| (0..2 * limits::ENTRIES_MAX).filter(|_| room.take(need, &base)).count();
    assert_eq!(fitting(Need::Dense, &mut Room::default()), limits::ENTRIES_DENSE_MAX);
    let mut room = Room::default();
    assert!((2 * limits::ENTRIES_DENSE_MAX..limits::ENTRIES_MAX).contains(&fitting(Need::Held, &mut room)));
    assert!(!room.is_open(Need::Pushed) && room.take(Need::Essential, &base));
}

/// Regression: a new primary listed a delta that only its predecessor had had, and nothing after it was ever spread.
#[test]
fn skipped_delta_of_a_lost_primary_is_abandoned_for_good() {
    let mut primary = Node::in_cluster(0, 3, ReplicatorConfig::default());
    let (old, new) = (term(1, 9), term(2, 0));
    let base = entry(old, 1, 0, vec![pack(1)]);
    let entries = vec![base.clone(), delta(&base, old, 2, &[2]), delta(&base, old, 3, &[3])];
    let lacking = BTreeSet::from([pack(2).id]);
    assert_eq!(primary.retain_without(new, 1, entries.clone(), lacking.clone()).entries.len(), 3);
    (1..3).for_each(|node| drop(primary.receive(node, report(new, node, 1, false))));
    primary.wait(10_000);
    let numbers = |catalog: &Catalog| catalog.entries.iter().map(|entry| entry.seq).collect::<Vec<_>>();
    assert_eq!(numbers(primary.replicator.catalog(&service()).unwrap()), [1, 3]);
    assert_eq!(numbers(&primary.retain_without(new, 1, entries.clone(), lacking)), [1, 3]);
    assert_eq!(numbers(&primary.retain(new, 1, entries)), [1, 3, 2], "it is listed if it turns up");
}

/// Regression: a pin that a rebase had rewritten preceded its base in the catalog. Its own packs had been staged, so
/// it counted as durable, and its old form was released, while the replicas still lacked the base.
#[test]
fn snapshot_that_is_listed_before_its_base_is_not_durable_without_it() {
    let mut cluster = Cluster::new();
    let (first, old) = (term(1, 0), entry(term(1, 0), 1, 0, vec![pack(1)]));
    let pinned = delta(&old, first, 2, &[2]);
    cluster.publish(first, &[&old, &pinned, &Entry::staged(&old, vec![pack(3)])]);
    cluster.is_held_back = Box::new(|id| *id == pack(4).id);
    let new = entry(first, 5, 0, vec![pack(1), pack(4)]);
    let rewritten = Entry { base: Some(new.id), ..entry(first, 2, 65, vec![pack(3)]) };
    cluster.publish(first, &[&rewritten, &new]);
    cluster.wait(2_000);
    assert_eq!((cluster.levels[&rewritten.id], cluster.levels[&new.id]), (None, None));
    assert!(cluster.disks[1..].iter().all(|disk| disk.contains(&pack(2).id)), "the old form stays");
    assert!(cluster.progress(0).replicas[1..].iter().all(|peer| peer.newest == Some(pinned.held())));
    cluster.release();
    cluster.wait(2_000);
    assert_eq!((cluster.levels[&rewritten.id], cluster.levels[&new.id]), (Some(1), Some(1)));
}

/// For services that started at different times and have this many snapshots each: the cost of one more snapshot, that
/// of an idle minute, and how often the nodes' timers fire in that minute.
fn costs_of_services(services: u64, snapshots: u64) -> ((u64, usize, usize), (u64, usize, usize), usize) {
    let (mut cluster, first) = (Cluster::new(), term(1, 0));
    let publish = |cluster: &mut Cluster, number: u64, snapshots: u64| {
        let from = 10_000 * (number + 1);
        let base = entry(first, from, 0, vec![pack(from)]);
        let deltas: Vec<Entry> =
            (from + 1..from + snapshots).map(|seq| delta(&base, first, seq, &[seq])).collect();
        let entries: Vec<&Entry> = [&base].into_iter().chain(&deltas).collect();
        cluster.publish_of(ServiceName::new(format!("service-{number}")).unwrap(), first, &entries);
    };
    for number in 0..services {
        publish(&mut cluster, number, snapshots);
        cluster.wait(250);
    }
    cluster.wait(20_000);
    cluster.cost();
    publish(&mut cluster, 0, snapshots + 1);
    let of_snapshot = cluster.cost();
    cluster.wait(20_000);
    cluster.cost();
    let (until_ms, mut wakes) = (cluster.nodes[0].now_ms + 60_000, 0);
    loop {
        let (at_ms, node) =
            (0..3).map(|node| (cluster.nodes[node].replicator.wakes_ms(), node)).min().unwrap();
        if at_ms > until_ms {
            return (of_snapshot, cluster.cost(), wakes);
        }
        let mut queue = VecDeque::new();
        cluster.nodes.iter_mut().for_each(|node| node.now_ms = at_ms);
        cluster.deliver(node, Event::Wake, &mut queue);
        cluster.run(queue);
        wakes += 1;
    }
}

#[test]
fn a_service_costs_the_same_among_twenty_and_idle_ones_share_their_timers() {
    let (one, twenty, long) = (costs_of_services(1, 3), costs_of_services(20, 3), costs_of_services(1, 60));
    assert!(twenty.0.0 <= one.0.0 && twenty.0.1 <= one.0.1 + 2, "a snapshot: {one:?} {twenty:?}");
    assert!(twenty.1.0 <= 20 * one.1.0 && twenty.1.1 <= 20 * one.1.1, "an idle minute: {one:?} {twenty:?}");
    // The intervals of anti-entropy are random.
    assert!(twenty.2 <= one.2 + 20, "timers: {one:?} {twenty:?}");
    assert!(long.1.0 <= one.1.0 && long.2 <= one.2 + 20, "older snapshots cost nothing: {one:?} {long:?}");
}

/// Regression: in a store that had just been upgraded, the entries of format 1 got the room of format 2, and the
/// catalog was too large to publish.
#[test]
fn room_follows_the_format_of_the_entries() {
    let (large, mut room) = (entry(term(1, 0), 1, 100_000, Vec::new()), Room::default());
    let fitting = (0..limits::ENTRIES_MAX).filter(|_| room.take(Need::Held, &large)).count();
    assert!((1..=limits::CATALOG_BYTES_MAX / 2).contains(&(fitting * codec::entry_bytes(&large))));
    let new = Entry { manifest: [b"SUSm", &large.manifest[..]].concat().into(), ..large };
    assert!(Room::default().fits(std::iter::repeat_n(&new, 2 * fitting)));
}

#[test]
fn packs_that_successive_deltas_share_are_looked_up_once() {
    let base = entry(term(1, 0), 1, 0, vec![pack(0)]);
    // Each delta adds a pack, and every fourth pack is dropped again.
    let live = |seq: u64| (1..=seq).filter(|number| number % 4 != 0 || number + 2 > seq).collect::<Vec<_>>();
    let mut entries: Vec<Entry> = (1..=100).map(|seq| delta(&base, term(1, 0), seq, &live(seq))).collect();
    let found: Vec<PackId> = mentioned_packs(&entries, |_| ()).map(|((), pack)| pack.id).collect();
    assert_eq!(found, (1..=100).map(|number| pack(number).id).collect::<Vec<_>>());
    entries.push(Entry::staged(&base, entries[99].packs.clone()));
    let staged = mentioned_packs(&entries, Entry::is_staged).filter(|(is_staged, _)| *is_staged);
    assert_eq!(staged.count(), live(100).len(), "another kind of entry counts again");
}
