//! Logic: the inputs and outputs of the replicator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Held, NodeId, PackId, ServiceName, SnapshotId, Term, TermOrigin};

use super::catalog::{Catalog, Entry};
use super::claims::Claim;
use super::message::{Message, Request};
use super::part::Part;

/// An input to the replicator.
#[derive(Debug, Clone)]
pub enum Event {
    /// The time returned by [`Replicator::wakes_ms`](super::Replicator::wakes_ms) has come.
    Wake,
    /// Members are alive. Each comes with its failure domain label, which may be empty.
    Alive {
        /// The members.
        nodes: Vec<(NodeId, String)>,
    },
    /// A member is dead.
    Dead {
        /// The member.
        node: NodeId,
    },
    /// A member was permanently removed.
    Removed {
        /// The member.
        node: NodeId,
    },
    /// A node appears to know more: run anti-entropy with it now.
    Compare {
        /// The node.
        node: NodeId,
    },
    /// Sets the nodes that failed an audit. Their reports do not count towards durability.
    Doubted {
        /// All such nodes.
        nodes: BTreeSet<NodeId>,
    },
    /// This node is the service's primary, and its store retains these snapshots. All their packs are synced locally,
    /// except those in `lacking`.
    Retained {
        /// The service.
        service: ServiceName,
        /// The primary's term, which belongs to this node.
        term: Term,
        /// The number of node losses that the snapshots must survive (f).
        tolerance: u8,
        /// The standbys that must hold complete copies.
        warm: Vec<NodeId>,
        /// Term records in addition to those of the snapshots, including that of `term`.
        terms: BTreeMap<Term, Option<TermOrigin>>,
        /// Heads of other branches that were merged into this one or released.
        merged: BTreeSet<Held>,
        /// The snapshots. The replicator assigns `added`.
        entries: Vec<Entry>,
        /// Their packs that are damaged or missing, and must be downloaded from peers.
        lacking: BTreeSet<PackId>,
    },
    /// A message arrived.
    Message {
        /// The authenticated sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// Requested bytes were received, verified and written, but not yet synced.
    Fetched {
        /// The request.
        request: Request,
        /// The range received.
        range: (u64, u64),
        /// Whether the answer is complete.
        is_last: bool,
    },
    /// A request failed: the connection broke or timed out.
    Failed {
        /// The request.
        request: Request,
    },
    /// A request returned bytes that failed verification.
    Wrong {
        /// The request.
        request: Request,
    },
    /// A part is synced.
    Synced {
        /// The part.
        part: Part,
    },
    /// A stored part is damaged or missing, and must be downloaded again.
    Lost {
        /// The part.
        part: Part,
    },
    /// A part was built from other parts and written, but not yet synced.
    Made {
        /// The part.
        part: Part,
    },
    /// A part could not be built.
    NotMade {
        /// The part.
        part: Part,
    },
    /// An upload has finished or failed.
    Served {
        /// The receiver.
        to: NodeId,
        /// Its request.
        request: Request,
    },
}

/// An instruction to the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a message. Delivery is not guaranteed.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Upload a range of a part, from the part itself or from the complete pack; then deliver [`Event::Served`].
    Serve {
        /// The receiver.
        to: NodeId,
        /// Its request.
        request: Request,
        /// The part.
        part: Part,
        /// The byte range.
        range: (u64, u64),
    },
    /// Sync a part's file and directory; then deliver [`Event::Synced`].
    Sync {
        /// The part.
        part: Part,
    },
    /// Build a part from other parts, which are all present; then deliver [`Event::Made`].
    Make {
        /// The part.
        part: Part,
        /// The complete pack, or enough of its fragments.
        from: Vec<Part>,
    },
    /// Delete a part, synced or not. Later requests for it are not carried out.
    Drop {
        /// The part.
        part: Part,
    },
    /// Persist this node's claim before performing any later action.
    Keep {
        /// The claim.
        claim: Claim,
    },
    /// Persist a catalog before performing any later action, because parts that no catalog lists are dropped.
    /// Downloads and uploads need not wait, since nothing relies on them.
    Remember {
        /// The catalog.
        catalog: Arc<Catalog>,
    },
    /// On the primary: a snapshot's durability level has changed, or whether it survives the loss of the site.
    Level {
        /// The service.
        service: ServiceName,
        /// The snapshot.
        id: SnapshotId,
        /// The node losses that it survives in addition to this node's; `None` if the replicas cannot rebuild it.
        level: Option<usize>,
    },
    /// Delete a branch's catalog, because another branch covers it.
    Forget {
        /// The service.
        service: ServiceName,
        /// The branch's term.
        term: Term,
    },
    /// A node sent invalid data.
    Misbehaved {
        /// The node.
        node: NodeId,
        /// A description of the data.
        what: &'static str,
    },
    /// A catalog exceeds a limit, and is not published or not accepted.
    TooMuch {
        /// The service.
        service: ServiceName,
        /// The branch's term.
        term: Term,
        /// The items that exceed the limit.
        what: &'static str,
    },
}
