//! The bounds and intervals of the registry.

use std::time::Duration;

/// The maximum size of a service's settings. A fact with such settings still fits into one control frame.
pub const SETTINGS_BYTES_MAX: usize = 32 * 1024;

/// The maximum number of services that are active or deleted. An estimate: more than a node has memory for.
pub(super) const SERVICES_MAX: usize = 256;

/// The maximum number of services that a cluster ever creates. A purged one leaves about 500 bytes on each node.
pub(super) const RECORDS_MAX: usize = 65_536;

/// The maximum number of facts of one kind about one service: concurrent edits times cluster secrets.
pub(super) const HEADS_MAX: usize = 32;

/// The maximum number of nodes that ever edit one service.
pub(super) const AUTHORS_MAX: usize = 1_024;

/// The maximum number of keys that one service ever has.
pub(super) const KEYS_MAX: usize = 1_024;

/// The maximum number of secrets in one fact. Twice the limit of a key change, so that concurrent ones can merge.
pub(super) const SECRETS_MAX: usize = 2 * sustain_store::limits::SECRETS_MAX;

/// The number of cluster secrets, newest first, under which a node signs. There are two during a change.
pub(super) const SIGNERS_MAX: usize = 4;

/// The maximum number of authorities that a node without the cluster secret trusts.
pub(super) const AUTHORITIES_MAX: usize = 64;

/// The maximum size of a message, which leaves room for the frame around it.
pub(super) const MESSAGE_BYTES_MAX: usize = 60 * 1024;

/// The maximum number of fact hashes in a message.
pub(super) const HASHES_MAX: usize = 1_024;

/// The maximum number of pages of hashes that one pull reads: enough for two facts of every record.
pub(super) const PAGES_MAX: usize = 4 * RECORDS_MAX / HASHES_MAX;

/// The maximum size of a service's file.
pub(super) const FILE_BYTES_MAX: usize = 2 * HEADS_MAX * MESSAGE_BYTES_MAX;

/// How long a deleted service can be restored.
pub const GRACE_MS: u64 = 7 * 24 * 3_600_000;

/// How long a node must have known of a deletion before it purges the service. The time in the fact is not enough,
/// because the clock of the node that deleted it may have been far behind.
pub(super) const GRACE_SEEN_MS: u64 = GRACE_MS - 3_600_000;

/// The interval at which a node saves how long it has run since a deletion. A restart loses at most this much.
pub(super) const GRACE_STEP: Duration = Duration::from_secs(600);

/// How far a node's clock may be ahead of another member's when it purges an expired service.
pub(super) const CLOCK_LEAD_MAX_MS: u64 = 3_600_000;

/// The interval at which the files of the services are checked and, if damaged, written again.
pub(super) const FILE_CHECK: Duration = Duration::from_secs(3_600);

/// The timeout of one request. A request to pull includes the peer's own requests and a sync of its disk.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a failed exchange with a reachable peer is repeated.
pub(super) const RETRY: Duration = Duration::from_millis(500);

/// The interval of exchanges with one random peer, which repair lost notifications.
pub(super) const ANTI_ENTROPY: Duration = Duration::from_secs(30);

/// The interval at which waiting keys are activated and expired services are purged.
pub(super) const UPKEEP: Duration = Duration::from_secs(5);

/// How long a starting node waits for the remaining members once a majority has answered.
pub(super) const SETTLE_MAJORITY: Duration = Duration::from_millis(500);

/// How long a starting node waits for a majority.
pub(super) const SETTLE_ALONE: Duration = Duration::from_secs(3);

/// How long a starting node waits for a peer that is reachable but does not answer.
pub(super) const SETTLE_MAX: Duration = Duration::from_secs(15);

/// How long a deletion or a purge waits for the reachable members to finish it, before it reports them as behind.
pub(super) const REMOVAL_PATIENCE: Duration = Duration::from_secs(30);

/// The interval at which a condition is checked while a command or the start waits for it.
pub(super) const POLL: Duration = Duration::from_millis(50);
