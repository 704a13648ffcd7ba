//! Path finders behind simulated routers, in virtual time.

use std::collections::VecDeque;

use super::*;

/// One hop, and the interval between ticks.
const STEP_MS: u64 = 50;

#[derive(Clone, Copy, PartialEq)]
enum Nat {
    Public,
    /// Keeps the source port, and admits only answers.
    Preserving,
    /// Uses another port for each destination.
    Random,
}

struct Host {
    finder: Finder,
    nat: Nat,
    /// The last byte of its public address, or 0 while it is down.
    ip: u8,
    /// Its router's open flows: the public port, and the remote address.
    flows: Vec<(u16, SocketAddr)>,
    routes: BTreeMap<NodeId, Route>,
    /// The source address of each peer's last packet.
    callers: BTreeMap<NodeId, SocketAddr>,
}

struct World {
    hosts: Vec<Host>,
    now_ms: u64,
    in_flight: VecDeque<(usize, Route, Probe)>,
    probes_sent: usize,
}

fn id(host: usize) -> NodeId {
    NodeId::from_bytes([host as u8; 32])
}

fn public(ip: u8, port: u16) -> SocketAddr {
    ([192, 0, 2, ip], port).into()
}

impl World {
    fn new(nats: &[Nat]) -> Self {
        let host = |(me, nat): (usize, &Nat)| {
            let mut finder = Finder::new(id(me), Vec::new(), 250, [me as u8; 32]);
            let own = if *nat == Nat::Public {
                public(me as u8 + 1, 7411)
            } else {
                ([192, 168, 1, 2], 7411).into()
            };
            finder.surveyed(vec![own]);
            for peer in (0..nats.len()).filter(|peer| *peer != me) {
                finder.set_peer(id(peer), public(peer as u8 + 1, 7411), Hints::default(), 0);
            }
            let (flows, routes, callers) = Default::default();
            Host { finder, nat: *nat, ip: me as u8 + 1, flows, routes, callers }
        };
        let hosts = nats.iter().enumerate().map(host).collect();
        let mut world = Self { hosts, now_ms: 0, in_flight: VecDeque::new(), probes_sent: 0 };
        world.run(5_000);
        world
    }

    /// Sends a packet through both routers. Returns the host that receives it, and the source that it sees.
    fn direct(&mut self, from: usize, to: SocketAddr) -> Option<(usize, SocketAddr)> {
        let host = Some(&mut self.hosts[from]).filter(|host| host.ip != 0)?;
        let new = if host.nat == Nat::Random { 40_000 + host.flows.len() as u16 } else { 7411 };
        let port = host.flows.iter().find(|(_, remote)| *remote == to).map_or(new, |(port, _)| *port);
        if !host.flows.contains(&(port, to)) {
            host.flows.push((port, to));
        }
        let source = public(host.ip, port);
        let admits = |it: &Host| {
            (it.nat == Nat::Public && to.port() == 7411) || it.flows.contains(&(to.port(), source))
        };
        let target = self.hosts.iter().position(|it| public(it.ip, to.port()) == to && admits(it))?;
        self.hosts[target].callers.insert(id(from), source);
        Some((target, source))
    }

    /// Sends a packet along a route. Returns the route on which the peer receives it.
    fn send(&mut self, from: usize, to: NodeId, route: Route) -> Option<Route> {
        let mut hop = |from: usize, to: NodeId, route: Option<Route>| {
            let Route::Direct(address) = route.or_else(|| self.hosts[from].routes.get(&to).copied())? else {
                return None;
            };
            self.direct(from, address).filter(|(target, _)| id(*target) == to)
        };
        match route {
            Route::Direct(_) => hop(from, to, Some(route)).map(|(_, source)| Route::Direct(source)),
            Route::Relay(relay) => {
                hop(from, relay, None).and_then(|(relay, _)| hop(relay, to, None)).map(|_| route)
            }
        }
    }

    fn reaches(&mut self, from: usize, to: usize) -> bool {
        let there =
            self.hosts[from].routes.get(&id(to)).copied().and_then(|route| self.send(from, id(to), route));
        there.and_then(|route| self.send(to, id(from), route)).is_some()
    }

    fn run(&mut self, time_ms: u64) {
        for _ in 0..time_ms / STEP_MS {
            self.now_ms += STEP_MS;
            let now_ms = self.now_ms;
            for (to, route, probe) in std::mem::take(&mut self.in_flight) {
                if self.hosts[to].finder.wants(&probe) {
                    self.hosts[to].finder.probe(route, probe, now_ms);
                }
            }
            for me in 0..self.hosts.len() {
                for peer in 0..self.hosts.len() {
                    if now_ms.is_multiple_of(250) && self.reaches(me, peer) {
                        self.hosts[me].finder.confirm(id(peer), now_ms);
                    }
                }
                let Host { finder, callers, .. } = &mut self.hosts[me];
                finder.tick(now_ms, |peer| callers.get(&peer).copied());
                finder.actions().into_iter().for_each(|action| self.act(me, action));
            }
        }
    }

    fn act(&mut self, me: usize, action: PathAction) {
        match action {
            PathAction::Send(route, probe) => {
                self.probes_sent += 1;
                let arrival = self.send(me, probe.to, route);
                self.in_flight
                    .extend(arrival.map(|route| (usize::from(probe.to.as_bytes()[0]), route, probe)));
            }
            PathAction::Select(peer, selection) => {
                self.hosts[me].routes.extend(selection.route.map(|it| (peer, it)))
            }
            PathAction::Resolve(peer, _) => {
                let address = public(self.hosts[usize::from(peer.as_bytes()[0])].ip, 7411);
                self.hosts[me].finder.resolved(peer, vec![address], self.now_ms);
            }
            PathAction::Survey => {}
        }
    }

    fn move_to(&mut self, host: usize, ip: u8) {
        (self.hosts[host].ip, self.hosts[host].flows) = (ip, Vec::new());
    }

    /// `d` for a direct path, `r` for a relayed one, `s` for a sole relay, and `-` for none, from each host to each.
    fn paths(&mut self) -> String {
        let mut text = String::new();
        for from in 0..self.hosts.len() {
            for to in (0..self.hosts.len()).filter(|to| *to != from) {
                let selection =
                    self.hosts[from].finder.selected(self.now_ms).find(|(peer, _)| *peer == id(to));
                text.push(match selection.filter(|_| self.reaches(from, to)) {
                    Some((_, Selection { route: Some(Route::Direct(_)), .. })) => 'd',
                    Some((_, Selection { is_sole: true, .. })) => 's',
                    Some(_) => 'r',
                    None => '-',
                });
            }
            text.push(' ');
        }
        text.trim_end().to_owned()
    }
}

#[test]
fn holes_are_punched_where_ports_are_kept_and_the_rest_is_relayed() {
    let mut world = World::new(&[Nat::Public, Nat::Preserving, Nat::Preserving, Nat::Random]);
    assert_eq!(world.paths(), "ddd dds dds dss");
    for host in 1..4 {
        world.move_to(host, 100 + host as u8);
        world.run(2_000);
        assert_eq!(world.paths(), "ddd dds dds dss", "after host {host} moved");
    }
}

#[test]
fn a_second_relay_takes_over_and_a_direct_path_replaces_it() {
    let mut world = World::new(&[Nat::Public, Nat::Public, Nat::Random, Nat::Random]);
    assert_eq!(world.paths(), "ddd ddd ddr ddr");
    for relay in [0, 1] {
        world.move_to(1 - relay, 2 - relay as u8);
        world.run(5_000);
        world.move_to(relay, 0);
        world.run(1_250);
        assert!(world.reaches(2, 3) && world.reaches(3, 2), "without relay {relay}");
    }
    world.run(20_000);
    assert_eq!(world.paths(), "-dd --- d-s d-s");
    world.hosts[3].nat = Nat::Public;
    world.hosts[3].flows.retain(|_| false);
    world.run(6_000);
    assert_eq!(world.paths(), "-dd --- d-d d-d");
}

#[test]
fn the_only_reachable_member_is_found_again_by_its_name() {
    let mut world = World::new(&[Nat::Public, Nat::Random]);
    let named = Announcement {
        names: vec!["pc:7411".parse().unwrap()],
        ..world.hosts[0].finder.announcement.clone()
    };
    world.hosts[0].finder.announce(named);
    world.run(5_000);
    assert_eq!(world.hosts[1].finder.remembered()[&id(0)], ["pc:7411".parse().unwrap()]);
    world.move_to(0, 100);
    world.run(2_000);
    assert_eq!(world.paths(), "d d");
}

#[test]
fn working_paths_cost_a_round_a_minute() {
    let mut world = World::new(&[Nat::Public; 3]);
    world.probes_sent = 0;
    world.run(600_000);
    // A round is a ping, the reply ping and their pongs.
    assert_eq!(world.probes_sent, 10 * 6 * 4);
}

#[test]
fn a_copy_of_a_peer_and_a_replayed_pong_do_not_take_its_path() {
    let mut world = World::new(&[Nat::Public; 2]);
    let (finder, now_ms, elsewhere) =
        (&mut world.hosts[0].finder, world.now_ms, Route::Direct(public(99, 1)));
    finder.probe(
        elsewhere,
        Probe { from: id(1), to: id(0), nonce: 1, body: Body::Ping { is_reply: false } },
        now_ms,
    );
    let Some(PathAction::Send(_, ping)) = finder.actions().pop() else { panic!("no reply ping") };
    let body = Body::Pong { instance: 5, observed: None, announcement: Announcement::default() };
    let pong = Probe { from: id(1), to: id(0), nonce: ping.nonce, body };
    assert!(finder.wants(&pong));
    finder.probe(elsewhere, pong.clone(), now_ms);
    assert_eq!(finder.actions(), []);
    assert!(!finder.wants(&pong));
}

#[test]
fn a_token_names_a_reachable_member_however_many_addresses_the_inviter_has() {
    let mut world = World::new(&[Nat::Public, Nat::Random]);
    // As on a cloud machine, whose public address is on no interface.
    world.hosts[0].finder.surveyed(vec![([10, 0, 0, 1], 7411).into()]);
    let own = ["192.168.1.2:7411", "[2001:db8::1]:7411", "172.17.0.1:7411", "[2001:db8::2]:7411"];
    let own = own.map(|text| text.parse().unwrap());
    world.hosts[1].finder.surveyed(own.to_vec());
    world.run(3_000);
    assert_eq!(world.hosts[1].finder.entrances(own[0], world.now_ms)[..3], [own[0], own[1], public(1, 7411)]);
}

#[test]
fn clients_are_not_sent_to_a_routers_former_address() {
    let mut world = World::new(&[Nat::Public; 2]);
    assert_eq!(world.hosts[0].finder.client_addresses(id(1)), [public(2, 7411).ip()]);
    world.move_to(1, 100);
    world.run(3_000);
    assert_eq!(world.paths(), "d d");
    assert!(world.hosts.iter().all(|host| host.finder.client_addresses(id(1)).is_empty()));
}

#[test]
fn addresses_from_the_lan_are_bounded_and_only_a_pong_makes_one_a_path() {
    let mut world = World::new(&[Nat::Public; 2]);
    let strangers: Vec<SocketAddr> = (200..250).map(|ip| public(ip, 7411)).collect();
    let pinged = |world: &World| {
        let flows = world.hosts[0].flows.iter();
        flows.filter(|(_, remote)| strangers.contains(remote)).count()
    };
    world.hosts[0].finder.discovered(id(1), strangers.clone());
    world.run(2 * limits::DIRECT_ROUND_MS);
    assert_eq!(pinged(&world), 0);

    world.move_to(0, 100);
    world.move_to(1, 101);
    world.run(10_000);
    assert_eq!(pinged(&world), limits::DISCOVERED_ADDRESSES_MAX);
    assert_eq!(world.hosts[0].routes[&id(1)], Route::Direct(public(2, 7411)));
    assert_eq!(world.hosts[0].finder.remembered()[&id(1)], []);

    world.hosts[0].finder.discovered(id(1), vec![strangers[0], public(101, 7411)]);
    world.run(3_000);
    assert_eq!(world.paths(), "d d");
}
