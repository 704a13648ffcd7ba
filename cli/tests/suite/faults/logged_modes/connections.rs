//! Logic: which connections had to survive, and whether they did.
//!
//! A node is *away* from the fault that stops it or separates it from the quorum until all clients are served again.
//! Each client has one connection at a time, so by then it has noticed the end of a connection that the fault broke.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;
use std::time::{Duration, Instant};

use serde::Serialize;
use sustain_node::config::ServiceConfig;

use super::ledger::Protocol;
use crate::faults::testbed::name;

const BROKE: &str = "broke after";

/// The node through which a client connects, and its protocol.
pub(super) type ClientId = (u8, Protocol);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Counts {
    #[serde(rename = "connections_judged")]
    judged: usize,
    #[serde(rename = "connections_broken")]
    broken: usize,
    #[serde(rename = "connections_resumed")]
    resumed: usize,
    #[serde(rename = "connections_refused")]
    refused: usize,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.judged += other.judged;
        self.broken += other.broken;
        self.resumed += other.resumed;
        self.refused += other.refused;
    }
}

struct Open {
    since: Instant,
    is_answered: bool,
    is_judged: bool,
    /// Whether it was answered before the current fault.
    precedes_fault: bool,
}

#[derive(Default)]
pub(super) struct Connections {
    open: BTreeMap<ClientId, Open>,
    /// The nodes that are not away.
    present: BTreeSet<u8>,
    /// The clients connect to the guest itself, so no node can excuse or refuse a connection.
    pub(super) are_direct: bool,
    pub(super) counts: Counts,
    /// The violations that have not been reported yet.
    pub(super) violations: Vec<String>,
}

impl Connections {
    /// Records a new connection, which replaces one that the client has closed.
    pub(super) fn open(&mut self, client: ClientId, now: Instant) {
        let open = Open { since: now, is_answered: false, is_judged: false, precedes_fault: false };
        self.open.insert(client, open);
    }

    pub(super) fn answered(&mut self, client: ClientId) {
        let open = self.open.get_mut(&client).unwrap();
        open.is_answered = true;
        if self.present.contains(&client.0) && !std::mem::replace(&mut open.is_judged, true) {
            self.counts.judged += 1;
        }
    }

    /// Records a reset, an early end, a wrong response or a timeout.
    pub(super) fn failed(&mut self, client @ (node, protocol): ClientId, error: &str, now: Instant) {
        let open = self.open.remove(&client).unwrap();
        if !self.present.contains(&node) {
            return;
        }
        let (age, hold) =
            (now - open.since, Duration::from_millis(ServiceConfig::default_hold().as_millis()));
        // A node gives up a new connection after `hold`. One that it keeps for much longer has stalled.
        if !self.are_direct && !open.is_answered && (hold..2 * hold).contains(&age) {
            self.counts.refused += 1;
            return;
        }
        self.counts.judged += usize::from(!open.is_judged);
        self.counts.broken += 1;
        let state = if open.is_answered { "an established" } else { "a new" };
        let (node, error) = (name(node), error.chars().take(200).collect::<String>());
        self.violations
            .push(format!("{state} connection of {protocol:?} through {node} {BROKE} {age:.1?}: {error}"));
    }

    /// Records that a connection has delivered wrong bytes, which no fault excuses.
    pub(super) fn corrupted(&mut self, (node, protocol): ClientId) {
        self.violations.push(format!("a connection of {protocol:?} through {} changed data", name(node)));
    }

    /// Forgets the unreported connections that have broken, because the guest has booted.
    pub(super) fn excuse_breaks(&mut self) {
        let before = self.violations.len();
        self.violations.retain(|violation| !violation.contains(BROKE));
        self.counts.broken -= before - self.violations.len();
    }

    pub(super) fn begin_fault(&mut self) {
        self.open.values_mut().for_each(|open| open.precedes_fault = open.is_answered);
    }

    pub(super) fn set_away(&mut self, nodes: &[u8]) {
        if !self.are_direct {
            self.present.retain(|node| !nodes.contains(node));
        }
    }

    /// Records that every client has been served since the repair.
    pub(super) fn end_fault(&mut self, has_new_primary: bool) {
        for ((node, _), open) in &mut self.open {
            let has_lasted = std::mem::take(&mut open.precedes_fault) && self.present.contains(node);
            self.counts.resumed += usize::from(has_lasted && has_new_primary);
        }
        self.present.extend(0..3);
    }
}

#[test]
fn a_connection_may_break_only_while_its_node_is_away() {
    let (mut connections, now) = (Connections::default(), Instant::now());
    let clients @ [away, broken, _] = [0, 1, 2].map(|node| (node, Protocol::Postgres));
    connections.end_fault(false);
    for client in clients {
        connections.open(client, now);
        connections.answered(client);
    }
    connections.begin_fault();
    connections.set_away(&[0]);
    for client in [away, broken] {
        connections.failed(client, "reset", now);
        connections.open(client, now);
        connections.answered(client);
    }
    connections.end_fault(true);
    assert_eq!(connections.counts, Counts { judged: 4, broken: 1, resumed: 1, refused: 0 });
    // It was opened while its node was away, and must survive from now on.
    connections.failed(away, "reset", now);
    assert_eq!(connections.counts, Counts { judged: 5, broken: 2, resumed: 1, refused: 0 });
    assert_eq!(connections.violations.len(), 2);
}

#[test]
fn only_a_new_connection_may_be_refused_and_only_after_the_hold_time() {
    let (now, client) = (Instant::now(), (0, Protocol::Smtp));
    let hold = Duration::from_millis(ServiceConfig::default_hold().as_millis());
    for (is_answered, age, broken) in
        [(false, hold, 0), (false, hold / 2, 1), (false, 3 * hold, 1), (true, hold, 1)]
    {
        let mut connections = Connections::default();
        connections.end_fault(false);
        connections.open(client, now);
        if is_answered {
            connections.answered(client);
        }
        connections.failed(client, "closed", now + age);
        assert_eq!(connections.counts, Counts { judged: broken, broken, resumed: 0, refused: 1 - broken });
    }
}

#[test]
fn nothing_excuses_the_end_of_a_direct_connection() {
    let now = Instant::now();
    let client = (0, Protocol::Smtp);
    let hold = Duration::from_millis(ServiceConfig::default_hold().as_millis());
    let mut connections = Connections { are_direct: true, ..Connections::default() };
    connections.end_fault(false);
    connections.set_away(&[0]);
    connections.open(client, now);
    connections.failed(client, "closed", now + hold);
    assert_eq!(connections.counts, Counts { judged: 1, broken: 1, resumed: 0, refused: 0 });
}
