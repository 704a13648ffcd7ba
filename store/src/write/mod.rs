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

use crate::state::catalog::Catalog;
use page_marks::MarkCache;
use recent::Recents;

/// The state that consecutive pushes share.
#[derive(Debug)]
pub(crate) struct Writer {
    catalog: Arc<Catalog>,
    marks: MarkCache,
    recents: Recents,
}

impl Writer {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, marks: MarkCache::default(), recents: Recents::default() }
    }
}
