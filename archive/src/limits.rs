//! The bounds of the archive.

use std::time::Duration;

/// How long a lease lasts without renewal. A successor waits this long for a node that died during an upload.
pub const LEASE: Duration = Duration::from_secs(120);

/// The time between two renewals of a lease.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The time between two looks at a lease that seems to have lapsed. A cancellation waits for it.
pub(crate) const LEASE_POLL: Duration = Duration::from_secs(1);

/// How long a cancelled upload tries to give up its lease.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest time between two looks at the archive, and thus before a failed upload is tried again.
pub(crate) const POLL_MS_MAX: u64 = 300_000;

/// The records of retentions in one archive, of which each cluster has about one.
pub(crate) const POLICIES_MAX: usize = 1_000;

/// The end of a pack that is read in one request. It has the directory of a pack with about 200 chunks.
pub(crate) const PACK_END_BYTES: u64 = 16 << 10;

/// How long a connection may take to open.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may transfer nothing.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an unused connection is kept.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long one operation may take with its retries: enough for the largest pack at the least rate of an upload.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(3 * 3_600);

/// How long the file system of a folder may answer nothing. A guess at the time that a sleeping NAS takes to wake.
pub const FOLDER_SILENCE_MAX: Duration = Duration::from_secs(30);

/// A write extends that time as if it had this rate, because some file systems answer nothing while they sync. A
/// guess at the speed of a slow USB stick.
pub(crate) const FOLDER_SYNC_BYTES_PER_SECOND: u64 = 1 << 20;

/// The time between two checks whether the file system answers, while an operation in a folder lasts.
pub(crate) const FOLDER_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two checks whether an abandoned operation in a folder has ended.
pub(crate) const FOLDER_ABANDONED_POLL: Duration = Duration::from_millis(20);

/// How often a request is repeated, with growing pauses. The next run continues after a longer outage.
pub(crate) const RETRIES_MAX: usize = 10;

/// The time after its first attempt within which a request is repeated.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(180);

/// The objects in one listing: five times the packs of the largest snapshot.
pub(crate) const OBJECTS_MAX: usize = 2_000_000;

/// The length of an object's name. Longer names belong to other programs, and are ignored.
pub(crate) const NAME_BYTES_MAX: usize = 400;

/// The objects that are deleted after one check of the lease. S3 takes this many in one request.
pub(crate) const DELETE_BATCH_MAX: usize = 1_000;

/// The size of an object that is not a pack.
pub(crate) const METADATA_BYTES_MAX: u64 = 16 << 20;

/// The part of a server's error document that is read.
pub(crate) const ERROR_BYTES_MAX: usize = 64 << 10;

/// The characters of one field of that document that are shown.
pub(crate) const ERROR_FIELD_CHARACTERS_MAX: usize = 300;

/// The time in which the uploads read a whole series back, if the rate below allows it.
pub(crate) const SCRUB_PERIOD_MS: u64 = 30 * 24 * 3_600_000;

/// The bytes per second that a series is read back with on average: about 5 % of a link with 20 Mbit/s.
pub(crate) const SCRUB_RATE_BYTES_MAX: u64 = 128 << 10;

/// The bytes that an upload reads back at least.
pub(crate) const SCRUB_BYTES_MIN: u64 = 1 << 20;

/// The time without uploads for which the next one makes up by reading more.
pub(crate) const SCRUB_BACKLOG_MS_MAX: u64 = 24 * 3_600_000;

/// The damaged objects that a series records. Later shares find the others again.
pub(crate) const DAMAGED_MAX: usize = 10_000;
