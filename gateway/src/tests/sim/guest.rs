//! A guest with smoltcp's TCP. It cannot be copied, but it is a function of its steps, so a restore repeats them.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{self, DeviceCapabilities};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, IpCidr, TcpControl};

use super::server::{Script, Served};
use super::timers::Timers;
use super::{Outcome, ensure};
use crate::address::{Ends, GUEST, ROUTER, ROUTER_V6};
use crate::frame::CARD;
use crate::rig::{GUEST_V6, reversed, segment_of};
use crate::tests::random::Random;

#[derive(Debug)]
pub(super) struct Step {
    pub(super) elapsed_ms: u64,
    pub(super) noise: u64,
    pub(super) frames: Vec<Vec<u8>>,
}

struct Card {
    mtu: usize,
    received: VecDeque<Vec<u8>>,
    sent: Vec<Vec<u8>>,
}

struct Incoming(Vec<u8>);
struct Outgoing<'a>(&'a mut Vec<Vec<u8>>);

impl phy::RxToken for Incoming {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl phy::TxToken for Outgoing<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, bytes: usize, fill: F) -> R {
        self.0.push(vec![0; bytes]);
        fill(self.0.last_mut().unwrap())
    }
}

impl phy::Device for Card {
    type RxToken<'a> = Incoming;
    type TxToken<'a> = Outgoing<'a>;

    fn receive(&mut self, _: Instant) -> Option<(Incoming, Outgoing<'_>)> {
        Some((Incoming(self.received.pop_front()?), Outgoing(&mut self.sent)))
    }

    fn transmit(&mut self, _: Instant) -> Option<Outgoing<'_>> {
        Some(Outgoing(&mut self.sent))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.max_transmission_unit = self.mtu + 14;
        capabilities
    }
}

struct Accepted {
    handle: SocketHandle,
    timers: Timers,
    is_established: bool,
}

pub(super) struct Guest {
    seed: u64,
    random: Random,
    now_ms: u64,
    card: Card,
    interface: Interface,
    sockets: SocketSet<'static>,
    accepted: BTreeMap<Ends, Accepted>,
    pub(super) served: BTreeMap<u16, Served>,
    pub(super) steps: Vec<Rc<Step>>,
}

/// The user network asks for the guest's address, which tells the guest its own.
fn arp_request() -> Vec<u8> {
    let (card, header) = ([0x52, 0x55, 10, 0, 2, 2], [8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
    [&CARD[..], &card, &header, &card, &ROUTER.octets(), &[0; 6], &GUEST.octets()].concat()
}

impl Guest {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let mut card =
            Card { mtu: random.pick(&[1_500, 9_000]), received: VecDeque::new(), sent: Vec::new() };
        let mut config = Config::new(EthernetAddress(CARD).into());
        config.random_seed = seed;
        let mut interface = Interface::new(config, &mut card, Instant::ZERO);
        interface.update_ip_addrs(|all| {
            all.extend([IpCidr::new(GUEST.into(), 24), IpCidr::new(GUEST_V6.into(), 64)])
        });
        interface.routes_mut().add_default_ipv4_route(ROUTER).unwrap();
        interface.routes_mut().add_default_ipv6_route(ROUTER_V6).unwrap();
        let (sockets, accepted, served, steps) =
            (SocketSet::new(Vec::new()), BTreeMap::new(), BTreeMap::new(), Vec::new());
        Self { seed, random, now_ms: 0, card, interface, sockets, accepted, served, steps }
    }

    pub(super) fn restore(seed: u64, steps: &[Rc<Step>]) -> Self {
        let mut guest = Self::new(seed);
        steps.iter().for_each(|step| _ = guest.step(step.clone()).unwrap());
        guest
    }

    /// The connections that it has not closed.
    pub(super) fn open(&self) -> Vec<(Ends, State)> {
        let states =
            self.accepted.iter().map(|(ends, it)| (*ends, self.sockets.get::<Socket<'_>>(it.handle).state()));
        states.filter(|(_, state)| *state != State::TimeWait).collect()
    }

    /// Returns the frames that it sends.
    pub(super) fn step(&mut self, step: Rc<Step>) -> Result<Vec<Vec<u8>>, String> {
        self.now_ms += step.elapsed_ms;
        self.card.received.push_back(arp_request());
        step.frames.iter().for_each(|frame| self.receive(frame));
        self.poll();
        self.serve(&step)?;
        self.poll();
        let mut probes = Vec::new();
        for (ends, it) in &mut self.accepted {
            if let Some((probe, duplicates)) =
                it.timers.expire(self.sockets.get(it.handle), *ends, step.elapsed_ms)
            {
                probes.push(probe);
                self.card.received.extend(duplicates);
            }
        }
        self.poll();
        self.accepted.retain(|_, it| {
            let is_used = self.sockets.get::<Socket<'_>>(it.handle).remote_endpoint().is_some();
            is_used || {
                self.sockets.remove(it.handle);
                false
            }
        });
        self.steps.push(step);
        Ok(self.card.sent.drain(..).chain(probes).collect())
    }

    fn receive(&mut self, frame: &[u8]) {
        assert!(frame.len() <= self.card.mtu + 14);
        if let Some((ends, segment)) = segment_of(frame) {
            let ends = reversed(ends);
            let script = Script::of(self.seed, ends.guest.port());
            let listens = script.listens && (script.listens_on_ipv6 || ends.guest.is_ipv4());
            if segment.control == TcpControl::Syn && listens && !self.accepted.contains_key(&ends) {
                let buffer = || SocketBuffer::new(vec![0; script.buffer_bytes]);
                let mut socket = Socket::new(buffer(), buffer());
                socket.listen(ends.guest).unwrap();
                let handle = self.sockets.add(socket);
                self.accepted
                    .insert(ends, Accepted { handle, timers: Timers::default(), is_established: false });
            }
            self.accepted.entry(ends).and_modify(|it| it.timers.received(&segment));
        }
        self.card.received.push_back(frame.to_vec());
    }

    fn poll(&mut self) {
        loop {
            let before = self.card.sent.len();
            self.interface.poll(Instant::from_millis(self.now_ms as i64), &mut self.card, &mut self.sockets);
            for (ends, segment) in self.card.sent[before..].iter().filter_map(|frame| segment_of(frame)) {
                self.accepted.entry(ends).and_modify(|it| it.timers.sent(&segment));
            }
            if self.card.sent.len() == before {
                break;
            }
        }
    }

    fn serve(&mut self, step: &Step) -> Outcome {
        for (ends, it) in &mut self.accepted {
            let (socket, port) = (self.sockets.get_mut::<Socket<'_>>(it.handle), ends.guest.port());
            if matches!(socket.state(), State::Listen | State::SynReceived | State::Closed) {
                continue;
            }
            let is_known = std::mem::replace(&mut it.is_established, true);
            ensure(is_known || !self.served.contains_key(&port), || {
                format!("port {port} is connected twice")
            })?;
            let script = Script::of(self.seed, port);
            self.served.entry(port).or_default().step(socket, port, script, step.noise, &mut self.random)?;
        }
        Ok(())
    }
}
