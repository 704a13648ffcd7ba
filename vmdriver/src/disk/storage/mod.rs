//! A disk's content on the host: a [`stack`] of copy-on-write layers over a [`base`].
//!
//! The disk server reads and writes it as a [`volume`]. The node reads a [`frozen`] state from the same files.

pub(crate) mod base;
pub(crate) mod description;
pub(crate) mod fetcher;
pub(crate) mod frozen;
pub(crate) mod image_map;
pub(crate) mod layer;
pub(crate) mod lazy;
mod map;
pub(crate) mod read_hold;
pub(crate) mod read_list;
pub(crate) mod read_timeout;
pub(crate) mod reserve;
pub(crate) mod stack;
mod summary;
pub(crate) mod trim_queue;
mod view;
pub(crate) mod volume;
