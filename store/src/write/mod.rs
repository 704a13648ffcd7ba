//! The write path: turns the bytes of regions into packs and a manifest, and commits them as a snapshot.

pub(crate) mod base_table;
pub(crate) mod builder;
pub(crate) mod delta;
pub(crate) mod error;
pub(crate) mod files;
pub(crate) mod fold;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod generated;
pub(crate) mod ingest;
pub(crate) mod listing;
pub(crate) mod page_marks;
pub(crate) mod page_owners;
pub(crate) mod push;
pub(crate) mod request;
pub(crate) mod salvage;
pub(crate) mod source;
pub(crate) mod tree;
mod v1;

use std::sync::Arc;

use sustain_proto::ServiceName;

use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::packs::shelf::Shelf;
use delta::Parent;
use page_marks::MarkCache;

/// The state that consecutive pushes share.
#[derive(Debug)]
pub(crate) struct Writer {
    catalog: Arc<Catalog>,
    marks: Arc<MarkCache>,
    /// The last delta of each service, which its next push would otherwise have to load.
    recent: Shelf<ServiceName, Parent>,
}

impl Writer {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        let recent =
            Shelf::new(limits::RECENT_SERVICES_MAX..=limits::CACHED_SERVICES_MAX, limits::RECENT_CHUNKS_MAX);
        Self { catalog, marks: Arc::new(MarkCache::new()), recent }
    }
}
