//! Timeouts, size limits and other bounds.

use std::time::Duration;

/// Minimum guest memory. Debian's cloud kernel needs about 100 MiB to decompress and start a shell.
pub const MEMORY_BYTES_MIN: u64 = 64 << 20;

/// Maximum guest memory. Every snapshot scans the page tables of all of it, also during the pause.
pub const MEMORY_BYTES_MAX: u64 = 256 << 30;

/// Guest memory is a multiple of this, so that QEMU does not round it and the memory file's size is exact.
pub const MEMORY_BYTES_STEP: u64 = 1 << 20;

/// QEMU's memory overhead, including translated code without KVM. Measured: 60 to 190 MiB under TCG with
/// [`TCG_BUFFER_MIB`].
pub const QEMU_OVERHEAD_BYTES: u64 = 224 << 20;

/// Size of TCG's code cache. QEMU's default of up to 1 GiB would make the overhead unpredictable; the test guest's
/// working set is under 40 MiB.
pub const TCG_BUFFER_MIB: u32 = 128;

/// Maximum number of virtual CPUs. A guess at what a service needs; QEMU's q35 supports 288.
pub const CPUS_MAX: u32 = 64;

/// Maximum length of the kernel command line: Linux's `COMMAND_LINE_SIZE` on x86, less the terminator.
pub const KERNEL_ARGS_BYTES_MAX: usize = 2047;

/// Maximum number of port forwards.
pub const FORWARDS_MAX: usize = 128;

/// Maximum length of a machine type or CPU model name.
pub const MODEL_NAME_BYTES_MAX: usize = 256;

/// Maximum size of saved device state. The test guest's is about 80 KB; the firmware and video ROMs of a larger
/// machine stay under 32 MiB.
pub const DEVICE_BYTES_MAX: u64 = 128 << 20;

/// Maximum length of a QMP line. The longest responses (schemas, which are not requested here) have about 200 KiB.
pub const QMP_LINE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of queued QMP events. The oldest are dropped first.
pub const QMP_EVENTS_MAX: usize = 256;

/// Timeout of an ordinary QMP command. It normally takes a millisecond, but seconds on a swapping host.
pub const QMP_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of a liveness check, and of every command after a timeout. With [`QMP_COMMAND_TIMEOUT`] it bounds how long
/// a hung QEMU keeps its service: the command that detects the hang, the attempt to resume, and the liveness check.
pub const QMP_WATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between liveness checks of an idle QEMU.
pub const QMP_WATCH_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout from starting QEMU until its greeting. Measured: 0.14 to 0.3 s.
pub const QEMU_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for saving device state, which takes 1 to 3 ms. Short, because the guest is paused meanwhile.
pub const DEVICE_SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for loading device state, which takes 15 to 40 ms.
pub const DEVICE_LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long QEMU may take to quit when asked, before it is killed.
pub const QUIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long QEMU may take to start and run the KVM probe. That takes 30 ms; the rest allows for a busy host.
pub const KVM_PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of machine probes whose results are kept.
pub(crate) const MACHINE_PROBES_MAX: usize = 256;

/// Maximum size of a firmware image or its variables. QEMU maps at most 8 MiB of flash.
pub(crate) const FLASH_BYTES_MAX: u64 = 8 << 20;

/// Maximum size of a kernel, an initramfs or a seed.
pub(crate) const BOOT_FILE_BYTES_MAX: u64 = 2 << 30;

/// Maximum size of an ISO: more than a dual-layer Blu-ray disc.
pub(crate) const ISO_BYTES_MAX: u64 = 64 << 30;

/// Size of a console's history, and of its region: several boots of a Linux distribution. Part of the snapshot format.
pub(crate) const CONSOLE_HISTORY_BYTES: usize = 256 << 10;

/// How long the guest agent may take to refuse a shutdown. It does not answer if it accepts.
pub(crate) const AGENT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `qemu --version` may take.
pub const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Size at which a console log is rotated to `console.log.1`.
pub const CONSOLE_FILE_BYTES_MAX: u64 = 1 << 20;

/// Bytes of recent QEMU and guest output kept for error messages.
pub const OUTPUT_TAIL_BYTES_MAX: usize = 4 << 10;

/// Maximum ranges returned by one `PAGEMAP_SCAN` call, 24 bytes each. More ranges take further calls.
pub const SCAN_RANGES_MAX: usize = 16 * 1_024;

/// Memory whose page tables one thread scans, in about a millisecond. A larger memory is scanned in parallel.
pub(crate) const SCAN_SLICE_BYTES: u64 = 2 << 30;

/// Maximum threads that compare or scan memory. A guess at where memory bandwidth becomes the limit.
pub const COMPARE_THREADS_MAX: usize = 8;

/// Maximum rounds of passing memory directly to the sink while the guest runs. The remainder is then staged, in a
/// file if necessary; otherwise a guest that writes faster than the store ingests would never converge.
pub const DIRECT_ROUNDS_MAX: u32 = 3;

/// Maximum rounds of staging before the pause. Each copies the pages written during the previous one; in measurements
/// the third gains nothing more.
pub const STAGE_ROUNDS_MAX: u32 = 3;

/// The pause may begin once at most this many pages are dirty. Copying them takes 0.1 ms.
pub const STAGE_PAGES_FEW: u64 = 64;

/// A snapshot leaves its copying to the pause if that comes to at most this much. It takes under a millisecond, while
/// QEMU saves the devices.
pub(crate) const PAUSE_COPY_BYTES_MAX: u64 = 4 << 20;

/// The same for a snapshot that begins within [`SNAPSHOT_GAP_SHORT`]. A pre-copy would copy the same pages several
/// times, and make the guest fault on them after each round.
pub(crate) const SERIES_COPY_BYTES_MAX: u64 = 16 << 20;

/// A guest whose changes are throttled is copied in its pause up to this size, which is that of the largest checkpoint.
pub(crate) const WATCHED_COPY_BYTES_MAX: u64 = 64 << 20;

/// A snapshot that begins this soon after the previous one can have few changes.
pub(crate) const SNAPSHOT_GAP_SHORT: Duration = Duration::from_millis(150);

/// Within this time its changes are mostly in the same chunks. It is below the default interval.
pub(crate) const SNAPSHOT_GAP_CACHED: Duration = Duration::from_millis(750);

/// The same for checkpoints. Encoding a large one can take most of a second.
pub(crate) const CHECKPOINT_GAP_CACHED: Duration = Duration::from_millis(1_500);

/// Snapshots that are further apart than this do not keep their staging buffer, because the guest is probably idle.
pub(crate) const SNAPSHOT_GAP_IDLE: Duration = Duration::from_secs(10);

/// Staged chunks that are kept between frequent snapshots, so that only their written pages are copied.
pub(crate) const STAGING_CACHED_CHUNKS_MAX: usize = 2_048;

/// Maximum staging space preallocated for chunks that are first written just before the pause. Beyond it, the pause
/// includes memory allocation.
pub const PAUSE_RESERVE_CHUNKS: u64 = 256;

/// Maximum size of the staging buffer; larger changes go directly to the sink. It is half of a small guest's memory,
/// so that a busy guest fits, and capped for hosts with many guests.
#[must_use]
pub const fn staging_bytes_max(memory_bytes: u64) -> u64 {
    const LEAST: u64 = 64 << 20;
    const MOST: u64 = 256 << 20;
    let half = memory_bytes / 2;
    if half < LEAST {
        LEAST
    } else if half > MOST {
        MOST
    } else {
        half
    }
}

/// Maximum size of the staging buffer that is retained between snapshots, to avoid reallocating it.
pub const STAGING_KEPT_BYTES: usize = 64 << 20;

/// Maximum size of the device region's header, which is padded to 16 KiB.
pub const DEVICE_HEADER_BYTES_MAX: usize = 64 << 10;

/// Maximum number of CPU feature registers. QEMU 10 reports 40.
pub const FEATURE_WORDS_MAX: usize = 256;

/// Timeout for the preloaded library's report, which it sends before QEMU's greeting.
pub const PRELOAD_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum connections from other processes to skip while looking for the preloaded library's.
pub const PRELOAD_STRANGERS_MAX: usize = 16;
/// Polling interval for conditions that have no event.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long a snapshot waits for the host to run each virtual processor once, and how often it looks.
pub(crate) const PROCESSOR_PATIENCE: Duration = Duration::from_secs(2);
pub(crate) const PROCESSOR_POLL_INTERVAL: Duration = Duration::from_micros(50);

/// The time between two looks at a guest that has shown no sign of life yet.
pub(crate) const LIFE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the agent may take to freeze or to thaw the guest's file systems. A freeze writes the whole cache back.
pub(crate) const AGENT_FREEZE_TIMEOUT: Duration = Duration::from_secs(600);

/// The most starts of QEMU for one proof. Each further one has the pages of memory that the earlier ones have read.
pub(crate) const PROOF_ATTEMPTS_MAX: usize = 4;

/// How long to drain a process's output after it exits. Only an orphaned child can delay the end of the output.
pub const OUTPUT_END_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum depth of cgroups searched for a memory limit. systemd nests about five.
pub const CGROUP_DEPTH_MAX: usize = 64;

/// Bytes of `run-in-guest` output copied at a time: the capacity of a Linux pipe.
pub const COMMAND_PART_BYTES: usize = 64 << 10;

/// Interval for polling whether a command-driver program has exited or is cancelled. Output wakes the poll at once.
pub const COMMAND_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Two writes further apart than this get different timestamps; a kernel tick is at most 10 ms.
pub const FILE_TIME_GRAIN: Duration = Duration::from_millis(20);

/// Maximum standard output kept from the command driver's other programs.
pub const COMMAND_OUTPUT_BYTES_MAX: usize = 1 << 20;

/// How long the program `check` may take.
pub const COMMAND_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the program `alive` may take.
pub const COMMAND_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between calls of `alive` while a service starts.
pub const COMMAND_ALIVE_RETRY: Duration = Duration::from_millis(20);

/// Interval between calls of `alive` while a service runs. A guess; each call starts a process.
pub const COMMAND_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Consecutive `alive` failures after which a running service counts as hung.
pub const COMMAND_ALIVE_FAILURES: u32 = 3;

/// Timeout of `run-in-guest`. Merging mailboxes takes minutes.
pub const COMMAND_GUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Limit on both wall time and CPU time of `qemu-img info`, which takes 20 ms.
pub const IMAGE_INFO_TIMEOUT: Duration = Duration::from_secs(10);

/// Address space limit of `qemu-img info`, whatever the image header claims. It needs about 300 MiB.
pub const IMAGE_INFO_BYTES_MAX: u64 = 1 << 30;
/// Maximum size of an NBD request: the specification's default limit, and also QEMU's.
pub const NBD_REQUEST_BYTES_MAX: u32 = 32 << 20;

/// Memory for all large NBD requests in flight: two of the maximum size.
pub const NBD_MEMORY_BYTES_MAX: u64 = 64 << 20;

/// One client's share of that memory: one maximum request, so that one client cannot block the others.
pub const NBD_SHARE_BYTES_MAX: u64 = NBD_REQUEST_BYTES_MAX as u64;

/// Each NBD client's private memory, used for requests up to this size. Guests request at most 1 or 2 MiB at a time,
/// so they never wait for another client.
pub const NBD_OWN_BYTES_MAX: u64 = 4 << 20;

/// Timeout for the rest of a started NBD request. A local client needs milliseconds; one that was stalled for this
/// long reconnects.
pub const NBD_PAYLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of NBD connections. QEMU uses one, nbdcopy four.
pub const NBD_CONNECTIONS_MAX: usize = 16;

/// Worker threads per NBD client for its changes, and as many for its other requests. A read that waits for a remote
/// chunk occupies one.
pub const NBD_WORKERS: usize = 8;

/// For how long after a postponed write the disk server expects QEMU to repeat it.
pub(crate) const WRITE_REPEAT_TIME: Duration = Duration::from_secs(60);

/// Maximum queued requests per NBD client, in each of its two queues.
pub const NBD_QUEUE_MAX: usize = 16;

/// Maximum number of options per NBD client. QEMU sends five.
pub const NBD_OPTIONS_MAX: usize = 64;

/// Maximum size of an NBD option: enough for the longest name and some queries.
pub const NBD_OPTION_BYTES_MAX: u32 = 16 << 10;

/// Maximum length of a name in an NBD option, from the specification.
pub const NBD_NAME_BYTES_MAX: usize = 4_096;

/// Maximum number of extents in a block status reply.
pub const NBD_EXTENTS_MAX: usize = 1_024;

/// Maximum size of one data chunk in a read reply.
pub const NBD_REPLY_BYTES_MAX: usize = 256 << 10;

/// Size of the read buffer per NBD client, enough for several requests.
pub const NBD_READ_BUFFER_BYTES: usize = 64 << 10;

/// Timeout for an NBD client to negotiate, and to read a reply. QEMU reads no replies during some operations, such as
/// saving a large device state.
pub const NBD_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Granularity of a disk's layers: the page size, and ext4's block size.
pub const DISK_BLOCK_BYTES: u64 = 4_096;

/// Maximum disk size. At two bits per block, the map of a fully written layer takes 256 MiB on disk.
pub const DISK_BYTES_MAX: u64 = 4 << 40;

/// The most discards that one grant admits. Grants count bytes, but a replay loads a chunk for each end of a discard.
pub(crate) const DISCARDS_PER_GRANT_MAX: u64 = 32;

/// Maximum number of frozen layers: one being read for a snapshot and one being folded. A third would mean that the
/// store cannot keep up.
pub const FROZEN_LAYERS_MAX: usize = 2;

/// Delay before retrying a failed fold.
pub const FOLD_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a guest read waits for a chunk before the VM is paused instead. It is short because a waiting read
/// prevents snapshots; a chunk from a peer takes tens of milliseconds.
pub const DEMAND_PATIENCE: Duration = Duration::from_secs(2);

/// How long a snapshot waits for a frozen layer to be folded. The guest runs meanwhile.
pub(crate) const DISK_FOLD_PATIENCE: Duration = Duration::from_millis(100);

/// How long a snapshot waits for a moment when no read is waiting for a chunk. The guest runs meanwhile.
pub const DISK_STILL_PATIENCE: Duration = Duration::from_millis(200);

/// A chunk that has been awaited for longer counts as unavailable, and no snapshot starts, because the pause would
/// last until it arrives. A chunk from a peer takes tens of milliseconds.
pub const DISK_WAIT_MAX: Duration = Duration::from_millis(100);

/// When reads of a slow source have prevented snapshots for this long, the next pause waits for them. A guess.
pub(crate) const DRAIN_AFTER: Duration = Duration::from_secs(5);

/// How long that pause waits before the read timeout is shortened: about 3 MiB at 10 Mbit/s, and well within
/// [`QMP_COMMAND_TIMEOUT`].
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the shortened read timeout lasts if no pause follows.
pub const HURRY_MAX: Duration = Duration::from_secs(1);

/// How often a waiting read checks its timeout.
pub const DEMAND_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Delay between attempts to fetch a chunk that the guest is waiting for.
pub const DEMAND_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The fetched chunks that a disk server keeps in memory: 16 MiB.
pub(crate) const RECENT_CHUNKS_MAX: usize = 256;

/// A reader counts as sequential after this many consecutive chunks. It is then served ahead by as many as it has
/// read, up to 2 MiB.
pub(crate) const READ_AHEAD_RUN_MIN: usize = 4;
pub(crate) const READ_AHEAD_CHUNKS_MAX: usize = 32;

/// The threads that read ahead. With two, one chunk is decoded while another is copied.
pub(crate) const READ_AHEAD_THREADS: usize = 2;

/// The most ranges of data that are listed for a raw image. They take 16 MiB of memory.
pub(crate) const IMAGE_RANGES_MAX: usize = 1 << 20;

/// The most ranges in one eviction, which fit into a control message.
pub(crate) const EVICTED_RANGES_MAX: usize = 1_024;

/// Bulk data consists of runs of at least the first size, which add up to the second in one layer. Less is not worth
/// opening a snapshot.
pub(crate) const BULK_RUN_BYTES_MIN: u64 = 1 << 20;
pub(crate) const BULK_LAYER_BYTES_MIN: u64 = 8 << 20;

/// The part of a disk that is searched at once for data to evict. Its map has one page, and is read without seeking.
pub(crate) const EVICTION_WINDOW_BYTES: u64 = 64 << 20;

/// The most such windows that one eviction searches.
pub(crate) const EVICTION_WINDOWS_MAX: u64 = 1_024;

/// The evicted bytes that are freed at once. A fold may have to wait for that.
pub(crate) const EVICTION_STEP_BYTES: u64 = 16 << 20;

/// The prefetch ends when the cache of a restored disk holds this much, or a quarter of the free space. The cache is
/// uncompressed, and the rest is read from the store on demand.
pub(crate) const PREFETCH_BYTES_MAX: u64 = 8 << 30;

/// The time until the prefetch begins. A restored guest needs the processors for its waiting clients.
pub(crate) const PREFETCH_DELAY: Duration = Duration::from_secs(1);

/// The prefetch rests this many times as long as a chunk took, so that it uses an eighth of a core and of the disk.
pub(crate) const PREFETCH_REST_FACTOR: u32 = 7;

/// Initial backoff of the prefetch after an unavailable chunk.
pub const PREFETCH_RETRY_MIN: Duration = Duration::from_millis(200);
/// Maximum backoff of the prefetch.
pub const PREFETCH_RETRY_MAX: Duration = Duration::from_secs(10);

/// Maximum connections from a disk server to the node, for its workers and its prefetch.
pub const BLOCK_CONNECTIONS_MAX: usize = 256;

/// Maximum idle connections that a disk server keeps for reuse.
pub const BLOCK_CONNECTIONS_IDLE_MAX: usize = 16;

/// Timeout for the node to return a chunk or an error.
pub const BLOCK_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the disk server to read a chunk from the socket.
pub const BLOCK_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum length of the reason why a chunk is unavailable.
pub const BLOCK_REASON_BYTES_MAX: usize = 1_024;

/// Maximum size of a control message between the node and a disk server.
pub const CONTROL_MESSAGE_BYTES_MAX: u32 = 64 << 10;

/// Timeout for a disk server's reply, including its startup.
pub const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a freeze, during which the guest is paused. It takes 0.1 ms; the rest allows for a server restart.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial backoff before restarting a disk server.
pub const RESTART_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Maximum backoff before restarting a disk server.
pub const RESTART_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The restart backoff is reset once a disk server has run for this long.
pub const RESTART_SETTLED: Duration = Duration::from_secs(5);

/// Seconds that QEMU waits for the server of an ISO to return before it pauses the VM.
pub const ISO_RECONNECT_SECONDS: u32 = 5;

/// The same for the disk's server. The wait must not end, because the guest would get an I/O error.
pub const DISK_RECONNECT_SECONDS: u32 = 365 * 86_400;

/// Maximum length of a Unix socket path. Linux's `sun_path` has 108 bytes, including the terminator.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Initial backoff before resuming a VM that a disk error paused.
pub const IO_RETRY_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff before resuming such a VM.
pub const IO_RETRY_MAX: Duration = Duration::from_secs(5);

/// Timeout of an image conversion, enough for a terabyte from a slow disk.
pub const CONVERT_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Maximum time without progress output from a conversion. It reports each percent, which takes nine minutes for a
/// terabyte at 20 MB/s.
pub const CONVERT_SILENCE_MAX: Duration = Duration::from_secs(15 * 60);

/// Maximum length of a line from the guest agent. The longest response is one base64-encoded [`AGENT_PART_BYTES`].
pub const AGENT_LINE_BYTES_MAX: usize = 1 << 20;

/// Bytes per read or write of a guest file. Both sides hold several copies of a part, and larger parts are barely
/// faster.
pub const AGENT_PART_BYTES: usize = 256 << 10;

/// Maximum stale lines to skip before an agent command fails. A restore leaves at most one per unanswered command,
/// and commands are sent one at a time.
pub const AGENT_STALE_LINES_MAX: usize = 64;

/// Timeout of an agent command. It normally takes milliseconds, but seconds in an emulated guest that was just
/// restored or has a slow disk.
pub const AGENT_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum interval for polling a guest program's status and output.
pub const AGENT_POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Bytes kept from the end of a guest program's standard error.
pub const GUEST_STDERR_BYTES_MAX: usize = 4 << 10;

/// Maximum total size of a guest program's arguments and environment. Linux allows 2 MiB.
pub const GUEST_ARGUMENTS_BYTES_MAX: usize = 128 << 10;

/// How far a guest's clock may be from the host's.
pub(crate) const CLOCK_TOLERANCE_MS: i64 = 250;

/// The lag at which the clock is corrected. The rest of the tolerance covers pauses during the correction.
pub(crate) const CLOCK_LAG_MS: i64 = 100;

/// Added to an absolute time, so that a delayed request is still a forward step. Within the tolerance.
pub(crate) const CLOCK_LEAD_MS: i64 = 150;

/// The largest relative step. A restore can replay one, which must leave the clock within the tolerance.
pub(crate) const CLOCK_RELATIVE_STEP_MS_MAX: i64 = 200;

/// A reading of the clock that takes longer is repeated: a tenth of the tolerance.
pub(crate) const CLOCK_ROUND_TRIP_MS: i64 = 25;

/// Readings per measurement, and steps per correction: a coarse one, a fine one and a spare.
pub(crate) const CLOCK_ATTEMPTS_MAX: u32 = 3;

/// Consecutive failed checks that raise a warning. One or two can be caused by a pause or a busy guest.
pub(crate) const CLOCK_FAILURES_MAX: u32 = 3;

/// How often the clock is read when pauses give no reason to. Each reading dirties guest memory.
pub(crate) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The least time between two checks, which leaves the agent time for other work.
pub(crate) const CLOCK_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Pauses per second beyond which corrections are limited.
pub(crate) const CLOCK_FREQUENT_PAUSES: u32 = 12;

/// The time between limited corrections, as a multiple of the time that the last one took.
pub(crate) const CLOCK_REST_FACTOR: u32 = 20;

/// The longest time between the corrections of a throttled guest. Each starts two programs, whose memory would take a
/// second of a slow link.
pub(crate) const CLOCK_THROTTLED_REST_MAX: Duration = Duration::from_secs(30);

/// How often a correction is retried in a guest that denies it. Each attempt starts several processes.
pub(crate) const CLOCK_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// How long a booting guest may lack an agent without a warning. Debian needs up to a minute under emulation.
pub(crate) const CLOCK_AGENT_GRACE: Duration = Duration::from_secs(90);

/// Spans in a clock's history, about 100 bytes each in [`DEVICE_HEADER_BYTES_MAX`]. A restore adds two.
pub(crate) const CLOCK_SPANS_MAX: usize = 64;

/// Lags that differ by no more than this share a span. Routine corrections stay well below it.
pub(crate) const CLOCK_SPAN_SPREAD_MS: i64 = 1_000;

/// How long the steps after a restore may take, apart from correcting the clock. The guest serves meanwhile.
pub const WAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum length of a line on the guest channel, in either direction.
pub const CHANNEL_LINE_BYTES_MAX: usize = 4 << 10;

/// Maximum lines queued for the guest. Further lines are dropped, because the guest is not reading.
pub const CHANNEL_LINES_WAITING_MAX: usize = 64;

/// Maximum input of a `run-in-guest` program, which is buffered in a file.
pub const COMMAND_INPUT_BYTES_MAX: u64 = 4 << 30;

/// The longest frame that the firewall passes: an Ethernet header and the largest IPv4 packet.
pub(crate) const FIREWALL_FRAME_BYTES_MAX: usize = 14 + 65_535;

/// Frames that wait for QEMU to read them. Further ones are dropped, as by a congested link.
pub(crate) const FIREWALL_QUEUE_BYTES_MAX: usize = 4 << 20;

/// Frames that wait for a checkpoint. Further ones are dropped, which slows the guest's senders down.
pub(crate) const FIREWALL_HELD_BYTES_MAX: usize = 4 << 20;

/// How long the thread that reads the guest's frames sleeps at most after activity. No new timer expires sooner.
pub(crate) const GATEWAY_DOZE_MS: u64 = 200;

/// How long the firewall relies on the host's addresses and routes before it reads them again.
pub(crate) const FIREWALL_ROUTES_AGE_MAX: Duration = Duration::from_secs(1);

/// The size of a routing table in text form. On a host with a larger one, a filtered guest opens no connection.
pub(crate) const FIREWALL_ROUTES_BYTES_MAX: u64 = 4 << 20;

/// The smallest disk read that waits while the guest is throttled. A database reads single pages, and read-ahead is
/// larger than this.
pub(crate) const HELD_READ_BYTES_MIN: u32 = 64 << 10;

/// How long those reads wait for a new quota, which bounds the wait if the VM's thread is busy.
pub(crate) const READ_QUOTA_LIFETIME: Duration = Duration::from_secs(1);

/// The chunks that queued trims may change between two checkpoints, and the steps in which they are zeroed.
pub(crate) const TRIM_PORTION_BYTES: u64 = 4 << 20;
pub(crate) const TRIM_PIECE_BYTES: u64 = 2 << 20;

/// The most that a checkpoint has of queued trims, because the last piece can exceed the portion.
pub(crate) const TRIMMED_BYTES_MAX: u64 = TRIM_PORTION_BYTES + TRIM_PIECE_BYTES;

/// The queued ranges from which a trim is done at once. Writes may split them into twice as many.
pub(crate) const QUEUED_TRIMS_MAX: usize = 1 << 18;

/// How long trims are still paced after the node has last polled the guest.
pub(crate) const TRIM_PACING_LIFETIME: Duration = Duration::from_secs(10);

/// The most pages in a sample of the guest's changes. Reading and compressing them takes under a millisecond.
pub(crate) const SAMPLED_PAGES_MAX: u64 = 96;

/// The guest's reads that the disk server lists for one checkpoint. The list fits into a control message, and hashing
/// its bytes takes some tens of milliseconds.
pub(crate) const LISTED_READS_MAX: usize = 1_024;
pub(crate) const LISTED_READ_BYTES_MAX: u64 = 32 << 20;

/// The most bytes of records in one request of a disk's stream. Credit keeps a request to about 1 MiB.
pub(crate) const STREAM_BYTES_MAX: usize = 16 << 20;

/// The blocks and the zeroed ranges that the node keeps for the next cut. No checkpoint has room for more.
pub(crate) const STREAM_BLOCKS_MAX: usize = 4_096;
pub(crate) const STREAM_RANGES_MAX: usize = 16_384;

/// How long a request of a disk's stream waits for the earlier ones, which another thread is reading.
pub(crate) const STREAM_ORDER_PATIENCE: Duration = Duration::from_secs(1);

/// The buffer with which the node reads a small request of a disk's stream in one call.
pub(crate) const STREAM_READ_BUFFER_BYTES: usize = 32 << 10;

/// The largest write that the reader of an NBD connection performs itself.
pub(crate) const NBD_INLINE_BYTES_MAX: usize = 64 << 10;

/// A file that was modified less than this long ago can change again without a new time of modification.
pub(crate) const MODIFICATION_TIME_STEP: Duration = Duration::from_millis(1_100);
