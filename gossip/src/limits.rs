//! Limits of this crate. Message and pack limits are in [`sustain_proto::limits`].

use std::time::Duration;

pub use sustain_mesh::limits::{
    BULK_STREAMS_MAX, CONTROL_STREAMS_MAX, CONTROL_WINDOW_BYTES, COPY_TIMEOUT, DATA_WINDOW_BYTES,
    DATAGRAM_BYTES_MIN, FORWARD_STREAM_WINDOW_BYTES, FORWARD_STREAMS_MAX, FRAME_TIMEOUT, HANDSHAKES_MAX,
    JOIN_TIMEOUT, JOINS_AT_ONCE, NEIGHBOURS_DEFAULT, PEERS_MAX, ROUND_TRIP_MS_MAX, SOCKET_BUFFER_BYTES,
    STREAM_WINDOW_BYTES,
};

/// Above this many concurrent handshakes, a caller must first prove that it receives packets at its address, so that
/// spoofed addresses cannot exhaust [`HANDSHAKES_MAX`].
pub const HANDSHAKES_UNVALIDATED_MAX: usize = 32;

/// Timeout for an inbound handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum bulk requests served at once, for all peers together. Each may hold a blocking thread, a file and
/// [`PACK_BUFFERS`] buffers. It is three times the per-peer limit, so that one peer cannot take all slots.
pub const BULK_SERVED_MAX: usize = 3 * BULK_STREAMS_MAX as usize;

/// Buffer size for pack transfers. Larger buffers are no faster over loopback.
pub const PACK_BUFFER_BYTES: usize = 256 * 1024;

/// Buffers between the disk and the network, per transfer.
pub const PACK_BUFFERS: usize = 4;

/// Maximum concurrent fetches of pack directories, from all peers together.
pub const DIRECTORIES_AT_ONCE: usize = 12;

/// Packs without a holder that a start in format 2 tries to obtain, to tell whether the others exist as fragments.
pub(crate) const UNHELD_PACKS_TRIED: usize = 4;

/// A snapshot is opened before its packs arrive only if at least this many bytes are missing. Below that, restoring
/// afterwards takes about as long as opening early. A guess.
pub const OPENED_AHEAD_BYTES_MIN: u64 = 32 << 20;

/// Polling interval while waiting for the packs that are needed to open a snapshot.
pub const OPENED_AHEAD_LOOK: Duration = Duration::from_millis(10);

/// Maximum concurrent orders per peer during a gather: one arriving, one in transit and one queued at the peer.
pub const ORDERS_PER_PEER: usize = 3;

/// Groups per order: 4 MiB, or 34 ms at 1 Gbit/s.
pub const GROUPS_PER_ORDER: usize = 64;

/// Maximum groups covered by one request for group lists. The peer must first read that much: 32 MiB.
pub const GROUPS_LISTED_AT_ONCE: usize = 512;

/// Maximum pieces gathered at once. Each holds an open file.
pub const PIECES_AT_ONCE: usize = 256;

/// Groups verified and written per batch.
pub const GROUPS_AT_ONCE: usize = 2;

/// Number of orders for a piece that may yield nothing (refused, aborted or stalled) before the peer is no longer
/// asked for it.
pub const PIECE_TRIES_PER_PEER: u32 = 3;

/// Maximum queued events of a gather.
pub const GATHER_EVENTS_MAX: usize = 256;

/// Maximum concurrent jobs that open pieces and check which groups are already present.
pub const OPENED_AT_ONCE: usize = 2;

/// Maximum concurrent jobs that sync complete pieces. Other pieces complete in the meantime.
pub const KEPT_AT_ONCE: usize = 2;

/// Maximum group hashes cached in memory: 8 MiB, which covers 16 GiB of packs.
pub const GROUPS_KEPT_MAX: usize = 1 << 18;

/// Maximum distinct fragment manifests considered when rebuilding one pack. Usually there is one.
pub const SHEETS_TRIED_MAX: usize = 4;

/// Maximum open files for rebuilding packs: one per incoming fragment, and one per pack.
pub const REBUILT_FILES_MAX: usize = 256;

/// Maximum total size of the packs rebuilt at once. A single pack may exceed it.
pub const REBUILT_BYTES_MAX: u64 = 64 << 20;

/// Maximum fragments requested from one peer in one round.
pub const FRAGMENTS_PER_ROUND: usize = 64;

/// Maximum size of a catalog file. A minute of snapshots, taken once a second, needs about a megabyte.
pub const CATALOG_FILE_BYTES_MAX: usize = 128 << 20;

/// A catalog file is rewritten once its change log reaches this size, or the size of the file if that is larger.
pub const CATALOG_CHANGES_BYTES_MIN: u64 = 256 << 10;

/// Once this many actions wait for state to be persisted, the event loop stops accepting input that could add more.
pub const ACTIONS_WAITING_MAX: usize = 1_024;

/// Maximum parts received at once. Each holds an open file.
pub const PARTS_COMING_MAX: usize = 512;

/// Maximum concurrent requests of a fan-out query.
pub const PEERS_ASKED_AT_ONCE: usize = 32;

/// The number of peers whose responses a gather first waits for: all of the node's neighbours, plus as many others as
/// can be queried in the same time.
#[must_use]
pub fn near_peers(neighbours: usize) -> usize {
    neighbours.max(PEERS_ASKED_AT_ONCE)
}

/// How long `shutdown` waits for tasks to end, and then again for peers to acknowledge the close.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Bytes first requested from the end of a pack, where its directory is. That covers 780 records, which average 21
/// KiB in a 16 MiB pack. A longer directory takes a second request.
pub const DIRECTORY_TAIL_BYTES: u64 = 32 * 1024;

/// Maximum directory records of remote packs that a partially fetched snapshot keeps in memory: about 220 MB. Above
/// that, the whole snapshot is fetched first. 128 GiB of chunks need half as many.
pub const FOREIGN_RECORDS_MAX: usize = 4 << 20;

/// Maximum directory records that are cached for on-demand fetches: about 14 MB, for 16 GiB of chunks.
pub(crate) const DEMAND_RECORDS_MAX: usize = 1 << 18;

/// Read-ahead for a chunk that a guest waits for, in stored bytes. A guest that reads sequentially then waits once
/// per four or more chunks. A guess.
pub const DEMAND_RUN_BYTES: u64 = 256 * 1024;

/// Maximum concurrent on-demand fetches for a guest. Each holds its data twice, stored and decoded.
pub const DEMAND_AT_ONCE: usize = 8;

/// Stall timeout for an on-demand fetch, after which another peer is tried. Probes often detect a dead peer only
/// later, and the VM is paused if the guest's request takes more than two seconds.
pub const DEMAND_TIMEOUT: Duration = Duration::from_millis(900);

/// Maximum cached read-ahead chunks: 4 MiB.
pub const CHUNKS_AHEAD_MAX: usize = 64;

/// Number of buckets in which claims are compared. It must not exceed the width of the bit mask that selects them.
pub const CLAIM_BUCKETS: usize = 32;

/// Maximum nodes with a known claim. It exceeds the member limit because departed nodes are forgotten late.
pub const CLAIMS_MAX: usize = 2 * PEERS_MAX;

/// Maximum claims queued for forwarding in one batch. The rest spread by periodic comparison.
pub const CLAIMS_PASSED_MAX: usize = 64;

/// Maximum services with a stored catalog.
pub const SERVICES_KEPT_MAX: usize = 256;

/// Maximum snapshots in a catalog.
pub const ENTRIES_MAX: usize = 512;

/// Maximum size of an encoded catalog: 512 snapshots with 4 KiB manifests, and as much again for their packs.
pub const CATALOG_BYTES_MAX: usize = 8 << 20;

/// Maximum size of a catalog with snapshots of store format 2, in which each retained snapshot may have its own base:
/// 200 bases of 4 TiB, twice over.
pub(crate) const CATALOG_LARGE_BYTES_MAX: usize = 32 << 20;

/// A catalog lists the ordinary deltas of a running service only up to this many entries and bytes. Every node hashes
/// the whole catalog for each snapshot.
pub(crate) const ENTRIES_DENSE_MAX: usize = 128;

pub(crate) const CATALOG_DENSE_BYTES_MAX: usize = 1 << 20;

/// Maximum snapshots that stay listed only because a slow replica is fetching them.
pub(crate) const TARGETS_MAX: usize = 8;

/// Maximum snapshots that wait for the disk to be marked as durable: the entries of all services.
pub(crate) const MARKS_WAITING_MAX: usize = SERVICES_KEPT_MAX * ENTRIES_MAX;

/// Maximum packs in a list.
pub(crate) const LIST_PACKS_MAX: usize = 4_096;

/// Maximum size of an encoded list. A pack takes at most 110 bytes.
pub(crate) const LIST_BYTES_MAX: usize = 512 << 10;

/// Maximum staged packs that a catalog names directly. More are put in lists.
pub(crate) const STAGED_DIRECT_MAX: usize = 256;

/// Maximum packs that the store retains only because a list that has not arrived may name them.
pub(crate) const PACKS_SPARED_MAX: usize = 1 << 18;

/// Stored parts that are checked for still being there every [`KEPT_LOOK`]. All parts of 1 TiB take five minutes.
pub(crate) const PARTS_CHECKED_AT_ONCE: usize = 2_048;

/// Maximum packs for which a primary remembers who has received which range: 16 GiB of packs in about 1 MiB.
pub(crate) const PACKS_SENT_MAX: usize = 1_024;

/// Maximum bytes of catalog entries per message. A single entry may be larger and still fits a frame: it has one
/// manifest and 1,500 packs of under 120 bytes each.
pub const CATALOG_PAGE_BYTES: usize = 512 << 10;

/// Maximum partially received catalogs.
pub const DRAFTS_MAX: usize = 4;

/// Maximum branches kept per service. Reaching it takes that many takeovers without a merge.
pub const LINES_MAX: usize = 16;

/// Maximum branches listed in one digest. Each takes under 130 bytes, so that the digest fits a frame.
pub const LINES_TOLD_MAX: usize = SERVICES_KEPT_MAX * 4;

/// Maximum branches remembered as obsolete, so that they are not requested again.
pub const LINES_COVERED_MAX: usize = 1_024;

/// Maximum term records in a catalog. The newest are kept.
pub const TERMS_MAX: usize = 128;

/// Maximum merged or released heads in a catalog. Those of the newest terms are kept.
pub const MERGED_MAX: usize = 64;

/// Maximum nodes that hold all data of a service, and maximum nodes that encode its fragments.
pub const WARM_MAX: usize = 64;

/// Maximum ranges, of bytes or of numbers, in one list.
pub const RANGES_MAX: usize = 4_096;

/// Maximum nodes remembered as sources of a missing catalog.
pub const OFFERS_MAX: usize = 4;

/// Maximum parts of each class of urgency in progress at once. Later parts wait.
pub const JOBS_ACTIVE: usize = 16;

/// Maximum concurrent replication requests, to all nodes together.
pub const REQUESTS_MAX: usize = 16;

/// Maximum concurrent replication requests to one node for each class of urgency.
pub const REQUESTS_PER_PEER: usize = 2;

/// Maximum replication requests of one node served at once: those of all classes.
pub(crate) const SERVED_PER_PEER: usize = 7;

/// Maximum replication requests served at once.
pub const SERVED_MAX: usize = 16;

/// Maximum bytes requested or granted at a time.
pub const ASK_BYTES_MAX: u64 = 1 << 20;

/// Maximum ranges in one replication request.
pub const ASK_RANGES_MAX: usize = 64;

/// Maximum alternative sources named in a refusal.
pub const HINTS_MAX: usize = 8;

/// Maximum parts that other nodes can wait for.
pub const WAITED_PARTS_MAX: usize = 1_024;

/// Maximum nodes that wait for one part. Further nodes ask again later.
pub const WAITERS_MAX: usize = 64;

/// Maximum parts rebuilt from fragments at once.
pub const REBUILDS_MAX: usize = 2;

/// Maximum concurrent disk jobs that build a part.
pub const MAKES_AT_ONCE: usize = 2;

/// Capacity of the replicator's local event queue, and of its message queue. Senders wait when a queue is full.
pub const KEEPER_EVENTS_MAX: usize = 256;

/// Maximum total bytes of messages queued for the replicator.
pub const KEEPER_MESSAGES_BYTES_MAX: usize = 16 << 20;

/// Maximum replicator messages queued for one peer. Further messages are dropped and repeated later.
pub const KEEPER_OUTBOX_MAX: usize = 128;

/// How long to wait for the primary's signed catalog when a peer already reports a newer snapshot. Catalogs pass
/// between neighbours within milliseconds.
pub const SIGNED_PATIENCE: Duration = Duration::from_secs(3);

/// Polling interval during [`SIGNED_PATIENCE`].
pub const SIGNED_POLL: Duration = Duration::from_millis(20);

/// Interval between catalog requests to that peer during [`SIGNED_PATIENCE`].
pub const SIGNED_ASK: Duration = Duration::from_millis(500);

/// Timeout for status queries to the replicator, which may be waiting for the disk.
pub const KEEPER_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between checks that the stored parts still exist.
pub const KEPT_LOOK: Duration = Duration::from_secs(10);

/// Interval between checks whether a store of format 1 has been upgraded.
pub(crate) const STORE_FORMAT_LOOK: Duration = Duration::from_secs(1);

/// Delay before a failed disk operation is retried.
pub const KEEP_AGAIN: Duration = Duration::from_secs(2);

/// Burst limit for one peer's SWIM packets. A peer sends a few per second, but they arrive together after this node
/// has stalled.
pub const PACKETS_AT_ONCE: u64 = 256;

/// Sustained limit for one peer's SWIM packets.
pub const PACKETS_PER_MINUTE: u64 = 64 * 60;

/// Interval between checks for due audits.
pub const AUDIT_LOOK: Duration = Duration::from_secs(15);

/// Burst limit for one peer's messages and requests on the control lane.
pub const MESSAGES_AT_ONCE: u64 = 4_096;

/// Sustained limit for one peer's messages and requests on the control lane: twice the heartbeats of 256 services.
pub const MESSAGES_PER_MINUTE: u64 = 2_048 * 60;

/// The sizes of the packs that a replica tries to reproduce. A smaller one is not worth two further round trips, and a
/// larger one is mostly an index.
pub(crate) const REPRODUCED_BYTES: std::ops::RangeInclusive<u64> = 32 << 10..=32 << 20;

/// A pack of a rebase that is smaller in relation to its directory has a few pages of each of many chunks. Reading one
/// such chunk from a delta takes milliseconds, in which a slow link carries more than the pack has of it.
pub(crate) const REWRITTEN_BYTES_PER_DIRECTORY_BYTE_MIN: u64 = 32;

/// A link is fast if it carries this much of a pack in this time: 85 Mbit/s. A voter that reproduces scattered writes
/// manages about as much. The sample exceeds the burst that a shaped link passes at full speed.
pub(crate) const LINK_SAMPLE_BYTES: u64 = 1 << 20;
pub(crate) const LINK_SAMPLE_TIME: Duration = Duration::from_millis(100);

/// How long a link counts as fast, and as slow. A sample takes at most 0.2 % of the time of a link that stays slow.
pub(crate) const FAST_LINK_KEPT_MS: u64 = 20_000;
pub(crate) const SLOW_LINK_KEPT_MS_MIN: u64 = 500;
pub(crate) const SLOW_LINK_KEPT_MS_MAX: u64 = 60_000;

/// The packs for which a replica remembers that it has tried.
pub(crate) const REPRODUCTIONS_KEPT: usize = 256;

/// The most ranges that a reproduction fetches. Each takes a round trip.
pub(crate) const REPRODUCTION_GAPS_MAX: usize = 128;

/// How often a request that waits for a reproduction renews its deadline.
pub(crate) const REPRODUCTION_RENEWAL: Duration = Duration::from_secs(1);
