//! The bounds and intervals of the state machines.

use std::time::Duration;

/// The longest `idle-interval`, which is a created service's default.
pub const IDLE_INTERVAL_MS: u64 = 60_000;

/// How long snapshots continue after a client's input that the guest does not answer. A guess: a guest's kernel
/// accepts input within milliseconds, unless its buffers are full.
pub const UNANSWERED_MS: u64 = 2_000;

/// The intervals for which an idle service takes snapshots after a peer has come or gone: more than a branch may have
/// had in flight at its fork.
pub const UNSETTLED_INTERVALS: u64 = 5;

/// Disk writes without traffic are housekeeping up to this size between two snapshots. A guess.
pub const HOUSEKEEPING_BYTES_MAX: u64 = 1 << 20;

/// They are also housekeeping only if they pause for longer than this, and last no longer. Linux commits an ext4
/// journal every 5 s.
pub const HOUSEKEEPING_MS_MAX: u64 = 2_500;

/// The snapshots that housekeeping may cause per `idle-interval`, and in a row after a quiet time.
pub const HOUSEKEEPING_SNAPSHOTS: u64 = 1;

/// See [`HOUSEKEEPING_SNAPSHOTS`].
pub const HOUSEKEEPING_BURST: u64 = 3;

/// The longest that a guest runs undisturbed after a slow snapshot, before one that is due.
pub const PACE_REST_MS_MAX: u64 = 5_000;

/// The time for which snapshots may queue for the uplink before the primary takes fewer.
pub const PACE_QUEUE_MS: u64 = 1_000;

/// Snapshots that may always be on their way: one in transfer, and the next ready for it.
pub const PACE_WINDOW_MIN: usize = 2;

/// The longest that a snapshot waits for earlier ones to become durable.
pub const PACE_HOLD_MS_MAX: u64 = 60_000;

/// How often it checks whether they have.
pub const PACE_RECHECK_MS: u64 = 25;

/// Snapshots that the pacer counts as not durable. More make no difference to it.
pub const PACE_PENDING_MAX: usize = 1_024;

/// How long a bottleneck is reported after it has last delayed a snapshot, so that the status does not flicker.
pub const PACE_CAUSE_HELD_MS: u64 = 3_000;

/// A VM that exits within this time after a restore counts as a failure of its snapshot. A guess: long enough for a
/// guest that was saved during its shutdown to finish it.
pub const EARLY_EXIT: Duration = Duration::from_secs(10);

/// Failed restores of a snapshot, over all nodes, before an older one is restored. A single failure may be transient.
pub const FAILED_TRIES_MIN: u32 = 2;

/// The same while a reachable node has not voted, and so may not have tried. A guess.
pub const FAILED_TRIES_UNHEARD_MIN: u32 = 4;

/// The minimum gap between snapshots that a guest requests is the snapshot interval divided by this, so that they
/// cost at most a few times as much as the periodic ones. A guess.
pub const ASKED_GAP_SHARE: u32 = 4;

/// The lower bound of that gap: a snapshot itself takes tens of milliseconds.
pub const ASKED_GAP_MIN: Duration = Duration::from_millis(50);

/// The upper bound of that gap: the guest waits for it, and rarely asks where snapshots are infrequent.
pub const ASKED_GAP_MAX: Duration = Duration::from_secs(1);

/// Requests of a guest that may wait for a snapshot at a time.
pub const CHANNEL_WAITING_MAX: usize = 64;

/// The longest id of a guest's request, which is returned in the reply.
pub const CHANNEL_ID_BYTES_MAX: usize = 256;

/// How long a guest's request waits for its snapshot to be taken or to become durable. Without enough peers a
/// snapshot never becomes durable.
pub const CHANNEL_WAIT: Duration = Duration::from_secs(600);

/// How long a primary that has stepped down waits for the ballot of the move's target, before it takes the service
/// back. Clients wait meanwhile, so this is about the outage that repeating the move would cost them.
pub const MOVE_BALLOT_PATIENCE_MS: u64 = 2_000;

/// How long a demoted primary delays its shutdown for the peers to fetch its branch.
pub const MERGE_LEAVE_MS: u64 = 40_000;

/// The delay of a commit at which the guest is throttled. A reply waits up to half as long again, which leaves most of
/// two seconds for the request's share of the guest's time.
pub const BACKLOG_DELAY_MS: u64 = 250;

/// The backlog that a guest may always have: 0.3 s of a 10 Mbit/s uplink that serves two replicas.
pub const BACKLOG_BYTES_MIN: u64 = 192 << 10;

/// The backlog on the fastest link. A replica queues most of that while it syncs.
pub const BACKLOG_BYTES_MAX: u64 = 12 << 20;

/// The size of the changed chunks in the quorum's logs at which a guest's writes stop in disk mode. They slow down
/// from half of it on.
pub const DISK_COPIED_BYTES_MAX: u64 = 128 << 20;

/// The pause before each grant of writes when those chunks have reached three quarters of their limit.
pub const WRITE_PAUSE_MICROS: u64 = 4_000;

/// The least that a write in disk mode is admitted at once, and the size into which QEMU divides larger requests. QEMU
/// sends 16 requests at a time and takes turns among all, so a small write does not wait for whole large ones.
pub const WRITE_GRANT_BYTES_MIN: u64 = 32 << 10;

/// The newly changed memory for which a sample scans the page tables again, while the guest is throttled and otherwise.
/// A burst can exceed the window by this much.
pub const UNSCANNED_BYTES_THROTTLED: u64 = 32 << 10;

pub const UNSCANNED_BYTES_FREE: u64 = 384 << 10;

/// The most that changes between two such scans, however large the window is.
pub const UNSCANNED_BYTES_MAX: u64 = 2 << 20;

/// The time after which a throttled guest's sample is read again. Reading and encoding it takes up to a millisecond.
pub const REREAD_MS: u64 = 4;

/// The guest's processor time after which a sample is read again, while it is not throttled.
pub const UNSAMPLED_CPU_MS: u64 = 20;

/// The changed pages that make a checkpoint due, however well they compress: half of what fits into one, in log
/// format 1 and in format 2.
pub const CHANGED_BYTES_DUE: u64 = 8 << 20;

pub const CHANGED_2_BYTES_DUE: u64 = 32 << 20;

/// The chunks with changed pages that make a checkpoint due: half of what the primary keeps between two snapshots.
pub const CHANGED_CHUNKS_DUE: u64 = 2_048;

/// The tail of the quorum's logs from which the log leaves part of the link to snapshots, and the one at which it
/// leaves most. A replica is full at 64 MiB.
pub const TAIL_BYTES_CALM: u64 = 24 << 20;

pub const TAIL_BYTES_FULL: u64 = 56 << 20;

/// The copies in the quorum's logs from which the guest's reads wait for snapshots, and from which checkpoints make no
/// more. Snapshots carry those pages in full, and must arrive before the clients' own work has filled the logs.
pub const COPIED_BYTES_CALM: u64 = 96 << 20;

pub const COPIED_BYTES_MAX: u64 = 256 << 20;

/// The time between two checkpoints while reads wait for snapshots. Each pause completes the waiting reads.
pub const HELD_READS_CHECKPOINT_MS: u64 = 800;

/// The reads that make a checkpoint due on a slow link. They are taken to be copies, which only a checkpoint can tell.
pub const READ_BYTES_DUE: u64 = 1 << 20;

/// How long a guest runs unthrottled after its boot, unless it produces output.
pub const BOOT_AHEAD_MS: u64 = 120_000;

/// How long after a guest's last output its changes are still watched closely.
pub const CLIENT_RECENT_MS: u64 = 60_000;

/// The longest suspension of a guest. It exceeds the time that the largest checkpoint takes at 10 Mbit/s.
pub const SUSPENSION_MS_MAX: u64 = 60_000;

/// How long the status shows a throttle after its last effect.
pub const THROTTLE_SHOWN_MS: u64 = 2_000;

/// The pins that the nodes of a service share, and the releases that they remember. Both fit one report.
pub const SHARED_PINS_MAX: usize = 128;

/// The size of a node's encoded report of its pins, which must fit a control request.
pub const PIN_REPORT_BYTES_MAX: usize = 59 * 1024;

/// The encoded changes by which a quiet guest without recent clients may run ahead of its log: 0.8 s at 10 Mbit/s.
pub const UNATTENDED_BYTES_MAX: u64 = 1 << 20;

/// The time between the snapshots of an idle service whose checkpoints save its background work.
pub const LOGGED_IDLE_INTERVAL_MS: u64 = 600_000;
