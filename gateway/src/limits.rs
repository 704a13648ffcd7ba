//! The bounds and timeouts of the gateway.

/// The connections that a router has room for, including those that it is resetting.
pub const CONNECTIONS_MAX: usize = 16_384;

/// The entry nodes that a router remembers.
pub(crate) const SESSIONS_MAX: usize = 1_024;

/// What each connection may have in transit in each direction.
pub(crate) const WINDOW_BYTES_MIN: u64 = 64 << 10;

/// The same for a connection that keeps up: 100 Mbit/s while a commit and a round trip take 160 ms.
pub(crate) const WINDOW_BYTES_MAX: u64 = 2 << 20;

/// A connection's unconfirmed output is what its tunnel delivers in this time, or in two round trips if those are
/// longer.
pub(crate) const BACKLOG_MS: u64 = 300;

/// What the windows of one service may have in all beyond their minimum, on one node and in one direction.
pub(crate) const WINDOWS_SHARED_BYTES: u64 = 128 << 20;

/// Output that no entry node has confirmed. It is part of each checkpoint.
pub(crate) const OUTPUT_BYTES_MAX: usize = 16 << 20;

/// One entry node's part of that is at most this many times what is left, so that a node that has gone silent leaves
/// room for the others.
pub(crate) const OUTPUT_SHARE: usize = 7;

/// The bytes that one connection sends on a tunnel before the next has its turn.
pub(crate) const TURN_BYTES: usize = 16 << 10;

/// The largest message on a tunnel: a header and a datagram.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 + 65_535;

/// Datagrams that wait for one tunnel. Further ones are dropped.
pub(crate) const DATAGRAM_QUEUE_BYTES_MAX: usize = 1 << 20;

/// The UDP flows that a router remembers. It forgets the older half at once.
pub(crate) const FLOWS_MAX: usize = 16_384;

/// How long a flow outlasts the client's last datagram, at least, unless there are too many (RFC 4787).
pub(crate) const FLOW_MS: u64 = 120_000;

/// The MTU that DHCP offers. Guests spend most of their network time per frame, not per byte.
pub(crate) const MTU: u16 = 9_000;

/// Frames that wait to be sent to the guest, before connections wait and replies are dropped.
pub(crate) const FRAMES_BYTES_MAX: usize = 512 << 10;

/// Unacknowledged input of all connections together, unless they are many. It fits the guest's receive ring. What does
/// not fit is queued by QEMU, which discards its queue at each pause.
pub(crate) const FLIGHT_BYTES: u64 = 256 << 10;

/// The connections whose first SYN is unanswered. Further ones wait.
pub(crate) const HANDSHAKES_MAX: usize = 64;

/// The first retransmission timeout. It exceeds the time for which guests delay an acknowledgment.
pub(crate) const RETRANSMIT_MS: u64 = 200;

/// The longest retransmission timeout.
pub(crate) const RETRANSMIT_MS_MAX: u64 = 3_200;

/// The SYNs or resets after which the guest is given up on: about 35 s.
pub(crate) const ATTEMPTS_MAX: u8 = 14;

/// The unanswered retransmissions after which an open connection ends: about 15 minutes, as in Linux. If the guest's
/// firewall rejects them, [`ATTEMPTS_MAX`] applies.
pub(crate) const SILENT_ATTEMPTS_MAX: u16 = 285;

/// The timeouts after which a connection no longer takes a share of [`FLIGHT_BYTES`].
pub(crate) const STALLED_ATTEMPTS: u8 = 3;

/// How long the guest has to refuse a canary's datagram, and how long that refusal is relied on.
pub(crate) const CANARY_MS: u64 = 1_000;

/// The datagrams that wait for such refusals, on all ports together. Further ones are dropped.
pub(crate) const CANARY_QUEUE_BYTES_MAX: usize = 256 << 10;

/// The unanswered SYNs after which a guest that is silent on IPv6 is tried over IPv4.
pub(crate) const IPV6_ATTEMPTS: u8 = 4;

/// The time between unsolicited router advertisements.
pub(crate) const ADVERTISE_MS: u64 = 600_000;
