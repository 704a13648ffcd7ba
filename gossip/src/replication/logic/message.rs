//! Logic: the messages between replicators. They carry no part data; the driver sends that on [`Action::Serve`].
//!
//! [`Action::Serve`]: super::Action::Serve

use serde::{Deserialize, Serialize};
use sustain_mesh::placement::holdings::Fragment;
use sustain_proto::{NodeId, ServiceName, Signed, Term, bounded};

use super::catalog::{Catalog, Version};
use super::claims::{Buckets, Claim};
use super::part::Part;
use super::ranges::Ranges;
use crate::limits;

/// A request number, unique within one incarnation of a node.
pub type Request = u64;

/// A message between replicators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A summary of the sender's state. The receiver requests what it lacks and announces what it has that is newer.
    Digest {
        /// The newest catalog version of each branch.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::LINES_TOLD_MAX }>")]
        catalogs: Vec<(ServiceName, Version)>,
        /// The claim bucket hashes; `None` if the digest covers only catalogs.
        buckets: Option<Box<Buckets>>,
    },
    /// Requests the newest catalog of a branch.
    Get {
        /// The service.
        service: ServiceName,
        /// The branch's term.
        term: Term,
        /// The catalogs that the sender has, of any branch. Their entries need not be sent again.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::LINES_MAX }>")]
        known: Vec<Version>,
    },
    /// A catalog, or a page of it.
    Catalog(Box<Page>),
    /// No longer sent, and ignored. It keeps the numbers of the variants that follow.
    Claims {
        /// The claims.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::CLAIMS_MAX }>")]
        claims: Vec<Claim>,
        /// The buckets for which `claims` is complete. The receiver answers with its other or newer claims in them.
        differing: u64,
    },
    /// Requests bytes of a part.
    Ask {
        /// The request number.
        request: Request,
        /// The part.
        part: Part,
        /// The missing ranges; the peer may send any one subrange.
        missing: Ranges,
        /// The sender has found no other source for some time.
        is_stuck: bool,
    },
    /// The bytes of this range follow.
    Grant {
        /// The request being answered.
        request: Request,
        /// The range that follows.
        range: (u64, u64),
    },
    /// No bytes follow.
    Refuse {
        /// The request being answered.
        request: Request,
        /// The reason.
        why: Refusal,
    },
    /// Tells a waiting peer that more of a part is available.
    Have {
        /// The part.
        part: Part,
        /// The available ranges.
        ranges: Ranges,
    },
    /// Tells the primary what a node has synced.
    Report(Report),
    /// The primary has counted this report and no longer relies on earlier ones.
    Counted {
        /// The service.
        service: ServiceName,
        /// The branch's term.
        term: Term,
        /// The reporter's incarnation.
        life: u64,
        /// The report's number.
        number: u64,
        /// Entries up to this number are spread, so encoders may drop their complete packs.
        spread_to: u64,
    },
    /// Claims that may be new to the receiver.
    SignedClaims {
        /// The claims, each with its node's signature.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::CLAIMS_MAX }>")]
        claims: Vec<Signed<Claim>>,
        /// The buckets for which `claims` is complete. The receiver answers with its other or newer claims in them.
        differing: u64,
    },
}

/// A complete catalog or its changes since a known version, truncated to fit in a message.
///
/// The receiver combines the page with the entries that it knows. If fewer than `entries` result, it asks again and
/// gives the last received entry as its known version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The catalog, with only the entries of this page.
    pub catalog: Catalog,
    /// The total number of entries in the catalog.
    pub entries: u32,
    /// The version after which these entries were added; `None` if the page starts at the beginning.
    pub since: Option<Version>,
    /// The numbers of the entries of `since` that are still retained.
    pub kept: Ranges,
}

/// The reason for refusing a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The peer has none of the requested ranges.
    Lack {
        /// The ranges that it has.
        have: Ranges,
        /// Whether it expects more, in which case it will send a [`Message::Have`].
        is_coming: bool,
    },
    /// The peer has too many uploads in progress.
    Busy,
    /// Other nodes have the bytes, or soon will.
    Elsewhere {
        /// Those nodes.
        #[serde(deserialize_with = "bounded::list::<_, _, { limits::HINTS_MAX }>")]
        nodes: Vec<NodeId>,
    },
}

/// A node's acknowledgement of what it has synced of a branch. The primary counts only each node's newest report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The service.
    pub service: ServiceName,
    /// The branch's term.
    pub term: Term,
    /// The reporting node.
    pub node: NodeId,
    /// The node's incarnation, which increases with each start.
    pub life: u64,
    /// Increases with each report of this incarnation.
    pub number: u64,
    /// Whether the node holds complete packs. Otherwise it holds fragments, and complete copies only of unencoded
    /// packs.
    pub is_whole: bool,
    /// The node's fragment index.
    pub index: Option<Fragment>,
    /// All entries up to this number are synced; 0 means none.
    pub to: u64,
    /// Whether the node's storage limit keeps it from holding more.
    pub is_capped: bool,
}
