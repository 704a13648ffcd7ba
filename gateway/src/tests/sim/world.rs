//! The schedule of a run, and the checks that need all parties.

use std::collections::BTreeMap;

use super::client::Client;
use super::node::Node;
use super::primary::{Checkpoint, Primary};
use super::server::{Script, Served};
use super::{Outcome, ensure};
use crate::Settings;
use crate::tests::random::Random;

const FIRST_PORT: u16 = 1_000;
const CLIENTS_MAX: u16 = 40;
const FAULTY_STEPS: usize = 700;

/// All connections must end within this time after the last fault.
const CALM_MS: u64 = 300_000;

/// A mistake in the use of the crate, which the checks must notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    ReleasesEarly,
    ReplaysMerged,
    OmitsGoodbye,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub(super) is_sync: bool,
    pub(super) is_merged: bool,
    pub(super) has_failovers: bool,
    is_limited: bool,
    /// One in so many frames is lost, and one in so many steps has a fault.
    pub(super) loss: usize,
    pub(super) calmness: usize,
}

pub(super) struct World {
    pub(super) seed: u64,
    pub(super) random: Random,
    pub(super) bug: Option<Bug>,
    pub(super) setup: Setup,
    pub(super) settings: Settings,
    pub(super) now_ms: u64,
    pub(super) primary: Primary,
    pub(super) nodes: Vec<Node>,
    pub(super) clients: Vec<Client>,
    /// What a failover may restore. In synchronous mode the first is committed.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// The guests that were powered off or, in asynchronous mode, lost.
    pub(super) former: Vec<BTreeMap<u16, Served>>,
}

impl World {
    pub(super) fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut random = Random(!seed);
        let is_sync = random.one_in(2);
        let setup = Setup {
            is_sync,
            is_merged: !is_sync && random.one_in(2),
            has_failovers: is_sync || !random.one_in(4),
            is_limited: random.one_in(8),
            loss: random.pick(&[0, 0, 200, 12]),
            calmness: random.pick(&[8, 30, 100]),
        };
        let ports = FIRST_PORT..FIRST_PORT + CLIENTS_MAX;
        let settings = Settings {
            has_real_addresses: !random.one_in(3),
            tcp_ports: ports.filter(|port| Script::of(seed, *port).is_forwarded).collect(),
            connections_max: if setup.is_limited { 4 } else { 10_000 },
            ..Settings::default()
        };
        let mut primary = Primary::boot(seed, random.next(), &settings);
        primary.capture(0, false);
        let checkpoints = vec![primary.store()];
        let is_merged = setup.is_merged && bug != Some(Bug::ReplaysMerged);
        let nodes = (0..2 + random.below(2)).map(|_| Node::new(random.next(), is_merged)).collect();
        let (clients, former) = Default::default();
        Self { seed, random, bug, setup, settings, now_ms: 0, primary, nodes, clients, checkpoints, former }
    }

    pub(super) fn run(&mut self) -> Outcome {
        for _ in 0..FAULTY_STEPS {
            if self.clients.len() < CLIENTS_MAX.into() && self.random.one_in(25) {
                self.open();
            }
            if self.random.one_in(self.setup.calmness) {
                self.inject()?;
            }
            let elapsed_ms = self.random.pick(&[1, 5, 20]);
            self.step(elapsed_ms, false)?;
        }
        let deadline_ms = self.now_ms + CALM_MS;
        while let Some(remainder) = self.remainder() {
            ensure(self.now_ms < deadline_ms, || remainder)?;
            self.step(20, true)?;
        }
        self.check_output()?;
        self.clients.iter().try_for_each(|client| {
            let served = self.primary.guest.served.get(&client.port);
            client.check(Script::of(self.seed, client.port), served, self.setup.is_limited)
        })
    }

    fn open(&mut self) {
        let (index, port) = (self.random.below(self.nodes.len()), FIRST_PORT + self.clients.len() as u16);
        let (entry, script) = (&mut self.nodes[index].entry, Script::of(self.seed, port));
        self.clients.push(Client::open(entry, index, port, script, &mut self.random));
    }

    fn step(&mut self, elapsed_ms: u64, is_calm: bool) -> Outcome {
        self.now_ms += elapsed_ms;
        let is_gated = self.setup.is_sync && self.bug != Some(Bug::ReleasesEarly);
        let released = if is_gated { self.checkpoints[0].ticket } else { u64::MAX };
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if node.connects_ms.is_some_and(|connects_ms| connects_ms <= self.now_ms) {
                node.connect(index, &mut self.primary, self.now_ms);
            }
            node.step(&mut self.primary, released, self.now_ms, &mut self.random)?;
            for client in self.clients.iter_mut().filter(|client| client.node == index && !client.is_closed) {
                if node.news.contains(&client.number) {
                    (client.is_read_blocked, client.is_write_blocked) = (false, false);
                }
                client.step(&mut node.entry, self.now_ms, is_calm, &mut self.random);
            }
            node.news.clear();
        }
        let loss = if is_calm { 0 } else { self.setup.loss };
        self.primary.step(self.now_ms, elapsed_ms, loss, &mut self.random)?;
        self.replicate(is_calm);
        self.check_branches()
    }

    /// Once the faults are over, only tickets cause checkpoints, so a missing one stalls its connection.
    fn replicate(&mut self, is_calm: bool) {
        let is_wanted = self.setup.is_sync && self.primary.is_wanted && self.random.one_in(3);
        if is_wanted || (!is_calm && self.random.one_in(20)) {
            self.primary.capture(self.now_ms, !is_calm && self.random.one_in(4));
            if !self.random.one_in(8) {
                self.checkpoints.push(self.primary.store());
            }
        }
        let kept = if self.setup.is_sync { 1 } else { 6 };
        if self.checkpoints.len() > kept && self.random.one_in(3) {
            self.checkpoints.remove(0);
        }
    }

    pub(super) fn given(&self, port: u16) -> usize {
        self.primary.guest.served.get(&port).map_or(0, |served| served.given)
    }

    fn check_branches(&self) -> Outcome {
        self.clients.iter().filter(|_| self.setup.is_merged).try_for_each(|client| {
            let is_repeated = client.given_before < client.given_elsewhere.min(self.given(client.port));
            ensure(!is_repeated, || format!("two branches have the same input on port {}", client.port))
        })
    }

    /// Each client's output must come from one guest, and not be pieced together from several.
    pub(super) fn check_output(&self) -> Outcome {
        self.clients.iter().try_for_each(|client| {
            let mut guests = self.former.iter().chain([&self.primary.guest.served]);
            let is_exact = guests.any(|served| client.matches(served.get(&client.port)));
            ensure(is_exact, || format!("port {} has output that the guest lacks", client.port))
        })
    }

    /// What has not ended yet.
    fn remainder(&self) -> Option<String> {
        let router = &self.primary.router;
        let clients: Vec<u16> = self.clients.iter().filter(|it| !it.is_closed).map(|it| it.port).collect();
        let sockets = self.primary.guest.open();
        let sums = [
            self.nodes.iter().map(|node| node.entry.connections()).sum(),
            router.connections(),
            router.slots.iter().flatten().count(),
            router.output_bytes(),
            router.has_unanswered().into(),
            router.leftovers(),
            self.nodes.iter().map(|node| node.entry.borrowed() as usize).sum(),
        ];
        let is_over = clients.is_empty() && sockets.is_empty() && sums == [0; 7];
        (!is_over).then(|| format!("stalled: clients {clients:?}, sockets {sockets:?}, sums {sums:?}"))
    }
}
