//! Logic: cluster-wide failure detection with SWIM.
//!
//! ```text
//!               direct and indirect probes fail
//!   ┌───────┐ ──────────────────────────────────▶ ┌─────────┐
//!   │ alive │                                     │ suspect │
//!   └───────┘ ◀────────────────────────────────── └─────────┘
//!       ▲         it refutes the suspicion             │ no refutation in time
//!       │                                              ▼
//!       │     it returns with a new incarnation    ┌──────┐
//!       └───────────────────────────────────────── │ down │
//!                                                  └──────┘
//! ```
//!
//! The `foca` crate implements the protocol. This wrapper adds four rules:
//!
//! - Only packets from members, and only updates about members, are accepted.
//! - Down members are contacted indefinitely, so that the sides of a partition find each other again.
//! - A node that has stalled suspects no one because of the stall.
//! - A node that restarts or was declared down takes an incarnation above any that others know.

pub(super) mod config;
#[cfg_attr(not(any(test, feature = "testing")), expect(unreachable_pub, reason = "only tests export it"))]
pub(super) mod incarnation;
#[cfg_attr(not(any(test, feature = "testing")), expect(unreachable_pub, reason = "only tests export it"))]
pub(super) mod packet;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use foca::Timer;
use foca::{Foca, Header, Member, Message, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;

use config::{PACKET_BYTES_MAX, SwimConfig};
use incarnation::Incarnation;
use packet::Packet;

/// Maximum down members contacted per round.
const CALLED_MAX: usize = 16;

/// A member's health according to SWIM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// The member responds to some node.
    Alive,
    /// The member failed a probe and has not refuted the suspicion yet.
    Suspect,
    /// The member is considered dead, or was never heard from.
    Down,
}

impl Health {
    /// The name used in the status and in logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
        }
    }
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwimAction {
    /// Send a datagram to a member, once, if it is connected.
    Send {
        /// The member.
        to: NodeId,
        /// At most [`PACKET_BYTES_MAX`] bytes.
        datagram: Vec<u8>,
    },
    /// A member's health changed.
    Changed {
        /// The member.
        node: NodeId,
        /// The new health.
        health: Health,
    },
}

/// Collects the output of `foca`.
#[derive(Default)]
struct Output {
    sends: Vec<(Incarnation, Vec<u8>)>,
    timers: Vec<(Duration, Timer<Incarnation>)>,
    renewed: bool,
}

impl Runtime<Incarnation> for Output {
    fn notify(&mut self, notification: Notification<'_, Incarnation>) {
        self.renewed |= matches!(notification, Notification::Rejoin(_));
    }

    fn send_to(&mut self, to: Incarnation, data: &[u8]) {
        self.sends.push((to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Incarnation>, after: Duration) {
        self.timers.push((after, event));
    }
}

/// One node's SWIM state. Times are milliseconds on any monotonic clock.
pub struct Swim {
    foca: Foca<Incarnation, PostcardCodec, StdRng, NoCustomBroadcast>,
    config: SwimConfig,
    random: StdRng,
    members: BTreeMap<NodeId, Known>,
    timers: BTreeMap<(u64, u64), Timer<Incarnation>>,
    timers_made: u64,
    call_ms: u64,
}

/// The last known state of a member.
#[derive(Debug, Clone, Copy)]
struct Known {
    incarnation: u64,
    health: Health,
    since_ms: u64,
}

impl Swim {
    /// Creates the state of a node that has heard from no one yet and will contact all members. `seed` makes it
    /// deterministic.
    #[must_use]
    pub fn new(me: NodeId, members: &BTreeSet<NodeId>, config: SwimConfig, now_ms: u64, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let own = StdRng::seed_from_u64(random.random());
        let incarnation = Incarnation { node: me, number: 0 };
        let foca = Foca::new(incarnation, config.foca(members.len()), own, PostcardCodec);
        let call_ms = now_ms + random.random_range(0..=config.call_ms);
        let (members_known, timers) = (BTreeMap::new(), BTreeMap::new());
        let mut swim = Self { foca, config, random, members: members_known, timers, timers_made: 0, call_ms };
        // No member can be removed yet, so there are no actions.
        drop(swim.set_members(members, now_ms));
        swim
    }

    /// Replaces the set of members, which may include this node.
    pub fn set_members(&mut self, members: &BTreeSet<NodeId>, now_ms: u64) -> Vec<SwimAction> {
        let me = self.me();
        let gone: Vec<NodeId> = self.members.keys().filter(|node| !members.contains(node)).copied().collect();
        let mut output = Output::default();
        for node in gone {
            if let Some(known) = self.members.remove(&node) {
                let down = Member::new(Incarnation { node, number: known.incarnation }, 0, State::Down);
                // Fails only if encoding fails.
                let _ = self.foca.apply_many(std::iter::once(down), false, &mut output);
            }
        }
        for node in members.iter().filter(|node| **node != me) {
            let unheard = Known { incarnation: 0, health: Health::Down, since_ms: now_ms };
            self.members.entry(*node).or_insert(unheard);
        }
        // Fails only if the intervals change.
        let _ = self.foca.set_config(self.config.foca(self.members.len() + 1));
        self.act(output, now_ms)
    }

    /// Handles a new connection to a member. A member that is down is contacted immediately.
    pub fn connected(&mut self, node: NodeId, now_ms: u64) -> Vec<SwimAction> {
        match self.members.get(&node) {
            Some(known) if known.health == Health::Down => {
                let incarnation = Incarnation { node, number: known.incarnation };
                let mut output = Output::default();
                let _ = self.foca.announce(incarnation, &mut output);
                self.act(output, now_ms)
            }
            _ => Vec::new(),
        }
    }

    /// Handles a datagram from an authenticated node. Updates about non-members are ignored.
    pub fn datagram(&mut self, from: NodeId, bytes: &[u8], now_ms: u64) -> Vec<SwimAction> {
        let Some(mut packet) = Packet::decode(bytes).filter(|_| bytes.len() <= PACKET_BYTES_MAX) else {
            return Vec::new();
        };
        let (src, dst, me) = (packet.header.src, packet.header.dst, self.me());
        let third_belongs = packet.third().is_none_or(|node| node == me || self.members.contains_key(&node));
        let Some(known) = self.members.get(&from).copied() else { return Vec::new() };
        if src.node != from || dst.node != me || !third_belongs || !src.is_plausible(known.incarnation) {
            return Vec::new();
        }
        let mut output = Output::default();
        let updates = packet.updates.take();
        let about_me =
            updates.iter().flatten().map(|update| *update.id()).filter(|incarnation| incarnation.node == me);
        let newest = about_me.chain([dst]).max().unwrap_or(dst);
        self.supersede(newest, &mut output);
        if src.number < known.incarnation {
            // The sender has restarted and lost its incarnation. The announcement tells it the known one.
            let _ = self.foca.announce(Incarnation { node: from, number: known.incarnation }, &mut output);
            return self.act(output, now_ms);
        }
        let has_updates = updates.as_ref().is_some_and(|updates| !updates.is_empty());
        packet.updates = updates.map(|updates| updates.into_iter().filter(|it| self.counts(it)).collect());
        let seen = packet.updates.iter().flatten().map(|update| *update.id()).chain([src]);
        for incarnation in seen.collect::<Vec<_>>() {
            if let Some(known) = self.members.get_mut(&incarnation.node) {
                known.incarnation = known.incarnation.max(incarnation.number);
            }
        }
        if let Some(bytes) = packet.encode() {
            // An error means that the sender violates the protocol.
            let _ = self.foca.handle_data(&bytes, &mut output);
        }
        if !has_updates && known.health == Health::Alive && !output.renewed {
            return self.take(output, now_ms);
        }
        let mut actions = self.act(output, now_ms);
        actions.extend(self.notify_if_down(src).or_else(|| self.notify_if_suspect(src)));
        actions
    }

    /// Tells a node that it is considered down, so that it takes a new incarnation.
    fn notify_if_down(&self, node: Incarnation) -> Option<SwimAction> {
        let known = self.members.get(&node.node)?;
        if known.health != Health::Down || known.incarnation != node.number {
            return None;
        }
        let src = *self.foca.identity();
        // The receiver takes nothing about this node from the packet, so a stale `src_incarnation` is harmless.
        let header = Header { src, src_incarnation: 0, dst: node, message: Message::TurnUndead };
        let datagram = Packet { header, updates: None }.encode()?;
        Some(SwimAction::Send { to: node.node, datagram })
    }

    /// Tells a suspected node of the suspicion, so that it refutes it. The gossip may have reached every other node
    /// instead, and the suspicion never expires if the node that raised it has since changed its own incarnation.
    fn notify_if_suspect(&self, node: Incarnation) -> Option<SwimAction> {
        let mut members = self.foca.iter_membership_state();
        let doubt = members.find(|member| *member.id() == node && member.state() == State::Suspect)?.clone();
        let header = Header {
            src: *self.foca.identity(),
            // Possibly stale, as above.
            src_incarnation: 0,
            dst: node,
            message: Message::Gossip,
        };
        let datagram = Packet { header, updates: Some(vec![doubt]) }.encode()?;
        Some(SwimAction::Send { to: node.node, datagram })
    }

    /// Returns the actions that are due.
    pub fn tick(&mut self, now_ms: u64) -> Vec<SwimAction> {
        self.postpone_after_stall(now_ms);
        let mut output = Output::default();
        let mut actions = Vec::new();
        while let Some(timer) = self.timers.first_entry().filter(|entry| entry.key().0 <= now_ms) {
            // Errors concern late timers, from which `foca` recovers.
            let _ = self.foca.handle_timer(timer.remove(), &mut output);
            actions.extend(self.take(std::mem::take(&mut output), now_ms));
        }
        if self.call_ms <= now_ms {
            self.call_ms = now_ms + self.config.call_ms;
            self.call(&mut output);
        }
        actions.extend(self.act(output, now_ms));
        actions
    }

    /// The time at which `tick` must be called next.
    #[must_use]
    pub fn wake_ms(&self) -> u64 {
        self.timers.keys().next().map_or(self.call_ms, |(due_ms, _)| self.call_ms.min(*due_ms))
    }

    /// Announces this node's shutdown to a few members, which gossip it.
    pub fn leave(&mut self, now_ms: u64) -> Vec<SwimAction> {
        let mut output = Output::default();
        let _ = self.foca.leave_cluster(&mut output);
        self.take(output, now_ms)
    }

    /// A member's health, and the time of its last change.
    #[must_use]
    pub fn health(&self, node: &NodeId) -> Option<(Health, u64)> {
        self.members.get(node).map(|known| (known.health, known.since_ms))
    }

    fn me(&self) -> NodeId {
        self.foca.identity().node
    }

    /// Moves past an incarnation of this node that others remember from before its restart.
    fn supersede(&mut self, known: Incarnation, output: &mut Output) {
        let own = *self.foca.identity();
        if known.number > own.number && known.is_plausible(own.number) {
            let next = Incarnation { node: own.node, number: known.number.saturating_add(1) };
            // Fails only if the identity is unchanged.
            let _ = self.foca.change_identity(next, &mut *output);
            output.renewed = true;
        }
    }

    /// Whether an update concerns a member and has a plausible incarnation.
    fn counts(&self, update: &Member<Incarnation>) -> bool {
        let incarnation = update.id();
        if incarnation.node == self.me() {
            return incarnation == self.foca.identity();
        }
        self.members.get(&incarnation.node).is_some_and(|known| incarnation.is_plausible(known.incarnation))
    }

    /// Contacts a random sample of the members that are down.
    fn call(&mut self, output: &mut Output) {
        let down = self.members.iter().filter(|(_, known)| known.health == Health::Down);
        let incarnations = down.map(|(node, known)| Incarnation { node: *node, number: known.incarnation });
        for incarnation in incarnations.sample(&mut self.random, CALLED_MAX) {
            let _ = self.foca.announce(incarnation, &mut *output);
        }
    }

    /// Postpones all timers by the length of a local stall, during which replies may have been missed.
    fn postpone_after_stall(&mut self, now_ms: u64) {
        let late_ms = now_ms.saturating_sub(self.wake_ms());
        if late_ms > self.config.direct_ms / 2 {
            let timers = std::mem::take(&mut self.timers);
            self.timers =
                timers.into_iter().map(|((due_ms, number), it)| ((due_ms + late_ms, number), it)).collect();
        }
    }

    /// Schedules the timers and returns the packets that `foca` has produced.
    fn take(&mut self, mut output: Output, now_ms: u64) -> Vec<SwimAction> {
        if output.renewed {
            // Activate the new incarnation now. Otherwise it stays idle until a peer responds, and every packet that
            // names it may be lost.
            let _ = self.foca.apply_many(std::iter::empty(), false, &mut output);
        }
        for (after, timer) in output.timers {
            self.timers_made += 1;
            let after_ms = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
            self.timers.insert((now_ms.saturating_add(after_ms), self.timers_made), timer);
        }
        if output.renewed {
            // Announce the new incarnation soon.
            self.call_ms = self.call_ms.min(now_ms + self.config.gossip_ms);
        }
        let belongs = |(to, _): &(Incarnation, _)| self.members.contains_key(&to.node);
        let sends = output.sends.into_iter().filter(belongs);
        sends.map(|(to, datagram)| SwimAction::Send { to: to.node, datagram }).collect()
    }

    /// As `take`, and also reports the members whose health has changed.
    fn act(&mut self, output: Output, now_ms: u64) -> Vec<SwimAction> {
        let mut actions = self.take(output, now_ms);
        let mut found: BTreeMap<NodeId, Health> = BTreeMap::new();
        for member in self.foca.iter_membership_state() {
            let health = match member.state() {
                State::Alive => Health::Alive,
                State::Suspect => Health::Suspect,
                State::Down => Health::Down,
            };
            found.insert(member.id().node, health);
        }
        for (node, known) in &mut self.members {
            let health = found.get(node).copied().unwrap_or(Health::Down);
            if health != known.health {
                (known.health, known.since_ms) = (health, now_ms);
                actions.push(SwimAction::Changed { node: *node, health });
            }
        }
        actions
    }
}
