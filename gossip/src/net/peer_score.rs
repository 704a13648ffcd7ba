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
pub(crate) const SHUT_OUT_MS_MIN: u64 = 60_000;

/// Maximum duration of a ban.
const SHUT_OUT_MS_MAX: u64 = 3_600_000;

/// A node's history is cleared after this long without a violation.
const FORGIVEN_MS: u64 = 4 * 3_600_000;

/// Maximum nodes with a score. It exceeds the member limit because removed nodes are forgotten late.
const NODES_MAX: usize = 2 * crate::limits::PEERS_MAX;

/// A protocol violation. A correct node never commits one, whatever the network does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum What {
    /// A malformed frame or message.
    Frame,
    /// A request on the wrong lane.
    Lane,
    /// A frame, list or size above its limit.
    Limit,
    /// An invalid request, or a response to a different request.
    Improper,
    /// A group list or fragment manifest that does not match its hash.
    FalseList,
    /// Data that does not match its hash. The peer's disk may be damaged.
    WrongBytes,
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

impl What {
    /// The amount that the violation adds to the score.
    const fn weight(self) -> u64 {
        match self {
            // A correct QUIC implementation never does this by accident.
            Self::Transport => LIMIT,
            Self::Impostor | Self::Forgery | Self::FalseList => 34,
            Self::Frame | Self::Lane | Self::Limit | Self::Datagram => 20,
            Self::Improper => 10,
            Self::WrongBytes => 5,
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
    pub(crate) const fn words(self) -> &'static str {
        match self {
            Self::Frame => "it sends malformed messages",
            Self::Lane => "it sends requests on the wrong lane",
            Self::Limit => "it exceeds the protocol limits",
            Self::Improper => "it sends invalid requests or responses",
            Self::FalseList => "it sends invalid group lists",
            Self::WrongBytes => "it sends corrupt data",
            Self::Impostor => "it impersonates other nodes",
            Self::Forgery => "it forwards forged statements",
            Self::Datagram => "it sends malformed datagrams",
            Self::Transport => "it violates QUIC limits",
            Self::Flood => "it sends too many messages",
        }
    }

    /// Whether a damaged disk on an honest node can cause it.
    const fn may_be_a_disk(self) -> bool {
        matches!(self, Self::WrongBytes)
    }
}

/// A temporary ban.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShutOut {
    /// The violation that triggered the ban.
    pub(crate) what: What,
    /// The time at which the ban expires.
    pub(crate) until_ms: u64,
    /// The number of bans so far, including this one.
    pub(crate) times: u32,
}

impl ShutOut {
    /// The reason and the remaining milliseconds.
    pub(crate) fn status(&self, now_ms: u64) -> (String, u64) {
        (self.what.words().to_owned(), self.until_ms.saturating_sub(now_ms))
    }
}

/// A score that decays over time.
#[derive(Debug, Clone, Copy, Default)]
struct Level {
    /// Stored in thousandths, so that short intervals also decay it.
    thousandths: u64,
    at_ms: u64,
}

impl Level {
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
    wilful: Level,
    disk: Level,
    last_ms: u64,
    shut_out: Option<ShutOut>,
}

/// The scores of all peers that have committed a violation.
#[derive(Debug, Default)]
pub(crate) struct PeerScores {
    nodes: BTreeMap<NodeId, Record>,
}

impl PeerScores {
    /// Records a violation. Returns the ban if this violation starts one.
    pub(crate) fn misbehaved(&mut self, node: NodeId, what: What, now_ms: u64) -> Option<ShutOut> {
        self.make_room(node, now_ms);
        let record = self.nodes.entry(node).or_default();
        if now_ms.saturating_sub(record.last_ms) >= FORGIVEN_MS {
            *record = Record::default();
        }
        record.last_ms = now_ms;
        let level = if what.may_be_a_disk() { &mut record.disk } else { &mut record.wilful };
        let max = if what.may_be_a_disk() { DISK_MAX } else { LIMIT };
        level.add(what.weight(), now_ms, max);
        let is_out = record.shut_out.is_some_and(|it| it.until_ms > now_ms);
        let sum = record.wilful.now(now_ms) + record.disk.now(now_ms);
        // Violations that were in flight when a ban started do not extend it.
        if is_out || sum < LIMIT * 1_000 {
            return None;
        }
        let times = record.shut_out.map_or(0, |it| it.times).saturating_add(1);
        let doubled = SHUT_OUT_MS_MIN.checked_shl(times - 1).unwrap_or(SHUT_OUT_MS_MAX);
        let shut_out = ShutOut { what, until_ms: now_ms.saturating_add(doubled.min(SHUT_OUT_MS_MAX)), times };
        *record = Record { last_ms: now_ms, shut_out: Some(shut_out), ..Record::default() };
        Some(shut_out)
    }

    /// The node's current ban, if any.
    pub(crate) fn shut_out(&self, node: &NodeId, now_ms: u64) -> Option<ShutOut> {
        self.nodes.get(node)?.shut_out.filter(|it| it.until_ms > now_ms)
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

    const WILFUL: [What; 10] = [
        What::Frame,
        What::Lane,
        What::Limit,
        What::Improper,
        What::FalseList,
        What::Impostor,
        What::Forgery,
        What::Datagram,
        What::Transport,
        What::Flood,
    ];

    #[test]
    fn who_goes_on_misbehaving_is_shut_out_once_and_served_again_later() {
        for what in WILFUL {
            let mut conduct = PeerScores::default();
            let news: Vec<ShutOut> =
                (0..200).filter_map(|second| conduct.misbehaved(node(1), what, second)).collect();
            let [first] = news[..] else { panic!("{what:?}: {news:?}") };
            assert_eq!((first.what, first.times), (what, 1));
            assert!(conduct.shut_out(&node(1), first.until_ms - 1).is_some());
            assert!(conduct.shut_out(&node(1), first.until_ms).is_none());
            assert!(conduct.shut_out(&node(2), 100).is_none(), "nobody else is");
        }
    }

    #[test]
    fn what_happens_now_and_then_never_counts() {
        let mut conduct = PeerScores::default();
        for minute in 0..10_000 {
            assert_eq!(conduct.misbehaved(node(1), What::Frame, minute * 60_000), None);
        }
    }

    /// Otherwise every heavy user of a node with a bad disk would ban it and lose access to its intact data.
    #[test]
    fn wrong_bytes_alone_shut_nobody_out_however_many() {
        let mut conduct = PeerScores::default();
        for ms in 0..100_000 {
            assert_eq!(conduct.misbehaved(node(1), What::WrongBytes, ms), None);
        }
        // Together with other violations, corrupt data does count.
        let mut wrong = (0..3).map(|ms| conduct.misbehaved(node(1), What::Frame, 100_000 + ms));
        assert!(wrong.any(|news| news.is_some()));
    }

    #[test]
    fn each_time_is_longer_up_to_a_bound_and_good_conduct_is_forgotten_about() {
        let mut conduct = PeerScores::default();
        let (mut now_ms, mut lengths) = (0, Vec::new());
        for _ in 0..40 {
            let news = conduct.misbehaved(node(1), What::Transport, now_ms).unwrap();
            lengths.push(news.until_ms - now_ms);
            now_ms = news.until_ms;
        }
        assert_eq!(lengths[..3], [60_000, 120_000, 240_000]);
        assert!(lengths[10..].iter().all(|length| *length == SHUT_OUT_MS_MAX));
        let news = conduct.misbehaved(node(1), What::Transport, now_ms + FORGIVEN_MS).unwrap();
        assert_eq!((news.until_ms - now_ms - FORGIVEN_MS, news.times), (60_000, 1));
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let mut conduct = PeerScores::default();
        for number in 0..(NODES_MAX as u16 + 100) {
            conduct.misbehaved(node(number), What::Transport, u64::from(number));
        }
        assert_eq!(conduct.nodes.len(), NODES_MAX);
        assert!(conduct.shut_out(&node(NODES_MAX as u16), 5_000).is_some());
        conduct.misbehaved(node(0), What::Frame, 2 * FORGIVEN_MS);
        assert_eq!(conduct.nodes.len(), 1);
        conduct.forget(&node(0));
        assert!(conduct.nodes.is_empty());
    }
}
