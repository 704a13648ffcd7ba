//! The bounds of the log, each with its reason.

/// The unit in which changes are encoded.
pub const PAGE_BYTES: usize = 4 << 10;

/// The most changed bytes in one checkpoint. A larger change is committed as a snapshot, which is sent only once.
pub const CHECKPOINT_BYTES_MAX: usize = 16 << 20;

/// The largest region that a checkpoint compares in full or resizes, as it does with the device state.
pub const SMALL_REGION_BYTES_MAX: u64 = 4 << 20;

/// The largest encoded checkpoint, with its page numbers and the overhead of incompressible data.
pub const PAYLOAD_BYTES_MAX: usize = CHECKPOINT_BYTES_MAX + (512 << 10);

/// A message carries further entries while it is smaller than this.
pub const BATCH_BYTES: usize = 1 << 20;

/// The largest message or file record.
pub const MESSAGE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 2 * BATCH_BYTES;

/// What an entry counts towards a bound besides its payload.
pub const ENTRY_OVERHEAD_BYTES: usize = 512;

/// The most entries in a message.
pub const BATCH_ENTRIES_MAX: usize = BATCH_BYTES / ENTRY_OVERHEAD_BYTES + 1;

/// Five voters, and one that replaces another.
pub const VOTERS_MAX: usize = 6;

/// The replicas beyond which a leader forgets members that have not caught up.
pub const REPLICAS_MAX: usize = 2 * VOTERS_MAX;

/// The most restore points, snapshots or sampled entries in a message.
pub const LIST_MAX: usize = 128;

/// The restore points that a leader offers to a replica that cannot follow its entries: this many of the newest, and
/// as many from the replica's own on.
pub const POINTS_OFFERED: usize = 8;

/// A replica with this much in its log takes no further entries until it holds a later snapshot.
pub const REPLICA_BYTES_MAX: usize = 64 << 20;

/// The leader's copy beyond which it stops keeping entries for slow replicas.
pub const LEADER_BYTES_MAX: usize = 96 << 20;

/// The entries since the last snapshot that make another one due.
pub const TAIL_BYTES_DUE: usize = 16 << 20;

/// Changed chunks since the last snapshot that make another one due: 96 MiB.
pub const UNSAVED_CHUNKS_DUE: usize = 1_536;

/// Changed chunks beyond which only a snapshot can commit further changes: 256 MiB.
pub const UNSAVED_CHUNKS_MAX: usize = 4_096;

/// The saved chunks that the primary keeps, to encode their next changes against: 64 MiB.
pub const CACHED_CHUNKS_MAX: usize = 1_024;

/// Unanswered requests to one replica.
pub const IN_FLIGHT_MAX: u32 = 8;

/// Uncommitted entries beyond which output waits without starting a checkpoint.
pub const UNCOMMITTED_MAX: u64 = 3;

/// How far a member may lag behind the commits when it becomes a voter, which the next commit may have to wait for.
pub const CATCH_UP_MS: u64 = 2_000;

/// How long a voter may be unable to follow the log before another member replaces it.
pub const VOTER_AWAY_MS: u64 = 30_000;

/// What a new file takes at most beyond its entries, for its tables and spare slots.
pub(crate) const FILE_SLACK_BYTES: u64 = 4 << 20;

/// The size of a segment of a log's file.
pub(crate) const SEGMENT_BYTES: u64 = 256 << 10;

/// The most segments in a file: 512 MiB. Their slots fit into the file's table.
pub(crate) const SLOTS_MAX: usize = 2_048;

/// A file's table is renewed when the room for frames falls below its reserve: this many frames like the present one,
/// because a renewal takes three, and between 1 MiB and 8 MiB.
pub(crate) const RESERVE_FRAMES: u64 = 4;
pub(crate) const RESERVE_SLOTS_MAX: u64 = 32;

/// The free slots that a renewal adds to the reserve: at least 1 MiB, and up to 2 MiB if the file has to grow for that.
pub(crate) const SPARE_SLOTS_MIN: usize = 4;
pub(crate) const SPARE_SLOTS_GROWN_MAX: usize = 8;

/// The free slots beyond which a file shrinks: 32 MiB, which is the log between two snapshots of bulk work.
pub(crate) const SPARE_SLOTS_MAX: usize = 128;

/// The written pages of a disk that the primary keeps in each of two generations, to encode their next changes
/// against: 8 MiB.
pub(crate) const CACHED_PAGES_MAX: usize = 2_048;

/// On a wide link, a page of a disk's stream counts as this many towards the unsaved chunks. A takeover holds it both
/// in its entry and decoded, and the snapshot reads all of its chunk.
pub(crate) const STREAMED_PAGE_WEIGHT: usize = 3;

/// The whole chunks from which a cut begins a pack. Each piece of a pack costs the replicas a further sync.
pub(crate) const SEALED_CHUNKS_MIN: usize = 4;

/// The size at which such a pack ends, unless a snapshot ends it first.
pub(crate) const SEALED_PACK_BYTES: u64 = 16 << 20;

/// The sealed chunks that the primary remembers in each of two generations. A chunk that is rewritten so soon is logged
/// as pages, whose later changes are then small.
pub(crate) const SEALED_CHUNKS_REMEMBERED: usize = 256;

/// The most sealed chunks in a checkpoint.
pub(crate) const SEALED_CHUNKS_MAX: usize = CHECKPOINT_BYTES_MAX / sustain_proto::limits::CHUNK_BYTES;

/// This fraction of a piece does not count towards the length of a log, so twice as much bulk data can await its
/// snapshot.
pub(crate) const PIECE_RELIEF_DIVISOR: usize = 2;

/// The most zeroed ranges in a checkpoint of log format 3, and the most bytes in them.
pub(crate) const ZEROED_RANGES_MAX: usize = 16_384;
pub(crate) const ZEROED_BYTES_MAX: u64 = 1 << 30;

/// A zeroed range counts towards the size of the log with this fraction of its bytes, because a replay and a snapshot
/// visit each of its chunks.
pub(crate) const ZEROED_WEIGHT_DIVISOR: u64 = 32;

/// How long after its commit a replica may lack an entry before it counts as late. With the second that a report needs
/// to reach the other nodes, they all know within three.
pub(crate) const LATE_MS: u64 = 1_500;

/// The longest log that replicas keep for a voter that lags, although their snapshots have replaced some of it.
pub(crate) const RETAINED_BYTES_MAX: u64 = 24 << 20;

/// The time between two requests for the snapshots of a replica whose log has grown long.
pub(crate) const SURVEY_MS: u64 = 100;

/// The restore points for which a leader remembers how much of the log follows them.
pub(crate) const TAILS_MAX: usize = 1_024;

/// The most changed bytes in a checkpoint of log format 2. A pause completes all disk requests in flight, which can be
/// tens of megabytes of copies. The payload has the same bound as in format 1.
pub(crate) const CHECKPOINT_2_BYTES_MAX: usize = 64 << 20;

/// The largest plaintext of such a checkpoint, with its page numbers.
pub(crate) const PLAIN_BYTES_MAX: usize = CHECKPOINT_2_BYTES_MAX + (512 << 10);

/// The pages whose hashes the primary keeps: 192 MiB of them, in about 7 MB. Linux writes a file back within 35 s, in
/// which a guest behind 20 Mbit/s changes a quarter of that.
pub(crate) const INDEXED_PAGES_MAX: usize = 48 << 10;

/// The changed bytes from which a page is worth hashing. Fewer cost the log little in any case.
pub(crate) const INDEXED_CHANGE_BYTES_MIN: usize = 256;

/// A checkpoint has bulk data if it has this many such pages in runs of this length. Only then is the search for
/// distant repetitions worth its time.
pub(crate) const BULK_PAGES_MIN: usize = 16;
pub(crate) const BULK_RUN_PAGES_MIN: usize = 4;

/// The largest checkpoint with that search. A larger one has a fast link, or few changes in each page.
pub(crate) const BULK_BYTES_MAX: usize = 12 << 20;

/// The slots for samples of the indexed pages, in 512 KiB. A full index has overwritten a tenth of its samples.
pub(crate) const SAMPLE_SLOTS: usize = 256 << 10;

/// The shortest excerpt. It is longer than its own encoding, because a plaintext's length tells which lists it has.
pub(crate) const EXCERPT_BYTES_MIN: usize = 128;

/// The hashes that a search for excerpts computes in vain for a page of offsets. Uniform data matches many samples.
pub(crate) const EXCERPT_MISSES_MAX: usize = 3;

/// A search for excerpts that finds nothing tries the offsets of one in this many pages.
pub(crate) const EXCERPT_SKIP_PAGES_MAX: usize = 16;

/// The saved chunks that a voter's replay keeps: 128 MiB. The primary reads a chunk that it lacks from the guest, but a
/// voter decodes it from many blocks of a delta.
pub const MIRROR_CACHED_CHUNKS_MAX: usize = 2 * CACHED_CHUNKS_MAX;

/// The chunks beyond which a voter gives up a replay, and downloads the snapshots instead: 768 MiB.
pub(crate) const MIRRORED_CHUNKS_MAX: usize = 3 * UNSAVED_CHUNKS_MAX;

/// The largest batch of entries that the voters pass on. It exceeds half of the largest window.
pub(crate) const PASSED_BYTES_MAX: usize = 8 << 20;

/// The uncommitted data from which entries take a route on a wide link: 0.5 ms at 1 Gbit/s.
pub(crate) const ROUTED_BYTES_MIN: u64 = 64 << 10;

/// Such a route begins when no voter has lagged by more than the first of these sizes while the second was committed.
/// The slowest then has three quarters of the fastest one's rate.
pub(crate) const LEVEL_LAG_BYTES_MAX: usize = 6 << 20;
pub(crate) const LEVEL_BYTES_MIN: u64 = 24 << 20;

/// The time without bulk data after which the voters must show that again.
pub(crate) const LEVEL_MS: u64 = 60_000;

/// The passed entries that a node keeps until their primaries name them, and for how long.
pub(crate) const INBOX_BYTES_MAX: usize = 16 << 20;
pub(crate) const INBOX_MS: u64 = 10_000;

/// How long a voter waits for a passed entry, beyond the time that the entry should need.
pub(crate) const PASS_MARGIN_MS: u64 = 400;

/// The same on a wide link, whose queues are short.
pub(crate) const WIDE_PASS_MARGIN_MS: u64 = 100;

/// The delay of commits from which the uplink counts as narrow, and for how long it then does.
pub(crate) const NARROW_DELAY_MS: u64 = 25;
pub(crate) const NARROW_MS: u64 = 10_000;

/// How long a voter is not the first of a route after one has failed. The time doubles with each failure in a row.
pub(crate) const CARRIER_REST_MS: u64 = 10_000;
pub(crate) const CARRIER_REST_MS_MAX: u64 = 640_000;

/// Changed chunks that make a snapshot of an idle guest due: 160 MiB, as much as a busy one has with its cache.
pub(crate) const IDLE_UNSAVED_CHUNKS_DUE: usize = UNSAVED_CHUNKS_DUE + CACHED_CHUNKS_MAX;

/// A witness with this much in its log takes no further entries. Before log format 3, it keeps its log in memory too.
pub(crate) const WITNESS_BYTES_MAX: usize = 16 << 20;

/// The time between two bookmarks for a witness that gets nothing else. Each costs it one small write.
pub(crate) const WITNESS_SURVEY_MS: u64 = 2_000;

/// How long the full voters may commit nothing before the witness gets the entries. It is above the usual delay on a
/// saturated uplink, which a second copy would only lengthen.
pub(crate) const CARRY_AFTER_MS: u64 = 800;

/// How long a full voter that seems well may acknowledge nothing before it may become stale, and the same while it
/// receives a snapshot.
pub(crate) const SUBSTITUTE_AFTER_MS: u64 = 10_000;
pub(crate) const SNAPSHOT_AWAITED_MS: u64 = 60_000;

/// The largest backlog that a witness is sent: 0.6 s at 20 Mbit/s. A larger one would keep clients waiting for longer
/// than it takes to find the full voter unreachable.
pub(crate) const CARRIED_BACKLOG_BYTES_MAX: usize = 3 << 19;

/// The most copied pages in the log that a returning voter would replay, and hold in memory, with a witness's help.
pub(crate) const CARRIED_COPIES_BYTES_MAX: u64 = 320 << 20;

/// How far a full voter may lag when commits begin to wait for it again: 0.2 s at 20 Mbit/s.
pub(crate) const CAUGHT_UP_BYTES: usize = 512 << 10;
