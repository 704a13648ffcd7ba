//! The limits of connections and membership. Message limits are in [`sustain_proto::limits`].

use std::time::Duration;

/// Default number of overlay neighbours per node. In a smaller cluster, all nodes are neighbours. In simulations of
/// 100 nodes, 8 lets a neighbourhood hold all data with a margin for lost nodes.
pub const NEIGHBOURS_DEFAULT: usize = 8;

/// Maximum number of configured peers. Every node knows every other, which scales to several hundred nodes.
pub const PEERS_MAX: usize = 1_024;

/// Maximum concurrent handshakes, with known and unknown peers together. Each holds tens of kilobytes.
pub const HANDSHAKES_MAX: usize = 64;

/// Maximum bytes buffered for connections whose handshake has not started.
pub const INCOMING_BUFFER_BYTES_MAX: u64 = 1 << 20;

/// Maximum open streams of each kind per control connection. A peer sends a few messages per second; a longer backlog
/// means that this node is stalled, and the peer should wait.
pub const CONTROL_STREAMS_MAX: u32 = 64;

/// Maximum concurrent requests per bulk connection.
pub const BULK_STREAMS_MAX: u32 = 16;

/// Maximum client connections that one peer may forward at once. It exceeds the limit of a single service, so that a
/// full service does not block the others. A stream costs little until it carries data.
pub const FORWARD_STREAMS_MAX: u32 = 2_048;

/// Maximum unread bytes of one forwarded client: the bandwidth-delay product of 100 Mbit/s over 20 ms.
pub const FORWARD_STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Window of a forward connection. It exceeds the sum of the stream windows, which are the actual bound, so stalled
/// clients cannot exhaust it. The margin is needed because quinn returns credit in eighths of the window.
pub const FORWARD_WINDOW_BYTES: u32 = FORWARD_STREAMS_MAX * FORWARD_STREAM_WINDOW_BYTES / 4 * 5;

/// How long a duplicate is excluded after its last refusal, in lifetimes of a finding (6 s by default): long enough
/// for the original's daemon to restart.
pub const WITHDRAWAL_LIFETIMES: u64 = 3;

/// Maximum unread bytes of one stream: about the bandwidth-delay product of 100 Mbit/s over 150 ms.
pub const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// Size of each kernel socket buffer, which all peers share. With the usual 208 KiB, 3 % of the packets are lost over
/// loopback when five peers send at once. The kernel may allow less (`net.core.rmem_max`).
pub const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// Maximum unread bytes of a control connection: a full frame on every stream.
pub const CONTROL_WINDOW_BYTES: u32 = 4 << 20;

/// Maximum unread bytes of a bulk connection, and maximum unacknowledged bytes sent on any connection.
pub const DATA_WINDOW_BYTES: u32 = 16 << 20;

/// Timeout for receiving the rest of a started request. A frame is at most 1 MiB.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum messages queued for one peer. They are heartbeats and probes, so a longer queue would hold only stale
/// ones.
pub const OUTBOX_MESSAGES_MAX: usize = 64;

/// Maximum queued probe replies.
pub const PROBE_EVENTS_MAX: usize = 1_024;

/// Maximum size of a key file. A real one is under 100 bytes.
pub const KEY_FILE_BYTES_MAX: usize = 4_096;

/// Maximum open streams of replicator messages per peer. A broken stream may linger next to its replacement.
pub const KEEPER_STREAMS_MAX: u32 = 2;

/// Datagram buffer per connection and direction. When it is full, new datagrams displace the oldest.
pub const DATAGRAM_BUFFER_BYTES: usize = 64 * 1024;

/// Maximum queued SWIM packets. Further packets are dropped, which SWIM tolerates.
pub const SWIM_EVENTS_MAX: usize = 1_024;

/// Burst limit for one signer's facts that replace earlier ones. A node that moves or restarts issues one or two.
pub const FACTS_REPLACED_AT_ONCE: u64 = 4;

/// Sustained limit for one signer's facts that replace earlier ones. Excess facts are deferred, and only the newest
/// of each is kept.
pub const FACTS_REPLACED_PER_MINUTE: u64 = 6;

/// Interval between roster comparisons with a random peer.
pub const ROSTER_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum consecutive requests for roster facts. The largest roster needs half as many.
pub const ROSTER_PULLS_MAX: usize = 128;

/// Maximum size of a roster file: the maximum number of facts, at under 400 bytes each.
pub const ROSTER_FILE_BYTES_MAX: usize = (ROSTER_ADMISSIONS_MAX + 2 * ROSTER_NODES_MAX) * 400;

/// Maximum open invitations.
pub const INVITATIONS_MAX: usize = 256;

/// Maximum size of the invitations file.
pub const INVITATIONS_FILE_BYTES_MAX: usize = INVITATIONS_MAX * 128;

/// Maximum facts sent to a joining node (at most 40 KiB). The node learns the rest from its peers.
pub const JOIN_FACTS: usize = 100;

/// Maximum tags that follow a removal in a close reason. With the removal, they fit the smallest QUIC packet.
pub const COPY_TAGS_MAX: usize = 48;

/// Maximum members that a removed node asks for copies of its secrets. It asks them all at once.
pub const COPY_MEMBERS_MAX: usize = 32;

/// How long a removed node waits for their answers. A guess that allows for a name lookup and a lost handshake.
pub const COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a join request.
pub const JOIN_REQUEST_BYTES_MAX: usize = 1_024;

/// Maximum concurrent joins.
pub const JOINS_AT_ONCE: usize = 4;

/// Timeout for the whole join exchange.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum nodes in a roster, counting members and removed nodes. Removed nodes stay listed permanently.
pub const ROSTER_NODES_MAX: usize = 2 * PEERS_MAX;

/// Maximum admissions in a roster. There is usually one per node, and more if an admitting node was removed.
pub const ROSTER_ADMISSIONS_MAX: usize = 2 * ROSTER_NODES_MAX;

/// The largest QUIC datagram. With a relay header and IPv6, it still fits the 1,492 bytes of PPPoE.
pub const DATAGRAM_BYTES_MAX: u16 = 1_400;

/// Maximum packets that wait for a QUIC endpoint: about as many as fit the kernel's socket buffer.
pub const QUEUED_PACKETS_MAX: usize = 2_048;

/// Maximum callers whose local address is remembered.
pub const CALLERS_REMEMBERED_MAX: usize = 4 * PEERS_MAX;

/// Maximum path probes that wait for the check of their signature.
pub const PATH_PROBES_QUEUED_MAX: usize = 256;

/// Maximum configured and interface addresses that a node announces.
pub const OWN_ADDRESSES_MAX: usize = 12;

/// Maximum addresses, as peers observe them, that a node announces.
pub const OBSERVED_ADDRESSES_MAX: usize = 4;

/// Relays that a round tries of each class: known to work, public, and others.
pub const RELAYS_PER_CLASS: usize = 2;

/// Maximum unanswered pings per peer: several rounds.
pub const PINGS_AWAITED_MAX: usize = 128;

/// Burst of pings that a node answers per peer.
pub const PINGS_AT_ONCE: u64 = 64;

/// Sustained rate of pings that a node answers per peer.
pub const PINGS_PER_MINUTE: u64 = 3_000;

/// A later pong no longer proves a path.
pub const PONG_MS_MAX: u64 = 5_000;

/// The first rounds of a search, which follow each other after [`SEARCH_FAST_MS`].
pub const SEARCH_FAST_ROUNDS: u32 = 10;

/// Interval between the first rounds of a search.
pub const SEARCH_FAST_MS: u64 = 200;

/// Interval between the later rounds of a search. It bounds the delay after a host name has changed its address.
pub const SEARCH_SLOW_MS: u64 = 2_000;

/// A search that has lasted this long continues every [`SEARCH_LONG_MS`].
pub const SEARCH_LONG_AFTER_MS: u64 = 600_000;

/// Interval between the rounds for a peer that has long been away. When it returns, its own pings end the search.
pub const SEARCH_LONG_MS: u64 = 10_000;

/// How long a search tries one configured address without a pong.
pub const GUESS_MS: u64 = 3_000;

/// Rounds on a working path after news, so that a lost packet does not hide it.
pub const PATH_NEWS_ROUNDS: u32 = 3;

/// Interval between those rounds, and the least between two lookups.
pub const PATH_NEWS_MS: u64 = 1_000;

/// Interval between rounds on a relayed path. Routers keep a punched hole open for at least 30 s.
pub const RELAYED_ROUND_MS: u64 = 4_000;

/// Interval between rounds on a direct path.
pub const DIRECT_ROUND_MS: u64 = 60_000;

/// How long a relay counts as available after its last pong: three rounds.
pub const RELAY_REMEMBERED_MS: u64 = 3 * RELAYED_ROUND_MS + 1_000;

/// A direct path replaces another if it takes less than half the time, less this margin for noise.
pub const FASTER_PATH_MS: u64 = 10;

/// Interval between lookups of this node's own addresses.
pub const SURVEY_MS: u64 = 30_000;

/// Interval between two checks whether a peer is missing, and so the least between two searches of the LAN. Known
/// addresses answer sooner.
pub const DISCOVERY_PAUSE: Duration = Duration::from_secs(2);

/// How long one process searches the LAN. The next one starts with an empty cache, and with frequent queries.
pub const DISCOVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// Maximum heap and stacks of that process.
pub const DISCOVERY_MEMORY_BYTES_MAX: u64 = 32 << 20;

/// Maximum addresses from the LAN that are pinged for one peer.
pub const DISCOVERED_ADDRESSES_MAX: usize = 4;

/// The size of datagram that QUIC needs on every path (RFC 9000, section 14).
pub const DATAGRAM_BYTES_MIN: usize = 1_200;

/// Pairs of a large and a small echo that test a path. If a fifth of all round trips fail, the large ones are all lost
/// by chance less than once in 10^8 tests.
pub const ECHO_ROUNDS: u64 = 12;

/// Interval between those pairs.
pub const ECHO_INTERVAL_MS: u64 = 250;

/// Maximum joining nodes that a relay passes on at once.
pub const GUESTS_MAX: usize = 16;

/// How long a relay serves a joining node: longer than its dial and [`JOIN_TIMEOUT`].
pub const GUEST_MS: u64 = 20_000;

/// Maximum bytes that a relay passes for a joining node, in both directions together.
pub const GUEST_BYTES_MAX: usize = 256 << 10;

/// Timeouts grow by this many round trips: a request, its retransmission, and a new connection.
pub const TIMEOUT_ROUND_TRIPS: u32 = 4;

/// A longer round trip extends timeouts no further.
pub const ROUND_TRIP_MS_MAX: u64 = 1_000;

/// How long the round-trip time of a silent peer counts: longer than any heartbeat timeout by default.
pub const ROUND_TRIP_KEPT: Duration = Duration::from_secs(15);

/// The largest range of a pack that does not yield to other traffic, and what it adds to the congestion window: 50 ms
/// at 10 Mbit/s. A voter needs about 300 KB of each snapshot, while its log fills the link with a queue of 0.3 s.
pub const URGENT_BYTES_MAX: u64 = 1 << 20;

pub const URGENT_WINDOW_BYTES: u64 = 64 << 10;

/// Maximum unread bytes of a checkpoint log's stream: 1 Gbit/s over 130 ms, and more than a primary leaves uncommitted.
pub const LOG_STREAM_WINDOW_BYTES: u32 = 16 << 20;
