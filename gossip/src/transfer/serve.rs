//! Answers peers that gather: lists of groups, and ranges of pieces.

use std::ops::Range;
use std::sync::Arc;

use quinn::SendStream;
use sustain_proto::wire::{Lane, Response};
use sustain_proto::{GroupList, NodeId, PackId, Piece, PieceRange, group_count};
use sustain_store::{FragmentError, Fragments, Store, error_chain};
use tokio::sync::mpsc;

use crate::limits;
use crate::net::frames;
use crate::net::pump::{self, Filled, PumpError, ReadAt, ReadFailure};
use crate::net::quic::STREAM_ABANDONED;
use crate::net::responder::respond;
use crate::transfer::Transfers;
use crate::transfer::list_cache::GroupValues;

/// Parts of packs go before everything else on their connection, which has 0.
const PART_PRIORITY: i32 = 1;

/// Bytes of a piece, if it is here.
fn piece_bytes(store: &Store, piece: &Piece) -> Option<u64> {
    match piece {
        Piece::Pack(id) => store.pack_bytes(id),
        // One that is held, not one that would have to be made.
        Piece::Fragment(id) => Some(fragments(store)?.open(id).ok()?.bytes()),
    }
}

/// The fragments of this node, which its depot has open.
fn fragments(store: &Store) -> Option<Fragments> {
    store.look_at_fragments().ok().flatten()
}

pub(crate) async fn get_groups(
    transfers: &Arc<Transfers>,
    peer: NodeId,
    pieces: Vec<Piece>,
    send: &mut SendStream,
) {
    let known = transfers.clone();
    let Ok(lists) = transfers.net.tasks.blocking(move || make_lists(&known, &pieces)).await else { return };
    let lists = match lists {
        Ok(lists) => lists,
        Err(reason) => return respond(Lane::Bulk, send, &Response::refused(reason)).await,
    };
    let counts = lists.iter().map(|list| list.as_ref().map_or(0, |list| list.len() as u32)).collect();
    if !header(transfers, &Response::Groups { counts }, send).await {
        return;
    }
    for list in lists.into_iter().flatten() {
        if let Err(error) = pump::write_all(
            (&mut *send, &transfers.net.uplink),
            list.as_flattened(),
            transfers.net.stall_timeout(),
        )
        .await
        {
            tracing::debug!(peer = %peer.short(), error = error_chain(&error), "lists of groups were not sent");
            return;
        }
    }
    // Fails only on a stream that is finished already.
    let _ = send.finish();
}

/// The lists of these pieces; none for one that is not here, or is damaged here. What is too much is refused before
/// anything is read.
fn make_lists(transfers: &Transfers, pieces: &[Piece]) -> Result<Vec<Option<GroupValues>>, String> {
    let bytes = |piece: &Piece| piece_bytes(&transfers.store, piece);
    let groups: usize = pieces.iter().filter_map(bytes).map(group_count).sum();
    if groups > sustain_proto::limits::MESSAGE_GROUPS_MAX {
        return Err(format!("the pieces have {groups} groups together"));
    }
    Ok(pieces.iter().map(|piece| bytes(piece).and_then(|bytes| list(transfers, *piece, bytes))).collect())
}

fn list(transfers: &Transfers, piece: Piece, bytes: u64) -> Option<GroupValues> {
    if let Some(values) = transfers.lists.get(&piece) {
        return Some(values);
    }
    let id = match piece {
        Piece::Pack(id) => id,
        // The list of one is kept with it, and is checked when it is opened.
        Piece::Fragment(id) => {
            let reader = fragments(&transfers.store)?.open(&id).ok()?;
            let values = reader.groups().values();
            // One of a single group is worth none, but is asked for by mistake at most.
            return Some(Arc::new(if values.is_empty() { vec![*id.as_bytes()] } else { values.to_vec() }));
        }
    };
    let values = match transfers.store.pack_groups(id) {
        Ok(values) => values,
        Err(error) => {
            tracing::debug!(pack = %id.short(), error = error_chain(&error), "a pack could not be read for a peer");
            return None;
        }
    };
    if group_count(bytes) > 1 && GroupList::check(*piece.root(), bytes, values.clone()).is_err() {
        // It stays where it is: single chunks of it may be sound, and who needs one asks for that alone.
        tracing::warn!(pack = %id, "a pack is damaged here: `snapctl verify` or the next scrubbing sets it aside");
        return None;
    }
    let values = Arc::new(values);
    transfers.lists.put(piece, values.clone());
    Some(values)
}

/// The list of a piece that is sound here.
pub(crate) fn checked_list(transfers: &Transfers, piece: Piece) -> Option<GroupList> {
    let bytes = piece_bytes(&transfers.store, &piece)?;
    if group_count(bytes) == 1 {
        return GroupList::single(*piece.root(), bytes);
    }
    let values = list(transfers, piece, bytes)?;
    GroupList::check(*piece.root(), bytes, values.to_vec()).ok()
}

pub(crate) async fn get_ranges(
    transfers: &Transfers,
    peer: NodeId,
    ranges: Vec<PieceRange>,
    send: &mut SendStream,
) {
    let store = transfers.store.clone();
    let looked = transfers.net.tasks.blocking(move || {
        let is_here = |range: &PieceRange| {
            let bytes = piece_bytes(&store, &range.piece);
            bytes.is_some_and(|bytes| range.offset.saturating_add(range.bytes) <= bytes)
        };
        let here: Vec<bool> = ranges.iter().map(is_here).collect();
        (ranges, here)
    });
    let Ok((mut ranges, here)) = looked.await else { return };
    let mut is_here = here.iter();
    ranges.retain(|_| is_here.next().copied().unwrap_or(false));
    if !header(transfers, &Response::Ranges { here }, send).await {
        return;
    }
    let (buffers, mut filled) = mpsc::channel::<Filled>(limits::PACK_BUFFERS);
    let store = transfers.store.clone();
    // Ends by itself when this future is dropped: then nobody takes the buffers.
    drop(transfers.net.tasks.blocking(move || read(&store, &ranges, &buffers)));
    match pump::write_filled((&mut *send, &transfers.net.uplink), &mut filled, transfers.net.stall_timeout())
        .await
    {
        // Fails only on a stream that is finished already.
        Ok(()) => drop(send.finish()),
        Err(error) => {
            // A peer that has it from elsewhere takes no more.
            tracing::debug!(peer = %peer.short(), error = error_chain(&error), "ranges were not sent");
            if !matches!(error, PumpError::Stream(_)) {
                // What was sent must not look whole. Fails only on a closed stream.
                let _ = send.reset(STREAM_ABANDONED);
            }
        }
    }
}

fn read(store: &Store, ranges: &[PieceRange], buffers: &mpsc::Sender<Filled>) {
    for range in ranges {
        let part = range.offset..range.offset.saturating_add(range.bytes);
        let done = match open(store, range.piece) {
            Ok(read) => pump::read_all(&*read, part, buffers),
            Err(error) => {
                let _ = buffers.blocking_send(Err(error));
                false
            }
        };
        if !done {
            return;
        }
    }
}

fn open(store: &Store, piece: Piece) -> Result<Box<ReadAt<'static>>, ReadFailure> {
    match piece {
        Piece::Pack(id) => {
            let reader = store.read_pack(id)?;
            Ok(Box::new(move |at, buffer| Ok(reader.read_at(at, buffer)?)))
        }
        Piece::Fragment(id) => {
            let absent = || FragmentError::NotFound { id };
            let reader = store.look_at_fragments()?.ok_or_else(absent)?.open(&id)?;
            Ok(Box::new(move |at, buffer| Ok(reader.read_at(at, buffer)?)))
        }
    }
}

/// Writes an answer that raw bytes follow.
async fn header(transfers: &Transfers, response: &Response, send: &mut SendStream) -> bool {
    let write = frames::write(send, response, Lane::Bulk.frame_bytes_max());
    matches!(tokio::time::timeout(transfers.net.request_timeout(), write).await, Ok(Ok(())))
}

pub(crate) async fn get_pack(
    transfers: &Transfers,
    peer: NodeId,
    id: PackId,
    part: Range<u64>,
    send: &mut SendStream,
) {
    let store = transfers.store.clone();
    // Single parts are sound where the whole is not: who asks for one checks it.
    let reader = match transfers.net.tasks.blocking(move || store.read_remains(id)).await {
        Ok(Ok(reader)) if part.start <= reader.len() => reader,
        Ok(Ok(reader)) => {
            let reason = format!("pack {} has {} bytes, not {}", id.short(), reader.len(), part.start);
            return respond(Lane::Bulk, send, &Response::refused(reason)).await;
        }
        Ok(Err(error)) => return respond(Lane::Bulk, send, &Response::refused(error_chain(&error))).await,
        Err(_) => return,
    };
    let header = Response::Pack { bytes: reader.len() };
    let write = frames::write(send, &header, Lane::Bulk.frame_bytes_max());
    if !matches!(tokio::time::timeout(transfers.net.request_timeout(), write).await, Ok(Ok(()))) {
        return;
    }
    if part.end < reader.len() {
        // A guest waits for it, while whole packs are fetched for later. Fails only on a closed stream.
        let _ = send.set_priority(PART_PRIORITY);
    }
    let part = part.start..part.end.min(reader.len());
    let ways = (&transfers.net.tasks, &transfers.net.uplink);
    match pump::send(ways, reader, part, send, transfers.net.stall_timeout()).await {
        // Fails only on a stream that is finished already.
        Ok(()) => drop(send.finish()),
        Err(error) => {
            tracing::debug!(peer = %peer.short(), pack = %id.short(), error = error_chain(&error), "not sent");
            // What was sent must not look whole. Fails only on a closed stream.
            let _ = send.reset(STREAM_ABANDONED);
        }
    }
}
