//! The checkpoint log of a synchronous service: its entries, their replication and their storage.
//!
//! `docs/design/log.md` explains the protocol. Only [`LogFile`] performs I/O, through the store's `Disk` trait.

mod chain;
mod checkpoint;
mod entry;
mod file;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod limits;
mod piece;
mod protocol;
#[cfg(test)]
mod tests;

pub use chain::Chain;
pub use checkpoint::capture::{Capture, CaptureError};
pub use checkpoint::codec::CheckpointKey;
pub use checkpoint::overlay::{ChangedRegion, Changes, Overlay};
pub use checkpoint::pace::CheckpointPace;
pub use checkpoint::replay::{Base, ReplayError};
pub use entry::{Entry, Point, Position, Voter};
pub use file::LogFile;
pub use protocol::election::{Election, NoQuorum, Plan};
pub use protocol::leader::{Leader, VoterStatus};
pub use protocol::messages::{MessageError, Reply, Request, Standing, decode, encode};
pub use protocol::voters::Member;

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    use std::collections::BTreeMap;
    use std::io;
    use std::ops::Range;
    use std::path::{Path, PathBuf};

    use sustain_proto::wire::SnapshotSummary;
    use sustain_proto::{Held, NodeId, PackId, RegionName};
    use sustain_store::{RegionSource, ServiceKey};

    pub use crate::checkpoint::mirror::Mirror;
    pub use crate::checkpoint::sealed::Sealer;
    use crate::file::load_tail;
    pub use crate::protocol::election::Head;
    pub use crate::protocol::replica::{Approach, UnsavedTail};
    pub use crate::protocol::route::{Inbox, NamedAppend, Pass, Route, ToReplica};
    pub use crate::protocol::tails::TailSize;
    pub use crate::protocol::voters::WITNESS_SITE;
    use crate::{Capture, CaptureError, CheckpointKey, Leader, LogFile, Overlay, Request};

    /// A replica without a file, for simulators.
    #[cfg(feature = "testing")]
    #[derive(Debug)]
    pub struct MemoryReplica(crate::protocol::replica::Replica);

    #[cfg(feature = "testing")]
    impl MemoryReplica {
        /// Creates an empty replica. Another incarnation is another voter.
        #[must_use]
        pub const fn new(incarnation: u64) -> Self {
            Self(crate::protocol::replica::Replica::new(incarnation))
        }

        /// Answers a request as [`LogFile::handle`] does.
        pub fn handle(&mut self, request: &Request, held: &[SnapshotSummary]) -> crate::Reply {
            if let Some(record) = self.0.decide(request, held) {
                self.0.apply(record);
            }
            self.0.answer(request, held)
        }
    }

    #[cfg(feature = "testing")]
    impl Default for MemoryReplica {
        fn default() -> Self {
            Self::new(0)
        }
    }

    /// Finds the shortest replay that yields a snapshot. `held` lists the service's snapshots in this node's store.
    #[must_use]
    pub fn approach(file: &LogFile, snapshot: Held, held: &[SnapshotSummary]) -> Approach {
        file.replica.approach(snapshot, held)
    }

    /// The position at which a replica's log ends, unless one of the `held` snapshots is later than all of it.
    #[must_use]
    pub fn log_end(file: &LogFile, held: &[SnapshotSummary]) -> Option<crate::Position> {
        file.replica.unreplaced_end(held)
    }

    /// The checkpoints of a replica that none of the `held` snapshots has.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn unsaved_tail(file: &mut LogFile, held: &[SnapshotSummary]) -> io::Result<Option<UnsavedTail>> {
        file.loading(|replica| load_tail(replica.unsaved_tail(held)))
    }

    /// The [`unsaved_tail`] of a replica, if a request of a later primary would replace any of it.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn displaced_tail(
        file: &mut LogFile,
        request: &Request,
        held: &[SnapshotSummary],
    ) -> io::Result<Option<UnsavedTail>> {
        file.recover()?;
        file.loading(|replica| load_tail(replica.displaced_tail(request, held)))
    }

    /// Moves a replica's file to log format 3 with its next change. Earlier releases cannot read it afterwards.
    pub const fn allow_segments(file: &mut LogFile) {
        file.has_segments = true;
    }

    /// The file in which a replica has collected all pieces of a pack. It never changes, but may be removed.
    #[must_use]
    pub fn complete_pack(file: &LogFile, id: PackId) -> Option<PathBuf> {
        file.complete_pack(id)
    }

    /// The directory of such files for the replica at this path.
    #[must_use]
    pub fn packs_folder(log: &Path) -> PathBuf {
        crate::file::packs::folder_of(log)
    }

    /// Lets a key seal and open whole chunks. `packs` is the store's key with the same id.
    #[must_use]
    pub fn with_pack_key(mut key: CheckpointKey, packs: ServiceKey) -> CheckpointKey {
        key.packs = Some(packs);
        key
    }

    /// Like [`Overlay::commit`], and seals the whole chunks of a stream, which is log format 3. With `ends_pack`, the
    /// checkpoint completes the sealer's open pack.
    ///
    /// # Errors
    /// As for [`Overlay::commit`].
    pub fn commit_sealing(
        overlay: &mut Overlay,
        capture: Capture,
        key: &CheckpointKey,
        sealer: &mut Sealer,
        ends_pack: bool,
    ) -> Result<Vec<u8>, CaptureError> {
        overlay.commit_sealing(capture, key, Some((sealer, ends_pack)))
    }

    /// A capture in which no region has changed.
    #[must_use]
    pub fn unchanged_capture(overlay: &Overlay) -> Capture {
        Capture::unchanged(overlay)
    }

    /// Gives a capture a region's changes from a stream of writes: first the `zeroed` ranges of pages, and then
    /// `pages`. The overlay's changes will lack them. `has_ranges` allows log format 3.
    ///
    /// # Errors
    /// If the change is too large, or lies outside of the region.
    pub fn add_writes(
        capture: &mut Capture,
        overlay: &Overlay,
        name: &RegionName,
        pages: &BTreeMap<u64, Vec<u8>>,
        zeroed: &[Range<u64>],
        has_ranges: bool,
    ) -> Result<(), CaptureError> {
        capture.add_writes(overlay, name, pages, zeroed, has_ranges)
    }

    /// The restore point from which a takeover that replays after `from` fetches the log, for the replicas that lag.
    #[must_use]
    pub fn fetch_start(election: &crate::Election, from: &crate::Point) -> crate::Point {
        election.fetch_start(from)
    }

    /// The part of the log that a takeover fetches from another replica than the source in its plan.
    #[must_use]
    pub fn head(election: &crate::Election) -> Option<Head> {
        election.head()
    }

    /// The primary that has written the newest state, if only a witness among the replicas knows of that state.
    #[must_use]
    pub fn witnessed_primary(election: &crate::Election) -> Option<NodeId> {
        election.witnessed_primary()
    }

    /// Tells a leader which peers report a full, slow or broken disk, so that a witness substitutes for them.
    pub fn set_sick(leader: &mut Leader, nodes: Vec<NodeId>) {
        leader.need.sick = nodes;
    }

    /// The log that a majority of the voters keeps for lack of a later snapshot. None if no majority is connected.
    #[must_use]
    pub fn quorum_tail(leader: &Leader) -> Option<TailSize> {
        leader.quorum_tail()
    }

    /// Sets whether checkpoints may have log format 2. No capture may be in progress.
    pub fn allow_copies(overlay: &mut Overlay, is_allowed: bool) {
        overlay.allow_copies(is_allowed);
    }

    /// Keeps at most this many of the chunks that a stored snapshot has: those that have changed last.
    pub fn shrink_cache(overlay: &mut Overlay, chunks_max: usize) {
        overlay.shrink_cache(chunks_max);
    }

    /// Tells a capture which bytes of one of its regions the guest has read, so that it finds their copies.
    pub fn add_reads(
        capture: &mut Capture,
        name: &RegionName,
        source: &dyn RegionSource,
        ranges: &[Range<u64>],
    ) {
        capture.add_reads(name, source, ranges);
    }

    /// The size of the pages that the last checkpoint has copied, and the weight of the ranges that it has zeroed.
    #[must_use]
    pub const fn copied_bytes(overlay: &Overlay) -> u64 {
        overlay.copied_bytes as u64
    }

    /// Tells a leader the size of the pages that its next entry copies, which the encryption hides from it.
    pub const fn count_copies(leader: &mut Leader, bytes: u64) {
        leader.tails.add_copies(bytes);
    }

    /// The changed chunks that no stored snapshot has.
    #[must_use]
    pub fn unsaved_chunks(overlay: &Overlay) -> usize {
        overlay.unsaved_chunks()
    }

    /// Whether an idle guest has changed so much that a snapshot is due.
    #[must_use]
    pub fn is_large_for_idle_guest(overlay: &Overlay) -> bool {
        overlay.is_large_for_idle_guest()
    }

    /// The size that a checkpoint would give these pages of a region, which are listed with their offsets. A copy of
    /// an earlier page of that region counts in full.
    #[must_use]
    pub fn encoded_bytes(overlay: &Overlay, region: &str, pages: Vec<(u64, Vec<u8>)>) -> usize {
        overlay.encoded_bytes(region, pages)
    }

    /// Adds the entries of `next` to `request` and returns true, if one sync can serve both. The reply to the combined
    /// request then answers each of them.
    pub fn absorb(request: &mut Request, next: &Request) -> bool {
        request.absorb(next)
    }
}
