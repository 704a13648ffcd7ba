//! The write path: turns the bytes of regions into packs and a manifest, and commits them as a snapshot.

pub(crate) mod error;
pub(crate) mod ingest;
pub(crate) mod listing;
pub(crate) mod page_marks;
pub(crate) mod push;
pub(crate) mod recent;
pub(crate) mod request;
pub(crate) mod source;

use std::sync::Arc;

use crate::limits;
use crate::state::catalog::Catalog;
use page_marks::MarkCache;
use recent::PushCache;

/// The state that consecutive pushes share.
#[derive(Debug)]
pub(crate) struct Writer {
    catalog: Arc<Catalog>,
    marks: MarkCache,
    push_cache: PushCache,
}

impl Writer {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, marks: MarkCache::new(limits::MARKED_CHUNKS_MAX), push_cache: PushCache::default() }
    }
}
