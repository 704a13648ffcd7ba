//! Logic: scores protocol violations, and decides which peers are banned.
//!
//! ```text
//!               the score reaches the limit
//!   ┌────────┐ ────────────────────────────▶ ┌────────┐
//!   │ served │                               │ banned │  each ban lasts twice as long
//!   └────────┘ ◀──────────────────────────── └────────┘
//!                     the ban expires
//! ```
//!
//! Each violation adds its weight to a score that decays over time, so occasional violations never cause a ban.
//! Corrupt data may come from an honest node with an undetected disk fault. It weighs little and never causes a ban
//! by itself; other nodes are asked instead. Timeouts, broken connections, version mismatches and refusals are not
//! violations, because a bad network or an overloaded machine can cause them.

use std::collections::BTreeMap;

use sustain_proto::{CodecError, FrameError, NodeId};

/// The score at which a node is banned.
const LIMIT: u64 = 100;

/// Score decay per second. A burst of malformed frames causes a ban; one per hour does not.
const LEAK_PER_S: u64 = 1;

/// The cap on the score from violations that a damaged disk can explain. It is below the limit.
const DISK_MAX: u64 = LIMIT / 2;

/// Duration of the first ban.
pub(crate) const BAN_MS_MIN: u64 = 60_000;

/// Maximum duration of a ban.
const BAN_MS_MAX: u64 = 3_600_000;

/// A node's history is cleared after this long without a violation.
const FORGIVEN_MS: u64 = 4 * 3_600_000;

/// Maximum nodes with a score. It exceeds the member limit because removed nodes are forgotten late.
const NODES_MAX: usize = 2 * crate::limits::PEERS_MAX;

/// A protocol violation. A correct node never commits one, whatever the network does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Violation {
    /// A malformed frame or message.
    Frame,
    /// A request on the wrong lane.
    Lane,
    /// A frame, list or size above its limit.
    Limit,
    /// An invalid request, or a response to a different request.
    Improper,
    /// A group list or fragment manifest that does not match its hash.
    InvalidList,
    /// Data that does not match its hash. The peer's disk may be damaged.
    CorruptData,
    /// A message in the name of another node.
    Impostor,
    /// A forwarded statement with an invalid signature.
    Forgery,
    /// An oversized or malformed datagram.
    Datagram,
    /// More streams or bytes than QUIC flow control allows.
    Transport,
    /// More messages than the rate limit allows.
    Flood,
}

impl Violation {
    /// The amount that the violation adds to the score.
    const fn weight(self) -> u64 {
        match self {
            // A correct QUIC implementation never does this by accident.
            Self::Transport => LIMIT,
            Self::Impostor | Self::Forgery | Self::InvalidList => 34,
            Self::Frame | Self::Lane | Self::Limit | Self::Datagram => 20,
            Self::Improper => 10,
            Self::CorruptData => 5,
            Self::Flood => 1,
        }
    }

    /// The violation that a frame error implies. A version mismatch is not a violation.
    pub(crate) const fn of_frame(error: &FrameError) -> Option<Self> {
        match error {
            FrameError::Version { .. } | FrameError::Body(CodecError::Version { .. }) => None,
            FrameError::TooLarge { .. } => Some(Self::Limit),
            _ => Some(Self::Frame),
        }
    }

    /// The description used in logs and in the status.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Frame => "it sends malformed messages",
            Self::Lane => "it sends requests on the wrong lane",
            Self::Limit => "it exceeds the protocol limits",
            Self::Improper => "it sends invalid requests or responses",
            Self::InvalidList => "it sends invalid group lists",
            Self::CorruptData => "it sends corrupt data",
            Self::Impostor => "it impersonates other nodes",
            Self::Forgery => "it forwards forged statements",
            Self::Datagram => "it sends malformed datagrams",
            Self::Transport => "it violates QUIC limits",
            Self::Flood => "it sends too many messages",
        }
    }

    /// Whether a damaged disk on an honest node can cause it.
    const fn may_be_disk_fault(self) -> bool {
        matches!(self, Self::CorruptData)
    }
}

/// A temporary ban.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ban {
    /// The violation that triggered the ban.
    pub violation: Violation,
    /// The time at which the ban expires.
    pub(crate) until_ms: u64,
    /// The number of bans so far, including this one.
    pub(crate) times: u32,
}

impl Ban {
    /// The reason and the remaining milliseconds.
    pub fn status(&self, now_ms: u64) -> (String, u64) {
        (self.violation.description().to_owned(), self.until_ms.saturating_sub(now_ms))
    }
}

/// A score that decays over time.
#[derive(Debug, Clone, Copy, Default)]
struct Score {
    /// Stored in thousandths, so that short intervals also decay it.
    thousandths: u64,
    at_ms: u64,
}

impl Score {
    fn now(&self, now_ms: u64) -> u64 {
        self.thousandths.saturating_sub(now_ms.saturating_sub(self.at_ms).saturating_mul(LEAK_PER_S))
    }

    fn add(&mut self, weight: u64, now_ms: u64, max: u64) {
        let sum = self.now(now_ms).saturating_add(weight * 1_000).min(max * 1_000);
        *self = Self { thousandths: sum, at_ms: now_ms };
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Record {
    deliberate: Score,
    disk: Score,
    last_ms: u64,
    ban: Option<Ban>,
}

/// The scores of all peers that have committed a violation.
#[derive(Debug, Default)]
pub(crate) struct PeerScores {
    nodes: BTreeMap<NodeId, Record>,
}

impl PeerScores {
    /// Records a violation. Returns the ban if this violation starts one.
    pub(crate) fn misbehaved(&mut self, node: NodeId, violation: Violation, now_ms: u64) -> Option<Ban> {
        self.make_room(node, now_ms);
        let record = self.nodes.entry(node).or_default();
        if now_ms.saturating_sub(record.last_ms) >= FORGIVEN_MS {
            *record = Record::default();
        }
        record.last_ms = now_ms;
        let level = if violation.may_be_disk_fault() { &mut record.disk } else { &mut record.deliberate };
        let max = if violation.may_be_disk_fault() { DISK_MAX } else { LIMIT };
        level.add(violation.weight(), now_ms, max);
        let is_out = record.ban.is_some_and(|it| it.until_ms > now_ms);
        let sum = record.deliberate.now(now_ms) + record.disk.now(now_ms);
        // Violations that were in flight when a ban started do not extend it.
        if is_out || sum < LIMIT * 1_000 {
            return None;
        }
        let times = record.ban.map_or(0, |it| it.times).saturating_add(1);
        let doubled = BAN_MS_MIN.checked_shl(times - 1).unwrap_or(BAN_MS_MAX);
        let ban = Ban { violation, until_ms: now_ms.saturating_add(doubled.min(BAN_MS_MAX)), times };
        *record = Record { last_ms: now_ms, ban: Some(ban), ..Record::default() };
        Some(ban)
    }

    /// The node's current ban, if any.
    pub(crate) fn ban_of(&self, node: &NodeId, now_ms: u64) -> Option<Ban> {
        self.nodes.get(node)?.ban.filter(|it| it.until_ms > now_ms)
    }

    /// Forgets a node.
    pub(crate) fn forget(&mut self, node: &NodeId) {
        self.nodes.remove(node);
    }

    /// Makes space for one more node. Evicts expired histories first, then the nodes with the oldest last violation.
    fn make_room(&mut self, node: NodeId, now_ms: u64) {
        if self.nodes.len() < NODES_MAX || self.nodes.contains_key(&node) {
            return;
        }
        self.nodes.retain(|_, record| now_ms.saturating_sub(record.last_ms) < FORGIVEN_MS);
        while self.nodes.len() >= NODES_MAX {
            let Some(node) = self.nodes.iter().min_by_key(|(_, it)| it.last_ms).map(|(node, _)| *node) else {
                return;
            };
            self.nodes.remove(&node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
    }

    const DELIBERATE: [Violation; 10] = [
        Violation::Frame,
        Violation::Lane,
        Violation::Limit,
        Violation::Improper,
        Violation::InvalidList,
        Violation::Impostor,
        Violation::Forgery,
        Violation::Datagram,
        Violation::Transport,
        Violation::Flood,
    ];

    #[test]
    fn repeated_violations_cause_one_ban_that_expires() {
        for violation in DELIBERATE {
            let mut scores = PeerScores::default();
            let news: Vec<Ban> =
                (0..200).filter_map(|second| scores.misbehaved(node(1), violation, second)).collect();
            let [first] = news[..] else { panic!("{violation:?}: {news:?}") };
            assert_eq!((first.violation, first.times), (violation, 1));
            assert!(scores.ban_of(&node(1), first.until_ms - 1).is_some());
            assert!(scores.ban_of(&node(1), first.until_ms).is_none());
            assert!(scores.ban_of(&node(2), 100).is_none(), "other nodes are not banned");
        }
    }

    #[test]
    fn occasional_violations_never_cause_a_ban() {
        let mut scores = PeerScores::default();
        for minute in 0..10_000 {
            assert_eq!(scores.misbehaved(node(1), Violation::Frame, minute * 60_000), None);
        }
    }

    /// Otherwise every heavy user of a node with a bad disk would ban it and lose access to its intact data.
    #[test]
    fn corrupt_data_alone_never_causes_a_ban() {
        let mut scores = PeerScores::default();
        for ms in 0..100_000 {
            assert_eq!(scores.misbehaved(node(1), Violation::CorruptData, ms), None);
        }
        // Together with other violations, corrupt data does count.
        let mut wrong = (0..3).map(|ms| scores.misbehaved(node(1), Violation::Frame, 100_000 + ms));
        assert!(wrong.any(|news| news.is_some()));
    }

    #[test]
    fn bans_double_up_to_a_limit_and_the_history_expires() {
        let mut scores = PeerScores::default();
        let (mut now_ms, mut lengths) = (0, Vec::new());
        for _ in 0..40 {
            let news = scores.misbehaved(node(1), Violation::Transport, now_ms).unwrap();
            lengths.push(news.until_ms - now_ms);
            now_ms = news.until_ms;
        }
        assert_eq!(lengths[..3], [60_000, 120_000, 240_000]);
        assert!(lengths[10..].iter().all(|length| *length == BAN_MS_MAX));
        let news = scores.misbehaved(node(1), Violation::Transport, now_ms + FORGIVEN_MS).unwrap();
        assert_eq!((news.until_ms - now_ms - FORGIVEN_MS, news.times), (60_000, 1));
    }

    #[test]
    fn the_score_table_is_bounded() {
        let mut scores = PeerScores::default();
        for number in 0..(NODES_MAX as u16 + 100) {
            scores.misbehaved(node(number), Violation::Transport, u64::from(number));
        }
        assert_eq!(scores.nodes.len(), NODES_MAX);
        assert!(scores.ban_of(&node(NODES_MAX as u16), 5_000).is_some());
        scores.misbehaved(node(0), Violation::Frame, 2 * FORGIVEN_MS);
        assert_eq!(scores.nodes.len(), 1);
        scores.forget(&node(0));
        assert!(scores.nodes.is_empty());
    }
}
