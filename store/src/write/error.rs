//! Errors from pushing a snapshot.

use sustain_proto::human::Size;
use sustain_proto::{ManifestError, RegionName, ServiceName};

use crate::error::{ErrorKind, Fault, ReadError};

/// An error from a push. Nothing of the push remains.
#[derive(Debug, thiserror::Error)]
pub enum PushError {
    /// Another push of the service is in progress, or a rebase is being committed.
    #[error("another push of {service} is in progress, or a rebase is being committed")]
    Busy {
        /// The service.
        service: ServiceName,
    },
    /// Another process has ended the parent's generation, or has pushed a newer snapshot although this push relies on
    /// its parent being the newest.
    #[error("another process has pushed or rebased {service} concurrently")]
    Overtaken {
        /// The service.
        service: ServiceName,
    },
    /// A region was pushed twice.
    #[error("region {region} is given twice")]
    DuplicateRegion {
        /// The region.
        region: RegionName,
    },
    /// Changes were given for a region that the parent lacks or has in a different size.
    #[error("there is no earlier region {region} of this size to apply changes to")]
    NothingToContinue {
        /// The region.
        region: RegionName,
    },
    /// A region exceeds the maximum size, or has too many chunks for the index.
    #[error("region {region} has {}, at most {} are allowed", Size(*bytes), Size(*bytes_max))]
    RegionTooLarge {
        /// The region.
        region: RegionName,
        /// Its size.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The snapshot needs more packs than a manifest can list.
    #[error("{service} has too many packs in this generation for another snapshot: rebase it first")]
    TooManyPacks {
        /// The service.
        service: ServiceName,
    },
    /// The snapshot exceeds a limit of store format 1.
    #[error("{service} is too large for store format 1: upgrade the store with `snapctl upgrade`")]
    NeedsUpgrade {
        /// The service.
        service: ServiceName,
    },
    /// The regions have more data than a snapshot can hold.
    #[error(
        "{service} has {} of data, at most {} are allowed: divide it among services",
        Size(*bytes),
        Size(*bytes_max)
    )]
    TooMuchData {
        /// The service.
        service: ServiceName,
        /// The size of its regions without their holes.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The region's bytes cannot be read.
    #[error("could not read region {region}")]
    Source {
        /// The region.
        region: RegionName,
        /// The error from its source.
        source: std::io::Error,
    },
    /// The push has salvaged a damaged parent, and has not read all that was unreadable there.
    #[error("the damaged parts of region {region} were not read again")]
    Gaps {
        /// The region.
        region: RegionName,
    },
    /// An earlier ingest failed, so the snapshot is incomplete.
    #[error("an earlier region of this push failed")]
    Broken,
    /// The manifest exceeds a limit.
    #[error("the snapshot exceeds a limit")]
    Manifest(#[from] ManifestError),
    /// The index exceeds a limit.
    #[error("could not encode the snapshot's index")]
    Index(#[source] sustain_proto::CodecError),
    /// The parent cannot be read.
    #[error(transparent)]
    Parent(#[from] ReadError),
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl PushError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Busy { .. } | Self::Overtaken { .. } => ErrorKind::Busy,
            Self::DuplicateRegion { .. }
            | Self::NothingToContinue { .. }
            | Self::RegionTooLarge { .. }
            | Self::TooManyPacks { .. }
            | Self::NeedsUpgrade { .. }
            | Self::TooMuchData { .. }
            | Self::Manifest(_)
            | Self::Index(_) => ErrorKind::Refused,
            Self::Source { .. } | Self::Gaps { .. } | Self::Broken => ErrorKind::Failed,
            Self::Parent(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}
