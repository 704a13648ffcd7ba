//! The bounds of the daemon's queues, connections, timeouts and retries.

use std::time::Duration;

pub use sustain_failover::limits::{
    BACKLOG_DELAY_MS, COPIED_BYTES_CALM, COPIED_BYTES_MAX, EARLY_EXIT, IDLE_INTERVAL_MS, SHARED_PINS_MAX,
    WRITE_GRANT_BYTES_MIN,
};

/// Events that a node keeps in memory.
pub const EVENTS_KEPT: usize = 4_096;

/// How long a guest has to power off after the request, unless the operator sets another timeout. systemd gives each
/// unit 90 s to stop.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);

/// The longest wait before the failed snapshot of a VM that is powered off is tried again.
pub(crate) const OFF_SNAPSHOT_RETRY: Duration = Duration::from_secs(1);

/// The longest that a created service runs on a new primary before its first snapshot. `service create` waits for it.
pub(crate) const FIRST_SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(1);

/// Notices that a node keeps. They are rare, so this covers weeks.
pub(crate) const NOTICES_KEPT: usize = 256;

/// The capacity of a service's inbox. A heartbeat that finds it full is dropped, because the next one follows soon.
pub const SERVICE_QUEUE: usize = 1_024;

/// The capacity of a VM thread's command queue. Each command is part of a takeover, and only one runs at a time.
pub const VM_QUEUE: usize = 16;

/// Reports from a VM thread that may wait for the service's driver.
pub const VM_NOTES: usize = 64;

/// Client connections that one node proxies for a service without a gateway. Fewer if the limit on open files is low.
pub const CLIENTS_MAX: usize = 1_536;

/// Connections that wait to be accepted on a service's port: Linux's default for `net.core.somaxconn`, which caps it.
pub(crate) const CLIENT_BACKLOG: i32 = 4_096;

/// Unsent bytes in a client's socket, and the buffer sizes of its socket to the guest. The kernel would otherwise
/// let each grow to several megabytes for a stalled client.
pub(crate) const CLIENT_BUFFER_BYTES: u32 = 128 << 10;

/// Idle time before the first keepalive probe. With the next two limits, a vanished client is dropped after 2 minutes.
pub(crate) const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Time between keepalive probes.
pub(crate) const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Unanswered keepalive probes after which a client is dropped.
pub(crate) const CLIENT_KEEPALIVE_PROBES: u32 = 6;

/// How long a client may be idle after the guest has closed its side: Linux's default for `tcp_fin_timeout`.
pub(crate) const CLIENT_LINGER: Duration = Duration::from_secs(60);

/// Time for a client to take the data that the guest sent before a reset.
pub(crate) const CLIENT_FLUSH: Duration = Duration::from_secs(5);

/// Time for the guest to take the data that a client sent before its connection failed.
pub(crate) const CLIENT_DRAIN: Duration = Duration::from_secs(1);

/// The hostnames of one service. A wildcard serves where more are needed.
pub(crate) const HOSTNAMES_MAX: usize = 64;

/// The longest name in the DNS, without its trailing dot.
pub(crate) const HOSTNAME_BYTES_MAX: usize = 253;

/// The longest label in the DNS.
pub(crate) const HOSTNAME_LABEL_BYTES_MAX: usize = 63;

/// The bytes within which a client of a shared port must name a host. A post-quantum ClientHello has about 2 KiB.
pub(crate) const OPENING_BYTES_MAX: usize = 32 << 10;

/// The size of one read from an undecided client, which holds a usual opening.
pub(crate) const OPENING_READ_BYTES: usize = 4 << 10;

/// The time within which a client of a shared port must name a host. It allows for several retransmissions.
pub(crate) const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which an undecided client keeps its slot although others wait for one. The value is a guess.
pub(crate) const OPENING_GRACE: Duration = Duration::from_secs(1);

/// The clients of all shared ports that have not named a host yet. Each holds its opening, and its parser a copy.
pub(crate) const UNDECIDED_CLIENTS_MAX: u64 = 1_024;

/// Undecided clients get at most the limit on open files divided by this number.
pub(crate) const UNDECIDED_DESCRIPTORS_DIVISOR: u64 = 8;

/// Shortest wait before a connection attempt to a guest is repeated: the resolution of the runtime's timers.
pub(crate) const GUEST_CONNECT_RETRY: Duration = Duration::from_millis(1);

/// Segment size of connections to a guest. The kernel sizes QEMU's send buffer in proportion to it; loopback's
/// 64 KiB result in megabytes per connection.
pub(crate) const GUEST_SEGMENT_BYTES: u32 = 4_096;

/// File descriptors per client: its own connection, and the one to the VM.
pub const CLIENT_DESCRIPTORS: u64 = 2;

/// File descriptors reserved for the VM, the store and the peers. A guess.
pub const DESCRIPTORS_RESERVED: u64 = 256;

/// The value to which a node raises its limit on open files, if permitted: enough for the clients of many services.
/// The millions that some systems allow would slow down child processes that iterate over all possible descriptors.
pub const DESCRIPTORS_WANTED: u64 = 1 << 16;

/// How often a node checks whether a service has reached its client limit.
pub const CLIENTS_WATCH: Duration = Duration::from_secs(1);

/// How long a client's connection is held while there is no primary, unless the service configures another time. A
/// takeover takes a few seconds, and most clients wait that long.
pub const CLIENT_HOLD: Duration = Duration::from_secs(10);

/// How long the connections that a gateway can resume wait for a primary.
pub(crate) const CLIENT_PATIENCE: Duration = Duration::from_secs(120);

/// How often a node with clients asks whether a VM without a gateway has gained one.
pub(crate) const GATEWAY_RECHECK: Duration = Duration::from_secs(10);

/// The bytes that are read from a tunnel or written to it at once.
pub(crate) const TUNNEL_BATCH_BYTES: usize = 64 << 10;

/// The delay before another attempt to connect a client to the primary: a tenth of a typical restore.
pub const CLIENT_RETRY: Duration = Duration::from_millis(100);

/// The most bytes buffered from an unanswered client, for replay to another primary. Most requests are shorter;
/// longer ones are not replayed.
pub const CLIENT_REPEAT_BYTES_MAX: usize = 64 * 1024;

/// How long a connection that broke unanswered is held to see whether the primary has failed: a VM's exit is detected
/// within [`VM_WATCH`], and an election waits up to 400 ms.
pub const CLIENT_DOUBT: Duration = Duration::from_secs(1);

/// The timeout for connecting to a service inside its VM.
pub const CLIENT_CONNECT: Duration = Duration::from_secs(5);

/// A public entry node holds its clients once the primary has been silent for this long, or for `suspect-ms` if that
/// is longer. The value does not delay a failover, because the node follows a successor at once.
pub(crate) const PUBLIC_ENTRY_SILENCE_MS: u64 = 3_000;

/// How often a public entry node checks for that silence, and asks the primary whether the service is stopped.
pub(crate) const PUBLIC_ENTRY_INTERVAL: Duration = Duration::from_millis(500);

/// How often a VM's state is checked between snapshots.
pub const VM_WATCH: Duration = Duration::from_millis(100);

/// Snapshots for which a rebase waits while none becomes durable. Peers accept only as many as a catalog lists, and
/// the catalog also needs space for those retained earlier.
pub const REBASE_POSTPONED_MAX: u32 = sustain_gossip::limits::ENTRIES_MAX as u32 / 2;

/// The snapshots after which a created service rebases at the latest. The rest of [`REBASE_POSTPONED_MAX`] is time for
/// the new base to reach the peers.
pub(crate) const REBASE_AFTER_CREATED: u32 = 200;

/// What a rebase costs besides the data that it writes, such as syncs and messages, as a number of bytes. A guess.
pub(crate) const REBASE_FIXED_BYTES: u64 = 256 << 10;

/// The unchanged parts of changed chunks from which a rebase is costly, because it writes them again.
pub(crate) const REBASE_COSTLY_BYTES: u64 = 256 << 20;

/// How long a rebase pauses unless the VM's thread says again that the guest is busy, and how often it looks.
pub(crate) const REBASE_YIELD: Duration = Duration::from_millis(250);
pub(crate) const REBASE_YIELD_POLL: Duration = Duration::from_millis(20);

/// The least time between two measurements of a generation, which visit all of its snapshots.
pub(crate) const REBASE_LOOK_MS: u64 = 1_000;

/// A rebase that lasted for this many snapshots is slow. Slow rebases run for at most one in
/// [`REBASE_SLOW_SHARE`] snapshots, as far as [`REBASE_AFTER_CREATED`] allows.
pub(crate) const REBASE_SLOW_SNAPSHOTS: u32 = 16;

/// See [`REBASE_SLOW_SNAPSHOTS`].
pub(crate) const REBASE_SLOW_SHARE: u32 = 4;

/// A rebase sends its files to the peers before its commit, unless they are smaller: 0.2 s at 10 Mbit/s.
pub(crate) const REBASE_UNSTAGED_BYTES_MAX: u64 = 256 << 10;

/// How long it waits for the peers to fetch them, if the generation does not fill up sooner. A guess.
pub(crate) const REBASE_STAGE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How often it stages, and how often it rewrites, the snapshots that were taken meanwhile.
pub(crate) const REBASE_ROUNDS_MAX: u32 = 4;

/// A failed rebase is retried once the generation has grown by the rebase threshold divided by this. A guess.
pub const REBASE_RETRY_SHARE: u32 = 4;

/// How long a restore, or the disk of a running guest, waits for peers to resend damaged packs. The guest is paused
/// meanwhile, and its disk retries afterwards.
pub const MEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Snapshot intervals without a new durable snapshot after which the status shows a problem. A guess.
pub const DURABLE_LATE_INTERVALS: u32 = 10;

/// The lower bound of that delay. A guess.
pub const DURABLE_LATE_MIN: Duration = Duration::from_secs(10);

/// Snapshot intervals without a snapshot after which the status shows it as late; one or two are skipped
/// occasionally. A guess.
pub const SNAPSHOT_LATE_INTERVALS: u32 = 5;

/// The lower bound of that delay, which allows for the duration of a snapshot.
pub const SNAPSHOT_LATE_MIN: Duration = Duration::from_secs(2);

/// The first and the longest delay before another attempt to fetch the rest of a restored snapshot. The VM runs
/// meanwhile, but takes no snapshots.
pub const REST_RETRY_MIN: Duration = Duration::from_secs(1);

/// See [`REST_RETRY_MIN`].
pub const REST_RETRY_MAX: Duration = Duration::from_secs(30);

/// Stopping a VM cancels a snapshot that reads a larger region in full. Any other may hold its last writes, and takes
/// seconds.
pub(crate) const INGEST_UNCANCELLED_BYTES_MAX: u64 = 4 << 30;

/// The longest time for which snapshots wait for a repair of their parent that has not failed yet.
pub(crate) const REPAIR_WAIT_MS_MAX: u64 = 120_000;

/// How often the rest of a restored snapshot is counted.
pub(crate) const REST_COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The time between those counts is at least this multiple of the time that one takes.
pub(crate) const REST_COUNT_SHARE: u32 = 50;

/// A warning is logged if none of it arrives for this long. A pack of 16 MiB takes that at 1 Mbit/s.
pub(crate) const REST_STANDSTILL: Duration = Duration::from_secs(135);

/// The most chunks fetched individually for one read of a guest's disk: those that its block refers to, and those of
/// the blocks with which it shares pages. A read that needs more waits for complete packs. A guess.
pub const CHUNKS_FETCHED_FOR_ONE: usize = 64;

/// The lowest scrub rate, in bytes per second, at which a small store takes minutes. A guess.
pub const SCRUB_RATE_MIN: u64 = 1 << 20;

/// The longest wait between checks for a due scrub, and the wait after a failed one.
pub const SCRUB_WAIT_MAX: Duration = Duration::from_secs(60);

/// How often a node checks for damaged packs to repair. Each check walks the manifests in memory.
pub const SCRUB_MEND_LOOK: Duration = Duration::from_secs(2);

/// How often a node examines the newest snapshots for lost data.
pub(crate) const SCRUB_LOSS_LOOK: Duration = Duration::from_secs(5);

/// The first and the longest delay before another attempt to repair a pack. A guess.
pub const SCRUB_MEND_RETRY_MIN: Duration = Duration::from_secs(5);

/// See [`SCRUB_MEND_RETRY_MIN`].
pub const SCRUB_MEND_RETRY_MAX: Duration = Duration::from_secs(600);

/// How often a node looks for peers to exchange store formats with, and so how soon a returning node follows.
pub(crate) const FORMAT_LOOK: Duration = Duration::from_secs(1);

/// The interval between such exchanges with a peer that has the same format. It notices a quick downgrade.
pub(crate) const FORMAT_ASK_EVERY: Duration = Duration::from_secs(300);

/// The interval with any other peer.
pub(crate) const FORMAT_RETRY: Duration = Duration::from_secs(5);

/// The timeout of an exchange, in which the peer may wait for its store's commit lock and sync a few files.
pub(crate) const FORMAT_CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum size of a node's record of the store format: 15,000 members.
pub(crate) const FORMAT_RECORD_BYTES_MAX: u64 = 1 << 20;

/// How long a request for events may wait for the next one.
pub const EVENTS_WAIT_MAX: Duration = Duration::from_secs(30);

/// The largest request to the admin API.
pub const ADMIN_BODY_BYTES_MAX: usize = 64 * 1024;

/// The largest list of a region's changes: three million ranges, or every other page of 24 GiB. A longer list should
/// use larger ranges.
pub const CHANGED_LIST_BYTES_MAX: u64 = 64 << 20;

/// How long an asynchronous guest may take to sync before its last snapshot at a shutdown. Its clients wait meanwhile.
pub(crate) const LAST_SYNC_PATIENCE: Duration = Duration::from_secs(5);

/// How long a stopping node stays for peers that save a guest. With [`SHUTDOWN_GRACE`], this fits into the 90 s that
/// systemd gives it.
pub(crate) const LEAVING_TIMEOUT: Duration = Duration::from_secs(75);

/// The time between two announcements of a node's shutdown, and the time that a peer has to answer one.
pub(crate) const LEAVING_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) const LEAVING_CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a stopping node waits for its tasks.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// The shortest time that a starting node waits to hear from the publishers of its stored snapshots, before it
/// requests their replication itself. A guess: peers are reached within seconds.
pub const UNCOVERED_PATIENCE: Duration = Duration::from_secs(10);

/// How often a node checks whether files that another node pushed are durable. A guess: nothing waits for it.
pub const SPREAD_LOOK: Duration = Duration::from_secs(3);

/// The node losses that a durable snapshot of plain files survives: the same as a service's default.
pub const FILES_TOLERANCE: u32 = 1;

/// The delay after each line from a guest. A thousand lines per second cost the node little.
pub const CHANNEL_LINE_PAUSE: Duration = Duration::from_millis(1);

/// Attempts to resolve and open a snapshot when a rebase intervenes between the two, a window of milliseconds. A
/// guess: even a second attempt is rare.
pub const CHOICES_MAX: u32 = 8;

/// Attempts to push files when another process's rebase overtakes the push. A rebase waits several seconds for
/// pushes, so even a second attempt is rare.
pub const PUSH_TRIES_MAX: u32 = 5;

/// The most services that a hint names: a line or two.
pub const SERVICES_NAMED_MAX: usize = 8;

/// Snapshots that are tried, newest first, when a service's latest is gathered. A guess.
pub const GATHER_CANDIDATES_MAX: usize = 16;

/// How often a gather checks for arrived data while it writes a snapshot during the download.
pub const WRITTEN_AHEAD_LOOK: Duration = Duration::from_millis(10);

/// Gathers whose progress can be watched at a time.
pub const GATHERS_WATCHED_MAX: usize = 64;

/// How long a primary may take to accept or refuse a move, for which it asks the target node.
pub const MOVE_PATIENCE_MS: u64 = 5_000;

/// How long a move waits for a target that is still starting the service, and how often that is checked.
pub(crate) const MOVE_START_PATIENCE: Duration = Duration::from_secs(10);

pub(crate) const MOVE_RETRY: Duration = Duration::from_millis(100);

/// How long a removal waits for a service that it has handed over to be durable on its new primary.
pub(crate) const REMOVAL_HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a command that cannot be refused waits for the services' reports, from which it derives its warnings.
pub(crate) const FORECAST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a standby assumes that an unreachable node is still a voter. The primary begins to replace one after 30 s.
pub(crate) const VOTER_ASSUMED_MS: u64 = 60_000;

/// How often a primary checks for branches to merge, and a demoted primary checks whether the peers have its branch.
pub const MERGE_LOOK_MS: u64 = 500;

/// Services whose files have returned to the store and that wait to be checked.
pub const RETURNED_FILES_MAX: usize = 64;

/// How long after its start a node waits for peers before it relies on its own store. Running peers answer within a
/// second.
pub const PEERS_PATIENCE: Duration = Duration::from_secs(3);

/// How often it checks whether they answer.
pub const PEERS_LOOK: Duration = Duration::from_millis(20);

/// The timeout of a hook.
pub const HOOK_PATIENCE: Duration = Duration::from_secs(10);

/// How often the primary's hook is run again with `here`. Clients may have learned another address during a
/// partition.
pub const HOOK_AGAIN: Duration = Duration::from_secs(10);

/// The most bytes read from a hook's standard error.
pub const HOOK_WORDS_MAX: u64 = 4_096;

/// How long an HTTP connection may be idle: longer than any request waits for its answer.
pub const HTTP_IDLE: Duration = Duration::from_secs(30);

/// How long a stopping node waits for HTTP responses in progress.
pub const HTTP_GRACE: Duration = Duration::from_secs(1);

/// Concurrent HTTP connections.
pub const HTTP_CONNECTIONS_MAX: usize = 256;

/// How long the primary may take to return a mark.
pub const MARK_PATIENCE: Duration = Duration::from_secs(10);

/// How long one request may wait for a mark's fate to be decided.
pub const FATE_WAIT_MAX: Duration = Duration::from_secs(20);

/// How often such a request checks the fate.
pub const FATE_LOOK: Duration = Duration::from_millis(50);

/// How often a primary checks for heads of other branches that no node can rebuild. A short `lost-after` shortens it.
pub const MISSING_LOOK_MS: u64 = 60_000;

/// The losses recorded per service.
pub const LOSSES_MAX: usize = 64;

/// The delay before another attempt to pause a VM, after its final snapshot failed.
pub const STAND_RETRY_MS: u64 = 1_000;

/// The time between probes until the first succeeds. The first snapshot waits for that.
pub const PROBE_FIRST_MS: u64 = 250;

/// The most bytes that a merge helper may export from one branch.
pub const MERGE_BYTES_MAX: u64 = 4 << 30;

/// How far before the last common snapshot a helper starts its export: clocks differ, and a snapshot takes time. A
/// guess.
pub const MERGE_SINCE_MARGIN_MS: u64 = 5_000;

/// How long the guest agent of a VM that was restored for a merge may take to answer.
pub const MERGE_AGENT_PATIENCE: Duration = Duration::from_secs(30);

/// How long the service in a drill may take to pass a probe. A guess: it worked just before it was saved.
pub const DRILL_PATIENCE: Duration = Duration::from_secs(60);

/// A node that has never drilled a service does so within this time after its start, if drills are enabled.
pub const DRILL_FIRST: Duration = Duration::from_secs(600);

/// How long a node retries an operation for which the store is busy, and the delay between attempts.
pub const BUSY_PATIENCE: Duration = Duration::from_secs(5);

/// See [`BUSY_PATIENCE`].
pub const BUSY_PAUSE: Duration = Duration::from_millis(50);

/// How often a node announces its copy of a service, and how long an announcement is valid.
pub const COPY_TOLD_MS: u64 = 1_000;

/// See [`COPY_TOLD_MS`].
pub const COPY_HEARD: Duration = Duration::from_secs(4);

/// How long a primary or copy may take to accept a client before the next one is tried. A guess: several round trips,
/// and half the time to detect a node's failure.
pub const COPY_PATIENCE: Duration = Duration::from_millis(500);

/// The delay before a copy that has ended is started again.
pub const COPY_RETRY_MS: u64 = 5_000;

/// How long the DNS server caches the state from which it answers.
pub const DNS_VIEW: Duration = Duration::from_millis(200);

/// The largest DNS query, and the largest response over UDP. It needs no fragmentation on any IPv6 path.
pub(crate) const DNS_DATAGRAM_BYTES_MAX: u16 = 1_232;

/// A DNS response over UDP may always be this many times as large as its query.
pub(crate) const DNS_AMPLIFICATION_MAX: usize = 3;

/// The rate of larger responses. Beyond it they are truncated, so that resolvers ask again over TCP.
pub(crate) const DNS_AMPLIFIED_BYTES_PER_SECOND_MAX: usize = 32 << 10;

/// Concurrent TCP connections to the DNS server. A further one replaces the oldest.
pub(crate) const DNS_CONNECTIONS_MAX: usize = 64;

/// How long a TCP client of the DNS server may take to send its next query and to receive the response.
pub(crate) const DNS_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Static records in the DNS zone.
pub(crate) const DNS_RECORDS_MAX: usize = 256;

/// The size of the static records of one name, which keeps every response within the reach of name compression.
pub(crate) const DNS_NAME_RECORDS_BYTES_MAX: usize = 8_192;

/// The nodes that one DNS response names.
pub(crate) const DNS_NODES_MAX: usize = 4;

/// The output that one connection holds until a commit. The guest is not read beyond it.
pub(crate) const HELD_CONNECTION_BYTES_MAX: usize = 2 << 20;

/// The same for all connections of a service. Each may still hold one read.
pub(crate) const HELD_BYTES_MAX: usize = 64 << 20;

/// How long output waits before the status reports it.
pub(crate) const OUTPUT_LATE_MS: u64 = 2_000;

/// The checkpoint logs of which a node keeps a replica.
pub(crate) const LOGS_MAX: usize = 1_024;

/// The replaced tails that a node keeps of one log while their fate is unknown. Each change of primary can add one.
pub(crate) const LOG_TAILS_MAX: usize = 16;

/// The wait after a replaced tail could not be saved as a snapshot. Each attempt replays it.
pub(crate) const LOG_TAIL_RETRY_MS: u64 = 30_000;

/// How long a replica waits for a snapshot before it answers the primary, which then offers newer ones.
pub(crate) const LOG_PROBE_WAIT: Duration = Duration::from_millis(200);

/// How long a replica uses a list of the store's snapshots to find the entries that it can drop.
pub(crate) const LOG_LISTING_AGE_MAX: Duration = Duration::from_millis(500);

/// The delay after a failure of a replica, of the connection to it, or of a checkpoint.
pub(crate) const LOG_RETRY: Duration = Duration::from_millis(200);

/// The delay after a checkpoint for which the VM was only busy.
pub(crate) const CHECKPOINT_RETRY: Duration = Duration::from_millis(10);

/// How often the VM thread looks for held output while it waits for a requested snapshot.
pub(crate) const SAVING_POLL: Duration = Duration::from_millis(2);

/// The time for one message of a log that a takeover fetches: the largest one at 1 Mbit/s.
pub(crate) const LOG_FETCH_TIMEOUT: Duration = Duration::from_secs(180);

/// The time until the first snapshot of a term that continues a log. The waiting clients are served first.
pub(crate) const TERM_SNAPSHOT_WAIT: Duration = Duration::from_millis(600);

/// The longest time until the first snapshot of such a term, while the guest is busy and its log has a quorum.
pub(crate) const TERM_SNAPSHOT_WAIT_MAX_MS: u64 = 4_000;

/// A port that refuses clients at the connection limit logs that at most this often.
pub(crate) const REFUSALS_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The saved chunks that a voter keeps in disk mode: 16 MiB. A guest rewrites few blocks soon, such as a journal's.
pub(crate) const DISK_CACHED_CHUNKS_MAX: usize = 256;

/// The changed chunks that make a snapshot due in disk mode: 32 MiB. A voter holds them in memory to reproduce it.
pub(crate) const DISK_UNSAVED_CHUNKS_DUE: usize = 512;

/// A service shares the node's memory budget once its log has grown by this much in this time, and for this long. A
/// link of 20 Mbit/s carries at most one such service.
pub(crate) const BUSY_LOG_BYTES: u64 = 4 << 20;
pub(crate) const BUSY_LOG_PERIOD_MS: u64 = 2_000;
pub(crate) const BUSY_LOG_KEPT_MS: u64 = 30_000;

/// The growth of a log in that time from which its link may be fast enough for downloads: 34 Mbit/s.
pub(crate) const RAPID_LOG_BYTES: u64 = 8 << 20;

/// The memory that the plans for takeovers leave to the daemon, for the logs, replays and caches of all its services.
/// It is about the peak of `make bench-native` with one service.
pub(crate) const NODE_MEMORY_BYTES: u64 = 400 << 20;

/// The most parts of the budget. A smaller part would not hold one cut.
pub(crate) const MEMORY_SHARERS_MAX: usize = 8;

/// The address space that is reserved for a message of a log before its bytes arrive. It suffices for a cut.
pub(crate) const LOG_BODY_RESERVED_BYTES: usize = 7 << 20;

/// The changed chunks from which a cut tells whether the guest writes bulk data.
pub(crate) const BULK_CHUNKS_MIN: usize = 8;

/// How long an update, a rollback or a deletion in disk mode waits for the guest to sync.
pub(crate) const GUEST_SYNC_PATIENCE: Duration = Duration::from_secs(30);

/// The saved chunks that a primary keeps when that time ends: 16 MiB, or about what one request changes.
pub(crate) const UNATTENDED_CACHED_CHUNKS_MAX: usize = 256;

/// The time without a rebase after which the primary tries whether one frees space. An idle service saves a discard
/// within ten minutes, and the rest of an hour is left for the rebase.
pub(crate) const AGED_GENERATION_MS: u64 = 30 * 60_000;

/// The least that such a rebase must free, beyond twice what it writes.
pub(crate) const AGED_FREED_BYTES_MIN: u64 = 16 << 20;

/// The requests that a replica reads while it syncs. They then share the next sync.
pub(crate) const LOG_READ_AHEAD_BYTES: usize = 8 << 20;

/// How long a takeover waits for the promise of a member that has accepted the request, and so only needs its disk.
pub(crate) const PROMISE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a voter's obstacle is still reported after it has ended, so that one that is often late never seems well.
pub(crate) const VOTER_OBSTACLE_HELD_MS: u64 = 2_000;

/// The number of deltas at which a synchronous service stops waiting for its peers to fetch a new base.
pub(crate) const REBASE_STAGED_DELTAS_MAX: u32 = REBASE_POSTPONED_MAX * 3 / 2;

/// While it waits, each delta beyond [`REBASE_POSTPONED_MAX`] adds this to the time between its periodic snapshots.
/// They then reach that number after 11 hours.
pub(crate) const REBASE_STAGED_STEP_MS: u64 = 5_000;

/// How long a voter waits for the entry that names a snapshot before it downloads the snapshot, and how often it looks.
pub(crate) const RESTORE_POINT_WAIT: Duration = Duration::from_secs(5);

pub(crate) const RESTORE_POINT_POLL: Duration = Duration::from_millis(20);

/// How long a voter keeps a replay that no further snapshot has continued.
pub(crate) const REPLAY_KEPT: Duration = Duration::from_secs(30);

/// The time between two comparisons of the shared pins with the store, and between two attempts to tell a peer.
pub(crate) const PINS_CHECK: Duration = Duration::from_secs(3);

/// The time after which unchanged pins are exchanged again, and the longest pause between two attempts to fetch one.
pub(crate) const PINS_REFRESH: Duration = Duration::from_secs(600);

/// How long a node waits for its peers to apply a change of the pins, and how often it asks them.
pub(crate) const PINS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const PINS_POLL: Duration = Duration::from_millis(200);

/// The requests that may wait for one comparison of the pins with the store.
pub(crate) const PINS_WAITING_MAX: usize = 64;

/// The messages with entries that may wait for one hop of a route.
pub(crate) const PASSES_QUEUED_MAX: usize = 32;

/// The time after which the stream of a hop is closed if it is unused or stalled.
pub(crate) const PASS_STREAM_IDLE: Duration = Duration::from_secs(120);

/// The window of commits from which a link is wide, so that small entries need no route: about 100 Mbit/s.
pub(crate) const WIDE_WINDOW_BYTES: u64 = 3 << 20;

/// The snapshots of one service that an archive's rules may keep. Each upload reads all their manifests.
pub(crate) const ARCHIVE_KEEP_MAX: u32 = 1_000;

/// The size of the files with a node's archive settings and their state.
pub(crate) const ARCHIVE_FILE_BYTES_MAX: u64 = 1 << 20;

/// The time between two checks whether a drill of the archive is due.
pub(crate) const ARCHIVE_DRILL_POLL: Duration = Duration::from_secs(5);

/// The longest time until a scheduled drill of the archive is repeated after a failure. Each downloads a whole service.
pub(crate) const ARCHIVE_DRILL_RETRY_MS: u64 = 6 * 3_600_000;

/// The disk space that a drill of the archive leaves to the services. A guess.
pub(crate) const ARCHIVE_DRILL_SPARE_BYTES: u64 = 2 << 30;

/// The pause before `snapctl archive run` tries a service again that is busy.
pub(crate) const ARCHIVE_BUSY_PAUSE: Duration = Duration::from_secs(1);

/// How long the archive waits for a service's task.
pub(crate) const ARCHIVE_ASK_TIMEOUT: Duration = Duration::from_secs(10);
