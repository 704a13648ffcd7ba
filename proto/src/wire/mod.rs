//! The messages that nodes exchange.
//!
//! There are three lanes, each its own QUIC connection so that none delays another: *control* (heartbeats, probes,
//! elections), *bulk* (manifests and packs) and *forward* (client TCP connections proxied to the primary). Every
//! message is one frame, and a request is answered by one [`Response`] on its stream. If raw bytes follow a frame,
//! the message gives their length.
//!
//! Decoding rejects lists that exceed their limits. [`Request::check`] and [`Response::check`] check all limits;
//! senders call them before encoding, receivers after decoding.

mod branches;
pub(crate) mod call;
pub(crate) mod capability;
mod error;
mod lifecycle;
mod message;
mod parts;
mod pieces;
mod service;
mod version;

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::{
    Fact, Forks, Held, NodeId, PackId, Piece, PieceRange, ServiceName, SnapshotId, Term, TermOrigin, bounded,
    limits,
};

pub use branches::{BranchReport, Cursor, HealthReport, Readiness, Resolution, RunRecord, View};
pub use call::{AnyRequest, Call, Reply};
pub use error::WireError;
use error::at_most;
pub use lifecycle::{Hardware, Lifecycle, PendingRestart, PowerState, SharedPin};
pub use message::Message;
pub use parts::{Ask, ByteRange, Denial, Granted};
pub use pieces::HeldFragments;
pub use service::{Ballot, Heartbeat, SnapshotSummary};
pub use version::{VERSIONS_ALPN, Versions, WIRE_VERSION, WIRE_VERSION_MIN};

/// The connection that carries a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Small, latency-sensitive messages.
    Control,
    /// Large transfers.
    Bulk,
    /// Proxied client traffic.
    Forward,
}

impl Lane {
    /// All lanes.
    pub const ALL: [Self; 3] = [Self::Control, Self::Bulk, Self::Forward];

    /// The maximum frame size on this lane.
    #[must_use]
    pub const fn frame_bytes_max(self) -> usize {
        match self {
            Self::Control => limits::CONTROL_FRAME_BYTES_MAX,
            Self::Forward => limits::FORWARD_FRAME_BYTES_MAX,
            Self::Bulk => limits::BULK_FRAME_BYTES_MAX,
        }
    }
}

/// A request to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Control: the sender has lost the primary and asks for a ballot.
    Poll {
        /// The service.
        service: ServiceName,
        /// The term whose heartbeats timed out; `None` if the sender never received one.
        lost: Option<Term>,
    },
    /// Control: the sender takes over the service.
    Claim {
        /// The service.
        service: ServiceName,
        /// The new term.
        term: Term,
        /// Its origin; `None` when the service starts for the first time.
        origin: Option<TermOrigin>,
    },
    /// Bulk: lists the snapshots of a service that the peer knows.
    Snapshots {
        /// The service.
        service: ServiceName,
    },
    /// Bulk: fetches a manifest.
    GetManifest {
        /// Its snapshot.
        id: SnapshotId,
    },
    /// Bulk: asks which of these packs the peer holds.
    HavePacks {
        /// At most [`limits::MESSAGE_PACKS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_PACKS_MAX }>")]
        ids: Vec<PackId>,
    },
    /// Bulk: fetches raw bytes of a pack.
    GetPack {
        /// The pack.
        id: PackId,
        /// Offset of the first byte, which lets an interrupted transfer resume.
        offset: u64,
        /// Bytes requested; fewer are sent if the pack ends. Partial reads take priority over complete packs.
        bytes: u64,
    },
    /// Forward: connect this stream to the service; raw bytes follow both ways.
    Connect {
        /// The service.
        service: ServiceName,
        /// The port inside the guest. Nodes may listen on different ports, but the guest port is the same everywhere.
        guest_port: NonZeroU16,
    },
    /// Bulk: fetches the group chaining values of these pieces.
    GetGroups {
        /// At most [`limits::MESSAGE_PIECES_MAX`], which have at most [`limits::MESSAGE_GROUPS_MAX`] groups.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_PIECES_MAX }>")]
        pieces: Vec<Piece>,
    },
    /// Bulk: fetches raw byte ranges of pieces.
    GetRanges {
        /// At most [`limits::MESSAGE_RANGES_MAX`], of at most [`limits::MESSAGE_RANGE_BYTES_MAX`] bytes together.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_RANGES_MAX }>")]
        ranges: Vec<PieceRange>,
    },
    /// Control: fetches the roster facts that the sender lacks.
    Roster {
        /// Salts the hashes, so that collisions cannot be precomputed.
        nonce: u64,
        /// A short hash of each fact that the sender has, at most [`limits::OUTLINE_FACTS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::OUTLINE_FACTS_MAX }>")]
        hashes: Vec<[u8; 8]>,
    },
    /// Bulk: fetches raw bytes of a retained pack or fragment for replication.
    Ask(Ask),
    /// Bulk: asks which fragments of these packs the peer holds.
    HaveFragments {
        /// At most [`limits::MESSAGE_PACKS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_PACKS_MAX }>")]
        ids: Vec<PackId>,
    },
    /// Bulk: fetches the fragment manifests of these packs.
    GetSheets {
        /// At most [`limits::MESSAGE_SHEETS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_SHEETS_MAX }>")]
        packs: Vec<PackId>,
    },
    /// Control: the primary of this term asks whether the peer can accept a handover.
    Favour {
        /// The service.
        service: ServiceName,
        /// The term.
        term: Term,
    },
    /// Control: asks the primary to hand the service over to a node.
    Move {
        /// The service.
        service: ServiceName,
        /// The node.
        to: NodeId,
    },
    /// Control: fetches the fork and merge history of a service.
    Forks {
        /// The service.
        service: ServiceName,
    },
    /// Control: asks the primary for the first snapshot that will contain all changes made so far.
    Mark {
        /// The service.
        service: ServiceName,
    },
    /// Control: starts or stops a copy of the service that runs alongside the primary.
    Copy {
        /// The service.
        service: ServiceName,
        /// Whether to stop the copy.
        is_to_end: bool,
    },
    /// Bulk: looks up the current id of a snapshot that a rebase has rewritten.
    Renamed {
        /// The old id.
        id: SnapshotId,
    },
}

impl Request {
    /// The lane that the request belongs on. It is refused on any other.
    #[must_use]
    pub const fn lane(&self) -> Lane {
        match self {
            Self::Poll { .. }
            | Self::Claim { .. }
            | Self::Roster { .. }
            | Self::Favour { .. }
            | Self::Move { .. }
            | Self::Forks { .. }
            | Self::Mark { .. }
            | Self::Copy { .. } => Lane::Control,
            Self::Connect { .. } => Lane::Forward,
            _ => Lane::Bulk,
        }
    }

    /// Checks the limits on lists and sizes.
    ///
    /// # Errors
    /// Names the limit that is exceeded.
    pub fn check(&self) -> Result<(), WireError> {
        match self {
            Self::HavePacks { ids } | Self::HaveFragments { ids } => check_packs(ids),
            Self::GetSheets { packs } => {
                at_most("packs", packs.len() as u64, limits::MESSAGE_SHEETS_MAX as u64)
            }
            Self::GetPack { offset, bytes, .. } => {
                at_most("bytes of offset", *offset, limits::PACK_BYTES_MAX)?;
                at_most("bytes of a pack", *bytes, limits::PACK_BYTES_MAX)
            }
            Self::GetGroups { pieces } => {
                at_most("pieces", pieces.len() as u64, limits::MESSAGE_PIECES_MAX as u64)
            }
            Self::GetRanges { ranges } => pieces::check_ranges(ranges),
            Self::Roster { hashes, .. } => {
                at_most("facts", hashes.len() as u64, limits::OUTLINE_FACTS_MAX as u64)
            }
            Self::Ask(ask) => ask.check(),
            Self::Poll { .. }
            | Self::Claim { .. }
            | Self::Snapshots { .. }
            | Self::GetManifest { .. }
            | Self::Favour { .. }
            | Self::Move { .. }
            | Self::Forks { .. }
            | Self::Mark { .. }
            | Self::Copy { .. }
            | Self::Renamed { .. }
            | Self::Connect { .. } => Ok(()),
        }
    }
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// To `Poll`.
    Ballot(Ballot),
    /// To `Claim`: the greatest term that the peer knows for the service. If it is greater than the
    /// claim's, the claimant yields.
    Claimed {
        /// The claimed term itself if the peer accepts it.
        greatest: Term,
    },
    /// To `Snapshots`.
    Snapshots {
        /// Newest last, at most [`limits::MESSAGE_SNAPSHOTS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_SNAPSHOTS_MAX }>")]
        list: Vec<SnapshotSummary>,
    },
    /// To `GetManifest`.
    Manifest {
        /// The encoded manifest.
        bytes: Vec<u8>,
    },
    /// To `HavePacks`: those that the peer holds.
    Having {
        /// Their ids.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_PACKS_MAX }>")]
        packs: Vec<PackId>,
    },
    /// To `GetPack`: the bytes follow, raw.
    Pack {
        /// The size of the complete pack. The requested range follows, truncated at the end of the pack.
        bytes: u64,
    },
    /// To `Connect`: raw bytes follow.
    Connected,
    /// The peer refuses the request.
    Refused {
        /// At most [`limits::MESSAGE_TEXT_BYTES_MAX`] bytes.
        reason: String,
    },
    /// To `GetGroups`: the values of all these groups follow, raw,
    /// [`GROUP_VALUE_BYTES`](crate::GROUP_VALUE_BYTES) each.
    Groups {
        /// The group count of each requested piece; 0 if the piece is missing or damaged.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_PIECES_MAX }>")]
        counts: Vec<u32>,
    },
    /// To `GetRanges`: the raw bytes of the available ranges follow in order.
    Ranges {
        /// Whether each requested range is available.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_RANGES_MAX }>")]
        here: Vec<bool>,
    },
    /// To `Roster`.
    Facts {
        /// At most [`limits::MESSAGE_FACTS_MAX`]; there may be more.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_FACTS_MAX }>")]
        facts: Vec<Fact>,
    },
    /// To `Ask`: the bytes follow, raw.
    Granted(Granted),
    /// To `Ask`: no bytes follow.
    Denied(Denial),
    /// To `HaveFragments`: those that the peer holds.
    Fragments {
        /// At most one entry per requested pack and fragment manifest.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_PACKS_MAX }>")]
        held: Vec<HeldFragments>,
    },
    /// To `GetSheets`.
    Sheets {
        /// The encoded fragment manifest of each requested pack; empty if it is missing.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_SHEETS_MAX }>")]
        sheets: Vec<Vec<u8>>,
    },
    /// To `Favour` and `Move`: the peer agrees.
    Agreed,
    /// To `Forks`. The history enforces its own limits.
    Forks(Box<Forks>),
    /// To `Mark`.
    Mark(Held),
    /// To `Renamed`: the service, and the id that the snapshot has now.
    Renamed(ServiceName, SnapshotId),
}

impl Response {
    /// A refusal, with the reason truncated to [`limits::MESSAGE_TEXT_BYTES_MAX`].
    #[must_use]
    pub fn refused(reason: impl Into<String>) -> Self {
        let mut reason = reason.into();
        let mut end = reason.len().min(limits::MESSAGE_TEXT_BYTES_MAX);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        reason.truncate(end);
        Self::Refused { reason }
    }

    /// Checks the limits on lists, sizes and texts.
    ///
    /// # Errors
    /// Names the limit that is exceeded.
    pub fn check(&self) -> Result<(), WireError> {
        match self {
            Self::Ballot(ballot) => {
                let failed = ballot.failed.len() as u64;
                at_most("failed snapshots", failed, limits::CONTROL_FAILED_MAX as u64)?;
                at_most("snapshots", ballot.snapshots.len() as u64, limits::CONTROL_SNAPSHOTS_MAX as u64)
            }
            Self::Having { packs } => check_packs(packs),
            Self::Snapshots { list } => {
                at_most("snapshots", list.len() as u64, limits::MESSAGE_SNAPSHOTS_MAX as u64)
            }
            Self::Manifest { bytes } => check_manifest(bytes),
            Self::Pack { bytes } => at_most("bytes of a pack", *bytes, limits::PACK_BYTES_MAX),
            Self::Refused { reason } => {
                at_most("bytes of a reason", reason.len() as u64, limits::MESSAGE_TEXT_BYTES_MAX as u64)
            }
            Self::Groups { counts } => {
                at_most("pieces", counts.len() as u64, limits::MESSAGE_PIECES_MAX as u64)?;
                let groups = counts.iter().map(|count| u64::from(*count)).sum();
                at_most("groups", groups, limits::MESSAGE_GROUPS_MAX as u64)
            }
            Self::Ranges { here } => at_most("ranges", here.len() as u64, limits::MESSAGE_RANGES_MAX as u64),
            Self::Facts { facts } => at_most("facts", facts.len() as u64, limits::MESSAGE_FACTS_MAX as u64),
            Self::Fragments { held } => pieces::check_held(held),
            Self::Sheets { sheets } => pieces::check_sheets(sheets),
            Self::Granted(granted) => granted.check(),
            Self::Denied(denial) => denial.check(),
            Self::Claimed { .. }
            | Self::Connected
            | Self::Agreed
            | Self::Forks(_)
            | Self::Mark(_)
            | Self::Renamed(..) => Ok(()),
        }
    }
}

fn check_packs(packs: &[PackId]) -> Result<(), WireError> {
    at_most("packs", packs.len() as u64, limits::MESSAGE_PACKS_MAX as u64)
}

fn check_manifest(manifest: &[u8]) -> Result<(), WireError> {
    at_most("bytes of a manifest", manifest.len() as u64, limits::MANIFEST_BYTES_MAX as u64)
}
