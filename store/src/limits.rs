//! Limits and tuning constants of the store. Limits of the formats are in `sustain_proto::limits`.

/// The chunk positions that a worker takes at a time: 1 MiB of a region. This is large enough to make scheduling
/// cheap, and small enough that all cores finish together.
pub const BATCH_POSITIONS: u64 = 16;

/// The chunks that a worker restores at a time. A batch spans several blocks, so few are decoded by two workers.
pub const BATCH_JOBS: usize = 4 * BATCH_POSITIONS as usize;

/// The batches restored at low priority between checks for newly arrived packs: some tens of milliseconds of work.
pub const BATCHES_AHEAD: usize = 4;

/// The maximum worker threads per operation. Each holds about 3 MiB of buffers, so this bounds memory on machines
/// with many cores.
pub const WORKERS_MAX: usize = 16;

/// The maximum concurrent syncs. Concurrent syncs share one commit of the file system's journal, whereas sequential
/// ones need one each.
pub const AT_ONCE_MAX: usize = 16;

/// The cores that background work leaves free for the VM. This guesses the VM's CPU count, and is right on the small
/// machines where it matters.
pub const CORES_LEFT_BEHIND: usize = 1;

/// The niceness that background work adds to its caller's. At 10 it gets a tenth of a contended core, which is enough
/// to finish on a machine that is always busy.
pub const NICE_BEHIND: i32 = 10;

/// The zstd level for bases. With [`ZSTD_MATCH_BYTES`], a guest's state is 1 % larger than at level 2 and compresses
/// 1.1 times as fast. With this level's default minimum match of 6, it would be 1.8 % larger.
pub const ZSTD_LEVEL: i32 = 1;
/// The minimum match length in bytes; see [`ZSTD_LEVEL`].
pub const ZSTD_MATCH_BYTES: u32 = 5;
/// The log2 of the size of zstd's hash table at [`ZSTD_LEVEL`]. Twice the default size saves 0.6 % of the space and
/// costs 1 % of the speed.
pub const ZSTD_HASH_LOG: u32 = 15;

/// The zstd level for blocks with a dictionary. On a mail guest's changes, level 3 saves 4 % but takes a third
/// longer, which is slower than sending them at 1 Gbit/s. Level 1 is no faster and needs a quarter more space.
pub const ZSTD_DELTA_LEVEL: i32 = 2;

/// The maximum chunks per block. More gain almost nothing, and reading one chunk
/// decodes the entire block and all its references.
pub const BLOCK_CHUNKS_MAX: usize = 16;

/// The maximum chunks per block of a base, whose chunks are read individually: as references, and by a guest whose
/// disk is restored on demand.
pub const BASE_BLOCK_CHUNKS: usize = 8;

/// The chunks per block that a format 2 base is written with. It is 2 % larger than with 8,
/// but each scattered change or read decodes half as much.
pub(crate) const TREE_BLOCK_CHUNKS: usize = 4;

/// Whole chunks stay uncompressed unless compression saves this fraction. Each read would have to decode their block.
pub(crate) const SAVING_DIVISOR: usize = 16;

/// The size of the blocks that a restore has decoded early, for their references, and keeps until it reaches them.
pub(crate) const AHEAD_BYTES_MAX: usize = 48 << 20;

/// The stored pages of a changed chunk that a push stores again, if finding out which of them are unchanged would
/// decode a block of the base for each chunk of their block.
pub(crate) const REPEATED_PAGES_MAX: usize = 4;

/// The decoded blocks that a chunk reader caches privately. It reads a block's chunks consecutively.
pub const BLOCKS_KEPT: usize = 4;

/// The size of a restore's cache of the decoded data that other chunks depend on. An estimate: it covers 256 MiB of
/// memory of which a quarter changes constantly. Blocks beyond it are decoded repeatedly.
pub const BLOCK_CACHE_BYTES: u64 = 64 << 20;

/// The size of the store's own cache of such data, which pushes and single reads use. It is part of a node's resident
/// memory, and holds the references of 512 chunks that change constantly.
pub(crate) const RESIDENT_CACHE_BYTES: u64 = 32 << 20;

/// The size of that cache under load: the references of 2,048 chunks.
pub(crate) const BUSY_CACHE_BYTES: u64 = 128 << 20;

/// The rate of changed chunks that counts as load. An estimate: three times that of an idle guest at one snapshot per
/// second.
pub(crate) const BUSY_CHUNKS_PER_SECOND: u64 = 150;

/// The time over which that rate is measured.
pub(crate) const LOAD_PERIOD: std::time::Duration = std::time::Duration::from_secs(10);

/// The longest such time while nothing is pushed.
pub(crate) const LOAD_PERIOD_MAX: std::time::Duration = std::time::Duration::from_secs(60);

/// The block cache per worker for the first push after opening, which is the only push of a short-lived process. It
/// is small because faulting in new memory costs as much as decoding its contents. With half this size, pushing a
/// mail guest's changes took 1.4 times the CPU time.
pub const PUSH_CACHE_BYTES: u64 = 8 << 20;

/// The expected number of blocks in [`PUSH_CACHE_BYTES`].
pub const PUSH_CACHE_ITEMS: usize = 16;

/// The expected number of blocks in [`BLOCK_CACHE_BYTES`].
pub const BLOCK_CACHE_ITEMS: usize = 512;

/// The delta chunks whose page marks are cached, at about 300 bytes each. This covers 4 GiB of memory that changes
/// throughout. Other chunks are read again when they change.
pub const MARKED_CHUNKS_MAX: usize = 1 << 16;

/// The stored pages that a delta can find by their contents: the last 224 to 448 MiB, in two tables of 4 MiB.
pub(crate) const OWNED_PAGES_MAX: usize = 7 << 14;

/// The services for which the last push's state is cached however large it is. An estimate.
pub const RECENT_SERVICES_MAX: usize = 4;

/// The services for which it is cached at all. An estimate: more than a node runs at once.
pub(crate) const CACHED_SERVICES_MAX: usize = 64;

/// The chunks that the states of more than [`RECENT_SERVICES_MAX`] services may describe, at about 150 bytes each.
pub(crate) const RECENT_CHUNKS_MAX: usize = 1 << 20;

/// The entries of the deltas whose node summaries are cached, at about 100 bytes each.
pub(crate) const SUMMARISED_CHUNKS_MAX: usize = 1 << 17;

/// The size of the cache of index nodes: the leaves of 9 GiB of data.
pub(crate) const NODE_CACHE_BYTES: u64 = 8 << 20;

/// The expected number of nodes in [`NODE_CACHE_BYTES`].
pub(crate) const NODE_CACHE_ITEMS: usize = 2_048;

/// The positions that are read between two updates of an index: 256 MiB, so that workers rarely wait for each other.
pub(crate) const WINDOW_POSITIONS: usize = 4_096;

/// The finished packs that keep their files open until the commit. Beyond this they are staged.
pub(crate) const PENDING_PACKS_MAX: usize = 16;

/// The records at which a pack of a format 2 base is closed. Reading one chunk decodes the pack's whole directory.
pub(crate) const BASE_PACK_RECORDS: usize = 2_048;

/// The changed leaves that a new base keeps in memory, at up to 7 KiB each. The others wait in a temporary file.
pub(crate) const EDITED_LEAVES_MAX: usize = 2_048;

/// The chunks that a new base remembers in order to store duplicates once: 12 GiB of data in 23 MiB.
pub(crate) const WRITTEN_CHUNKS_MAX: usize = 200_000;

/// The chunks of a format 2 base that a push recognises at other positions: 6 GiB of data in 2 MiB.
pub(crate) const BASE_TABLE_CHUNKS_MAX: usize = 100_000;

/// The leaves that each ingest adds to that table, besides one for every four positions that it reads.
pub(crate) const BASE_TABLE_LEAVES_MIN: u64 = 16;

/// The packs above which a push merges some of a format 2 delta's. Listing a typical pack for hundreds of snapshots
/// costs less than sending it again, so this is reached only if rebases fall behind.
pub(crate) const DELTA_PACKS_MERGED_ABOVE: usize = 256;

/// The packs that such a merge aims to leave.
pub(crate) const DELTA_PACKS_MERGED_TO: usize = 192;

/// The sizes below which packs of a base are small, in three classes. Merging only packs of one class copies each byte
/// at most once per class.
pub(crate) const SMALL_PACK_BYTES: [u64; 3] = [16 << 10, 256 << 10, 4 << 20];

/// The number of small packs of one class at which a rebase merges them.
pub(crate) const SMALL_PACKS_MERGED: usize = 16;

/// The size of a pack's header, trailer and directory without entries, rounded up. It does not count as dead data.
pub(crate) const PACK_OVERHEAD_BYTES: u64 = 128;

/// The leaves that a rebase may search for chunks to compact, besides [`SWEPT_LEAVES_PER_CHUNK`]: those of 1 GiB.
pub(crate) const SWEPT_LEAVES_MIN: u64 = 128;

/// The further leaves for each position that changed. The sweep then passes over a state while 0.2 % of it changes.
pub(crate) const SWEPT_LEAVES_PER_CHUNK: u64 = 4;

/// The size of a few sparse packs below which a sweep that may not find them is put off. It would read about as much.
pub(crate) const SWEPT_FOR_BYTES_MIN: u64 = 1 << 20;

/// The stored bytes that a rebase may copy for compaction, besides twice the bytes that it made dead.
pub(crate) const COMPACTED_BYTES_MIN: u64 = 64 << 20;

/// Compaction copies at most this fraction of the free space, which leaves the rest to snapshots and logs.
pub(crate) const COMPACTION_SPACE_DIVISOR: u64 = 4;

/// Space is short while less than this fraction of a service's size is free. Only the space then limits compaction.
pub(crate) const SHORT_SPACE_DIVISOR: u64 = 4;

/// While space is short, a generation grows by this fraction of the free space. Compaction then frees as much as the
/// rebase adds, if the packs that it empties are a fifth dead.
pub(crate) const SHORT_GROWTH_DIVISOR: u64 = 16;

/// A lack of space intensifies compaction only while retained snapshots keep less than this fraction of the free space.
pub(crate) const RETAINED_DIVISOR: u64 = 4;

/// A lack of space causes no rebase that could copy less than this.
pub(crate) const SHORT_REBASE_BYTES_MIN: u64 = 1 << 20;

/// The dead data that a pack may keep however little space is free, in percent. Freeing it costs 20 times its size.
pub(crate) const SHORT_DEAD_PERCENT_MIN: u32 = 5;

/// The steps of a key change leave this fraction of the service's size free, and pause unless each can copy this much.
pub(crate) const KEY_STEP_RESERVE_DIVISOR: u64 = 16;
pub(crate) const KEY_STEP_BYTES_MIN: u64 = 1 << 20;

/// The chunks that a format 2 rebase rewrites for older snapshots, in all. Beyond this they stay in their generations.
pub(crate) const REWRITTEN_CHUNKS_MAX: u64 = 256;

/// The same limit for a collection, whose purpose is to free old bases: 1 GiB.
pub(crate) const COLLECTED_CHUNKS_MAX: u64 = 1 << 14;

/// The awaited packs up to which a restore looks for their arrival after each round, at one call per pack.
pub(crate) const AWAITED_POLLED_MAX: usize = 256;

/// How far a listing searches for a snapshot's pack among those of its predecessor.
pub(crate) const SKIPPED_PACKS_MAX: usize = 32;

/// The packs that a chunk reader keeps open. An estimate.
pub const PACKS_KEPT_OPEN: usize = 8;

/// The supplied chunks of absent packs that a reader caches. An estimate: the references of a few blocks.
pub const SUPPLIED_CHUNKS_MAX: usize = 64;

/// How long a prepared rebase waits for a running push. An estimate: most pushes take under a second, and longer ones
/// leave no gap worth waiting for.
pub const REBASE_PATIENCE: std::time::Duration = std::time::Duration::from_secs(5);

/// The size of the write buffer for a pack file.
pub const PACK_BUFFER_BYTES: usize = 1 << 20;

/// The packs that may be syncing while the next one is written; beyond this, the writer waits. An estimate: it
/// smooths bursts of disk activity and bounds the final sync.
pub const SYNCS_BEHIND_MAX: usize = 3;

/// The interval between syncs of files that are being restored. An estimate: some tens of MiB per sync.
pub const WRITE_BACK_EVERY: std::time::Duration = std::time::Duration::from_millis(20);

/// The maximum records in cached pack directories: about 64 MiB. A large record counts as several.
pub const DIRECTORY_CACHE_RECORDS_MAX: usize = 1 << 20;

/// The memory that counts as one record.
pub(crate) const DIRECTORY_RECORD_BYTES: usize = 64;

/// How many times a record counts if it is of a format 2 base, whose directories are needed only one at a time. The
/// cache then holds those of 16 GiB of data in 12 MiB.
pub(crate) const DIRECTORY_PASSING_FACTOR: usize = 4;

/// The uses of the cache after which an unused directory, such as that of a retained snapshot, is evicted.
pub(crate) const DIRECTORY_IDLE_USES: u64 = 1 << 17;

/// The records that a cached directory counts for besides its own.
pub(crate) const DIRECTORY_OVERHEAD_RECORDS: usize = 32;

/// The cached pages of pack lists, at up to 128 KiB each: those of 4 TiB of full packs.
pub(crate) const PAGES_KEPT: usize = 128;

/// The number of partly received packs at which those without a receiver are removed.
pub const INCOMING_FILES_MAX: usize = 256;

/// The maximum received packs that no imported manifest lists. Beyond it the oldest are dropped and must be fetched
/// again. The longest pack lists of a base and a delta fit together.
pub const RECEIVED_PACKS_MAX: usize = 2 * sustain_proto::limits::MANIFEST_PACKS_MAX;

/// The default number of deltas that triggers a rebase: one minute at one snapshot per second. At one or two packs
/// per snapshot, this keeps manifests far below their limit.
pub const REBASE_DELTAS: u32 = 60;

/// The default size of a generation's deltas that triggers a rebase, in percent of the base. A rebase writes at most
/// about the size of the base, so this at most doubles both the bytes written and the bytes stored. A lower value
/// writes more, and a higher one stores more.
pub const REBASE_DELTA_PERCENT: u32 = 100;

/// The default amount of dead data that triggers a rebase, in percent of the live data. A rebase then copies a pack
/// only if at most half of it is live, so each dead byte costs at most one live byte written.
pub const REBASE_DEAD_PERCENT: u32 = 100;

/// The size below which no percentage triggers a rebase: four packs. An estimate: less is not worth a rebase, and
/// small services would rebase constantly.
pub const REBASE_BYTES_MIN: u64 = 4 << 20;

/// What each pack in a delta's list adds to every snapshot: its entries in the manifest and in a replication catalog.
pub(crate) const LISTED_PACK_BYTES: u64 = 75;

/// The data that a format 1 base holds even if it does not compress: 23 GiB.
pub(crate) const FORMAT_1_DATA_BYTES: u64 = 23 << 30;

/// The percentage of a limit of format 1 from which each new base logs a warning.
pub(crate) const FORMAT_1_WARNED_PERCENT: usize = 70;

/// The size of a format 1 base relative to its index, at 34 bytes per chunk and a compression to a quarter.
pub(crate) const INDEX_SHARE: u64 = 500;

/// The maximum former ids that still resolve to a snapshot. Each rebase adds one. The ids given up are arbitrary, but
/// never include the latest.
pub const FORMER_IDS_MAX: usize = 64;

/// The maximum number of named pins. Each retains its snapshot's space.
pub const NAMED_PINS_MAX: usize = 1_024;

/// The number of removed pins that a store remembers. It suffices for the removal of all pins at once.
pub(crate) const REMOVED_PINS_MAX: usize = NAMED_PINS_MAX;

/// The maximum size of a pin file. A typical one has 200 bytes.
pub const PIN_BYTES_MAX: usize = 1_024;

/// A node keeps this fraction of its store's size free, within the two bounds. The index of a terabyte has 1 GiB.
pub(crate) const RESERVE_DIVISOR: u64 = 16;
/// The least space that a node keeps free. A log alone may list 32 MiB ahead.
pub const RESERVE_BYTES_MIN: u64 = 48 << 20;
/// See [`RESERVE_DIVISOR`].
pub(crate) const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// The maximum size of a quarantine reason.
pub const ASIDE_REASON_BYTES_MAX: usize = 1_024;

/// The interval between writes of the scrub log, which is the work that a killed run loses. An estimate.
pub const CHECKED_WRITE_EVERY: std::time::Duration = std::time::Duration::from_secs(3);

/// The bytes that a run reads between writes of the scrub log for each entry of a large log, so that it writes less
/// than a thousandth of what it reads. A killed run then loses a 256th of a pass over full packs.
pub(crate) const CHECKED_READ_BYTES_PER_ENTRY: u64 = 64 << 10;

/// The packs of a scrub log that every release can read: 4 TiB of typical packs.
pub const CHECKED_PACKS_MAX: usize = 1 << 18;

/// The maximum size of such a log. An entry takes at most 42 bytes.
pub const CHECKED_BYTES_MAX: usize = 12 << 20;

/// The maximum packs in the scrub log: 16 TiB of typical packs. The others count as never checked.
pub(crate) const SCRUB_LOG_PACKS_MAX: usize = 4 * CHECKED_PACKS_MAX;

/// The maximum size of the scrub log.
pub(crate) const SCRUB_LOG_BYTES_MAX: usize = 4 * CHECKED_BYTES_MAX;

/// The longest that rate-limited verification sleeps between checks for cancellation.
pub const VERIFY_NAP: std::time::Duration = std::time::Duration::from_millis(100);

/// The minimum number of hexadecimal digits in a snapshot id prefix.
pub const PREFIX_DIGITS_MIN: usize = 4;

/// The maximum length of a chain of aliases. Each rebase adds one link.
pub const ALIAS_STEPS_MAX: usize = 1_024;

/// The maximum secrets of a service or a cluster: the newest, plus those for data that no rebase has re-encrypted
/// yet. An estimate: normally there is one, and two between a key change and the next rebase.
pub const SECRETS_MAX: usize = 16;

/// The maximum size of a key file. One with the maximum number of secrets has about 1,300 bytes.
pub const KEY_FILE_BYTES_MAX: u64 = 4_096;

/// The maximum services whose derived keys are cached. Data of further services is stored, and becomes readable after
/// the next open. An estimate: far more than a node runs.
pub const SERVICES_KNOWN_MAX: usize = 4_096;

/// The maximum size of a file that is copied into memory because the file system is read-only. The journal is such a
/// file, and a million snapshots fit.
pub const READ_ONLY_COPY_BYTES_MAX: u64 = 256 << 20;

/// The maximum size of the journal. Each snapshot or pack takes under 50 bytes, so ten million fit.
pub const DATABASE_BYTES_MAX: u64 = 1 << 30;

/// The journal is compacted when it reaches this multiple of its compacted size plus [`DATABASE_BYTES_MIN`].
pub const DATABASE_GROWTH: u64 = 2;

/// The minimum growth before the journal is compacted. It spreads the cost over hundreds of commits.
pub const DATABASE_BYTES_MIN: u64 = 128 << 10;

/// The packs up to which every open of a format 2 store checks that their files exist: a few milliseconds of work.
pub(crate) const SCANNED_PACKS_MAX: usize = 1_024;

/// The retries of a journal read that races with a truncation. An estimate: even one is rare.
pub const FOLLOW_TRIES: usize = 3;

/// The attempts to read a store that other processes are changing, before opening takes the commit lock. An estimate.
pub const JOIN_TRIES: usize = 3;

/// The timeout for the commit lock. Its holder only syncs a few files, so only a stopped process or a hung disk takes
/// this long.
pub const COMMIT_LOCK_PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

/// The timeout for the commit lock when removing packs after their last reader. If it expires, the next open removes
/// them.
pub const TIDYING_PATIENCE: std::time::Duration = std::time::Duration::from_secs(1);

/// The longest pause between attempts to take a lock; the first pauses are much shorter. An estimate: a tenth of a
/// slow disk's sync.
pub const LOCK_POLL_MAX: std::time::Duration = std::time::Duration::from_millis(2);

/// The polling interval of a rebase that waits for another process's push. An estimate.
pub const PUSH_POLL: std::time::Duration = std::time::Duration::from_millis(20);

/// The preallocated size of a process file, so that 512 pins can be written on a full disk.
pub const PROCESS_FILE_BYTES: usize = 16 << 10;

/// The space reserved for a full disk: enough for a process file and its journal entries. An estimate.
pub const RESERVE_BYTES: usize = 64 << 10;

/// The maximum size of a process file: a million pins. A process that finds a larger one removes no packs.
pub const PROCESS_FILE_BYTES_MAX: u64 = 32 << 20;

/// The attempts of a rebase to commit while other processes keep pushing or pinning. An estimate: each attempt has
/// less to do.
pub const REBASE_LOOKS_MAX: usize = 32;

/// The idle chunk readers that a snapshot reader keeps. An estimate of the number of concurrent reading threads.
pub const READERS_IDLE_MAX: usize = 16;

/// The cached erasure codes, one per pair of fragment counts. A cluster uses one, and another after it grows.
pub const CODES_KEPT: usize = 8;

/// The maximum size of a fragment manifest including its signature.
pub const STORED_SHEET_BYTES_MAX: usize = sustain_proto::limits::SHEET_BYTES_MAX + 1_024;

/// The size at which a new fragment segment is started. An estimate: fragments that are dropped together fill a few
/// segments, and 100,000 fragments need at most thousands of files.
pub const SEGMENT_BYTES: u64 = 64 << 20;

/// The maximum fragments and fragment manifests in a store. Each takes about 300 bytes of memory.
pub const FRAGMENTS_MAX: usize = 1 << 20;

/// The number of partly received fragments above which those without a receiver are removed.
pub const FRAGMENT_PARTS_MAX: usize = 1_024;

/// The bytes of a pack that are encoded at a time, unless an extent is larger. With a 6-of-24 code, five times as
/// much is in memory.
pub const CODED_BYTES: u64 = 2 << 20;

/// The fragments that one worker encodes at a time, so that their sums stay in CPU registers.
pub const CODED_TOGETHER: usize = 4;

/// Bytes of a block device that a restore zeroes between two checks for cancellation: 0.1 s on a slow disk.
pub(crate) const ZEROING_STEP_BYTES: usize = 8 << 20;

/// The pause between two attempts to prune a generation while a push or a rebase holds it.
pub(crate) const BUSY_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);
