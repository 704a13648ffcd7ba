//! Checkpoints: the changed pages of a VM's regions, each encoded against its previous contents.

pub(crate) mod capture;
pub(crate) mod codec;
pub(crate) mod copies;
mod excerpts;
pub(crate) mod loose;
pub(crate) mod mirror;
pub(crate) mod overlay;
pub(crate) mod pace;
mod page_cache;
pub(crate) mod page_index;
mod pieces;
pub(crate) mod replay;
pub(crate) mod sealed;
mod streamed;
pub(crate) mod zeroed;
