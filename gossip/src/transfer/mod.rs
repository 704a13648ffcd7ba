//! The transfer layer: moves verified bytes between this node's store and its peers.
//!
//! Data travels as *pieces* (packs or fragments) that are divided into fixed-size *groups*. A piece's *group list* is
//! verified against its id, and each group against the list, so no peer needs to be trusted. This layer executes and
//! serves single requests. Replication and recovery decide what to request.

pub(crate) mod download;
pub(crate) mod fan_out;
pub(crate) mod fetch;
pub(crate) mod in_flight;
pub(crate) mod list_cache;
pub(crate) mod queries;
pub(crate) mod serve;
pub(crate) mod upload;

use std::sync::Arc;

use sustain_proto::Piece;
use sustain_store::{Progress, Store};
use tokio::sync::Semaphore;

use crate::limits;
use in_flight::InFlight;
use list_cache::{ListCache, list_cache};
use sustain_mesh::membership::driver::Membership;
use sustain_mesh::net::Net;

/// A shared progress observer for a gather.
pub type SharedProgress = Arc<dyn Progress + Send + Sync>;

/// The state of the transfer layer.
pub(crate) struct Transfers {
    pub(crate) net: Arc<Net>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) store: Store,
    pub(crate) in_flight: InFlight,
    pub(crate) lists: ListCache<Piece>,
    /// Limits the bulk requests that are served concurrently.
    pub(crate) bulk_served: Semaphore,
}

impl Transfers {
    pub(crate) fn new(membership: Arc<Membership>, store: Store) -> Arc<Self> {
        Arc::new(Self {
            net: membership.net.clone(),
            membership,
            store,
            in_flight: InFlight::default(),
            lists: list_cache(),
            bulk_served: Semaphore::new(limits::BULK_SERVED_MAX),
        })
    }
}
