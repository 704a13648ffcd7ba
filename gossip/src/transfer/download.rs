//! Executes one order at one peer: downloads group lists, or a sequence of groups on one stream.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;

use quinn::RecvStream;
use sustain_base::error_chain;
use sustain_mesh::error::ErrorKind;
use sustain_mesh::net::exchange::Exchange;
use sustain_mesh::net::peer_score::Violation;
use sustain_mesh::net::pump;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{GROUP_VALUE_BYTES, GroupList, NodeId, PackRef, Piece, PieceRange, group_count};
use sustain_store::{GroupReceiver, ImportError, PackBuilder, Received};
use tokio::sync::mpsc;

use crate::limits;
use crate::transfer::SharedProgress;
use crate::transfer::Transfers;

/// Identifies an order within one plan.
pub(crate) type OrderId = u64;

/// An event of a download.
pub(crate) enum Event {
    /// The next list of an order arrived.
    Listed(OrderId, Piece, GroupList),
    /// Pieces were opened for receiving.
    Opened {
        receivers: Vec<Arc<GroupReceiver>>,
        /// Packs that are already complete.
        here: Vec<PackRef>,
    },
    /// The next groups of an order, with these sizes, were verified and written.
    Received(OrderId, Vec<u64>),
    /// The peer lacks the piece, or its copy is damaged.
    Absent(OrderId, NodeId, Piece),
    /// The peer sent invalid data.
    Invalid(NodeId, Piece, Violation),
    /// An order ended, with the reason if it failed.
    Ended(OrderId, Option<String>),
    /// These pieces were synced to disk.
    Stored(Vec<Piece>),
    /// The local store failed.
    Store(ErrorKind, Box<dyn Error + Send + Sync>),
}

impl Event {
    pub(crate) fn store_failure(error: ImportError) -> Self {
        Self::Store(error.kind().into(), Box::new(error))
    }
}

/// The context that the tasks of one download share.
#[derive(Clone)]
pub(crate) struct Downloader {
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) progress: SharedProgress,
}

/// The destination of received groups.
#[derive(Clone)]
pub(crate) enum Target {
    /// A pack.
    Pack(Arc<GroupReceiver>),
    /// A fragment from which a pack is rebuilt.
    Fragment {
        /// The builder of the pack.
        builder: Arc<PackBuilder>,
        /// The index of the fragment.
        index: u8,
        /// The fragment's group list.
        list: Arc<GroupList>,
    },
    /// None: the groups are only verified against this list.
    VerifyOnly(Arc<GroupList>),
}

impl Target {
    fn group_bytes(&self, group: usize) -> usize {
        match self {
            Self::Pack(receiver) => receiver.group_bytes(group),
            Self::Fragment { list, .. } | Self::VerifyOnly(list) => {
                let range = list.range(group);
                (range.end - range.start) as usize
            }
        }
    }

    fn write(&self, group: usize, bytes: &[u8]) -> Result<Received, Event> {
        match self {
            Self::Pack(receiver) => receiver.write(group, bytes).map_err(Event::store_failure),
            Self::Fragment { builder, index, .. } => {
                let written = builder.write(*index, group, bytes);
                written.map_err(|error| Event::Store(error.kind().into(), Box::new(error)))
            }
            Self::VerifyOnly(list) if list.verify(group, bytes) => Ok(Received::New),
            Self::VerifyOnly(_) => Ok(Received::Wrong),
        }
    }
}

/// A range of groups to request, and its destination.
pub(crate) struct Wanted {
    pub(crate) piece: Piece,
    pub(crate) target: Target,
    pub(crate) groups: Range<usize>,
}

impl Wanted {
    fn range(&self) -> PieceRange {
        let bytes = self.groups.clone().map(|group| self.target.group_bytes(group) as u64).sum();
        PieceRange {
            piece: self.piece,
            offset: self.groups.start as u64 * sustain_proto::limits::GROUP_BYTES,
            bytes,
        }
    }
}

/// A batch of received groups, on its way to the writer.
struct Batch {
    wanted: usize,
    first: usize,
    bytes: Vec<u8>,
}

impl Downloader {
    /// Returns a downloader and the receiver of its events.
    pub(crate) fn new(transfers: &Arc<Transfers>, progress: SharedProgress) -> (Self, mpsc::Receiver<Event>) {
        let (events, inbox) = mpsc::channel(limits::GATHER_EVENTS_MAX);
        (Self { transfers: transfers.clone(), events, progress }, inbox)
    }

    /// Reports an event. Drops it if the receiver has finished.
    pub(crate) async fn report_event(&self, event: Event) {
        let _ = self.events.send(event).await;
    }

    /// Requests group lists. Reports each list, then the end of the order.
    pub(crate) async fn lists(self, id: OrderId, peer: NodeId, pieces: Vec<(Piece, u64)>) {
        let outcome = self.fetch_lists(id, peer, &pieces).await;
        self.report_event(Event::Ended(id, outcome.err())).await;
    }

    async fn fetch_lists(&self, id: OrderId, peer: NodeId, pieces: &[(Piece, u64)]) -> Result<(), String> {
        let request = Request::GetGroups { pieces: pieces.iter().map(|(piece, _)| *piece).collect() };
        let (answer, mut stream) = self.ask(peer, &request).await?;
        let counts = match answer {
            Response::Groups { counts } if counts.len() == pieces.len() => counts,
            _ => return Err(self.unexpected_response(peer, &request)),
        };
        for ((piece, bytes), count) in pieces.iter().zip(counts) {
            if count == 0 {
                self.report_event(Event::Absent(id, peer, *piece)).await;
                continue;
            }
            if count as usize != group_count(*bytes) {
                // The peer's pack may be truncated on its disk.
                self.report_event(Event::Invalid(peer, *piece, Violation::CorruptData)).await;
                return Ok(());
            }
            let room = count as usize * GROUP_VALUE_BYTES;
            let (raw, end) = pump::fill(&mut stream, room, self.transfers.net.stall_timeout()).await;
            end.map_err(|error| error_chain(&error))?;
            let values = raw.as_chunks::<GROUP_VALUE_BYTES>().0.to_vec();
            match GroupList::check(*piece.root(), *bytes, values) {
                Ok(list) => self.report_event(Event::Listed(id, *piece, list)).await,
                Err(_) => {
                    self.report_event(Event::Invalid(peer, *piece, Violation::InvalidList)).await;
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Requests groups. Reports them as they arrive, then the end of the order.
    pub(crate) async fn groups(self, id: OrderId, peer: NodeId, wanted: Vec<Wanted>) {
        let outcome = self.fetch_groups(id, peer, wanted).await;
        self.report_event(Event::Ended(id, outcome.err())).await;
    }

    async fn fetch_groups(&self, id: OrderId, peer: NodeId, wanted: Vec<Wanted>) -> Result<(), String> {
        let request = Request::GetRanges { ranges: wanted.iter().map(Wanted::range).collect() };
        let (answer, mut stream) = self.ask(peer, &request).await?;
        let here = match answer {
            Response::Ranges { here } if here.len() == wanted.len() => here,
            _ => return Err(self.unexpected_response(peer, &request)),
        };
        for (wanted, _) in wanted.iter().zip(&here).filter(|(_, here)| !**here) {
            self.report_event(Event::Absent(id, peer, wanted.piece)).await;
        }
        // The plan removes all groups of an absent piece from the order, so they must not be reported.
        let absent: Vec<Piece> =
            wanted.iter().zip(&here).filter(|(_, here)| !**here).map(|(wanted, _)| wanted.piece).collect();
        let wanted = Arc::new(wanted);
        let (batches, filled) = mpsc::channel(limits::PACK_BUFFERS);
        let (writer, targets) = (self.clone(), wanted.clone());
        let writing =
            self.transfers.net.tasks.blocking(move || writer.write(id, peer, &targets, &absent, filled));
        let outcome = self.read(&mut stream, &wanted, &here, batches).await;
        writing.await.map_err(|_| "the store operation was interrupted".to_owned())?;
        outcome
    }

    /// Reads the ranges that the peer has, in batches of groups.
    async fn read(
        &self,
        stream: &mut RecvStream,
        wanted: &[Wanted],
        here: &[bool],
        batches: mpsc::Sender<Batch>,
    ) -> Result<(), String> {
        let stall = self.transfers.net.stall_timeout();
        for (number, target) in wanted.iter().enumerate().filter(|(number, _)| here[*number]) {
            let mut first = target.groups.start;
            while first < target.groups.end {
                let last = target.groups.end.min(first + limits::GROUPS_AT_ONCE);
                let room = (first..last).map(|group| target.target.group_bytes(group)).sum();
                let (bytes, end) = pump::fill(stream, room, stall).await;
                // Sending fails if the writer has stopped on an error, which it has reported.
                if batches.send(Batch { wanted: number, first, bytes }).await.is_err() {
                    return Ok(());
                }
                end.map_err(|error| error_chain(&error))?;
                first = last;
            }
        }
        Ok(())
    }

    /// Verifies and writes batches. Stops at the first group that is corrupt or cannot be written.
    fn write(
        &self,
        id: OrderId,
        peer: NodeId,
        wanted: &[Wanted],
        absent: &[Piece],
        mut batches: mpsc::Receiver<Batch>,
    ) {
        while let Some(batch) = batches.blocking_recv() {
            let Wanted { piece, target, .. } = &wanted[batch.wanted];
            let group_bytes = |group| target.group_bytes(group);
            let (came, rejected) = write_groups(batch.first, &batch.bytes, group_bytes, |group, bytes| {
                target.write(group, bytes)
            });
            if !absent.contains(piece) && !came.is_empty() {
                let _ = self.events.blocking_send(Event::Received(id, came));
            }
            if let Some(rejected) = rejected {
                let _ = self.events.blocking_send(match rejected {
                    Rejected::Mismatch => Event::Invalid(peer, *piece, Violation::CorruptData),
                    Rejected::Store(failure) => failure,
                });
                return;
            }
        }
    }

    async fn ask(&self, peer: NodeId, request: &Request) -> Result<(Response, RecvStream), String> {
        let net = &self.transfers.net;
        net.request_stream(peer, request, net.request_timeout()).await.map_err(|error| error_chain(&error))
    }

    fn unexpected_response(&self, peer: NodeId, request: &Request) -> String {
        Exchange::new(peer, request).unexpected_response(&self.transfers.net).to_string()
    }
}

/// The reason why [`write_groups`] stopped early.
pub(crate) enum Rejected<E> {
    /// A group does not match its hash.
    Mismatch,
    /// The local store failed.
    Store(E),
}

/// Splits `bytes` into groups, starting with group `first`, and passes each to `write`, which verifies it.
///
/// Returns the sizes of the accepted groups. An incomplete group at the end cannot be verified and is discarded.
pub(crate) fn write_groups<E>(
    first: usize,
    mut bytes: &[u8],
    group_bytes: impl Fn(usize) -> usize,
    write: impl Fn(usize, &[u8]) -> Result<Received, E>,
) -> (Vec<u64>, Option<Rejected<E>>) {
    let mut sizes = Vec::with_capacity(limits::GROUPS_AT_ONCE);
    for group in first.. {
        let next = bytes.split_at_checked(group_bytes(group)).filter(|(head, _)| !head.is_empty());
        let Some((head, rest)) = next else { break };
        match write(group, head) {
            Ok(Received::New | Received::Known) => sizes.push(head.len() as u64),
            Ok(Received::Wrong) => return (sizes, Some(Rejected::Mismatch)),
            Err(error) => return (sizes, Some(Rejected::Store(error))),
        }
        bytes = rest;
    }
    (sizes, None)
}
