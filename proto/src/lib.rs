//! Types shared by all sustain crates: ids, terms, manifests, indexes, wire messages, limits and their encoding.
//!
//! This crate has no I/O, clock, randomness or async code. Everything is a value or a pure function, so stores, nodes
//! and simulators can all use it.

pub mod address;
pub mod bounded;
pub mod checked_text;
pub mod limits;

mod codec;
mod forks;
mod former_keys;
mod fragment;
mod frame;
mod grid;
mod group_hasher;
mod groups;
mod guest;
mod hex;
pub mod human;
mod ids;
mod index;
pub mod join;
mod lineage;
mod lost;
mod manifest;
mod name;
mod pack_list;
pub mod partitions;
mod region_index;
mod roster;
mod span;
mod term;
mod versioned;
pub mod wire;

pub use codec::{CodecError, Format, decode, encode};
pub use forks::{Forks, Stored};
pub use former_keys::{FormerKey, former_keys, needed_keys, set_former_keys};
pub use fragment::{Cut, CutError, Piece, Sheet};
pub use frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, decode_frame, encode_frame};
pub use grid::{chunk_bytes_at, chunk_count, is_zero};
pub use group_hasher::GroupHasher;
pub use groups::{
    GROUP_VALUE_BYTES, GroupList, GroupListError, GroupValue, PieceRange, group_count, group_value,
};
pub use guest::{CpuTimes, DiskChange, PageQuota, ThrottleSetting, Work};
pub use hex::HexError;
pub use ids::{ChunkId, ChunkKey, ContentHash, FragmentId, IndexRoot, KeyId, NodeId, PackId, SnapshotId};
pub use index::SnapshotIndex;
pub use lineage::Lineage;
pub use lost::{Loss, LostChunks, SECTOR_BYTES, describe_markers, markers};
pub use manifest::{Held, Manifest, ManifestError, PackRef, Region, SnapshotKind};
pub use name::{NameError, PinName, RegionName, ServiceName};
pub use pack_list::{ListedPack, PackPage, PageSummary};
pub use region_index::RegionIndex;
pub use roster::{
    Admission, Details, DetailsError, Fact, Record, Removal, Signature, Signed, Statement, site_of,
};
pub use span::Span;
pub use term::{Term, TermOrigin};
pub use versioned::{BaseTree, Extension, ManifestV2, PackUse, PlacedChunk, StoreFormat, VersionedManifest};
pub use wire::WireError;
pub use wire::call::InputPart;
pub use wire::capability::{Capability, CapabilityReport, CapabilitySet};
