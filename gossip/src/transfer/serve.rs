//! Serves the data requests of a gather: `GetGroups`, `GetRanges` and `GetPack`.

use std::ops::Range;
use std::sync::Arc;

use quinn::SendStream;
use sustain_base::error_chain;
use sustain_mesh::net::pump;
use sustain_mesh::net::pump::ReadFailure;
use sustain_mesh::net::responder::respond;
use sustain_proto::wire::{Lane, Response};
use sustain_proto::{GroupList, NodeId, PackId, Piece, PieceRange, group_count};
use sustain_store::{FragmentError, Fragments, Store};

use crate::transfer::Transfers;
use crate::transfer::list_cache::GroupValues;
use crate::transfer::upload::{self, Sink, read_range};

/// Stream priority of partial pack reads. They go before other data on the connection, which has priority 0.
const PART_PRIORITY: i32 = 1;

/// The size of a piece, if it is stored here.
fn piece_bytes(store: &Store, piece: &Piece) -> Option<u64> {
    match piece {
        Piece::Pack(id) => store.pack_bytes(id),
        // Only stored fragments count, not those that could be encoded from the pack.
        Piece::Fragment(id) => Some(fragments(store)?.open(id).ok()?.bytes()),
    }
}

/// This node's fragments, which the replica store has opened.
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
    if upload::send_header(&transfers.net, send, &Response::Groups { counts }).await.is_err() {
        return;
    }
    for list in lists.into_iter().flatten() {
        if let Err(error) = pump::write_all(&transfers.net, send, list.as_flattened()).await {
            tracing::debug!(peer = %peer.short(), error = error_chain(&error), "cannot send group lists");
            return;
        }
    }
    // Fails only if the stream is already finished.
    let _ = send.finish();
}

/// The group lists of these pieces, with `None` for each that is missing or damaged. An oversized request is refused
/// before anything is read.
fn make_lists(transfers: &Transfers, pieces: &[Piece]) -> Result<Vec<Option<GroupValues>>, String> {
    let bytes = |piece: &Piece| piece_bytes(&transfers.store, piece);
    let groups: usize = pieces.iter().filter_map(bytes).map(group_count).sum();
    if groups > sustain_proto::limits::MESSAGE_GROUPS_MAX {
        return Err(format!("the requested pieces have too many groups: {groups}"));
    }
    Ok(pieces.iter().map(|piece| bytes(piece).and_then(|bytes| list(transfers, *piece, bytes))).collect())
}

fn list(transfers: &Transfers, piece: Piece, bytes: u64) -> Option<GroupValues> {
    if let Some(values) = transfers.lists.get(&piece) {
        return Some(values);
    }
    let id = match piece {
        Piece::Pack(id) => id,
        // A fragment is stored with its list, which is verified on opening.
        Piece::Fragment(id) => {
            let reader = fragments(&transfers.store)?.open(&id).ok()?;
            let values = reader.groups().values();
            // A single-group fragment has no list. Peers ask for one only by mistake, and get its id.
            return Some(Arc::new(if values.is_empty() { vec![*id.as_bytes()] } else { values.to_vec() }));
        }
    };
    let values = match transfers.store.pack_groups(id) {
        Ok(values) => values,
        Err(error) => {
            tracing::debug!(pack = %id.short(), error = error_chain(&error), "cannot read a pack for a peer");
            return None;
        }
    };
    if group_count(bytes) > 1 && GroupList::check(*piece.root(), bytes, values.clone()).is_err() {
        // Leave the pack in place. Some of its chunks may be intact, and peers can request them individually.
        tracing::warn!(pack = %id, "a local pack is damaged; `snapctl verify` or the next scrub will quarantine it");
        return None;
    }
    let values = Arc::new(values);
    transfers.lists.insert(piece, values.clone());
    Some(values)
}

/// The verified group list of a piece that is intact here.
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
    let bytes = ranges.iter().map(|range| range.bytes).sum();
    let store = transfers.store.clone();
    let read = move |sink: &mut Sink<'_>| read_ranges(&store, &ranges, sink);
    if let Err(error) = upload::send(&transfers.net, send, &Response::Ranges { here }, bytes, read).await {
        // This is routine: a peer stops reading once another source has delivered the data.
        tracing::debug!(peer = %peer.short(), error = error_chain(&error), "cannot send ranges");
    }
}

fn read_ranges(store: &Store, ranges: &[PieceRange], sink: &mut Sink<'_>) -> Result<(), ReadFailure> {
    for &PieceRange { piece, offset, bytes } in ranges {
        let range = offset..offset.saturating_add(bytes);
        let wants_more = match piece {
            Piece::Pack(id) => {
                let reader = store.read_pack(id)?;
                read_range(range, sink, |at, buffer| reader.read_at(at, buffer))?
            }
            Piece::Fragment(id) => {
                let reader = store.look_at_fragments()?.ok_or(FragmentError::NotFound { id })?.open(&id)?;
                read_range(range, sink, |at, buffer| reader.read_at(at, buffer))?
            }
        };
        if !wants_more {
            break;
        }
    }
    Ok(())
}

pub(crate) async fn get_pack(
    transfers: &Transfers,
    peer: NodeId,
    id: PackId,
    part: Range<u64>,
    send: &mut SendStream,
) {
    let store = transfers.store.clone();
    // Ranges of a damaged pack may still be intact. The requester verifies them.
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
    if part.start > 0 || part.end < reader.len() {
        // A guest or a voter is waiting for this range, whereas complete packs are fetched in the background. Fails
        // only on a closed stream.
        let _ = send.set_priority(PART_PRIORITY);
    }
    let part = part.start..part.end.min(reader.len());
    let bytes = part.end.saturating_sub(part.start);
    let read = move |sink: &mut Sink<'_>| {
        read_range(part, sink, |at, buffer| reader.read_at(at, buffer))?;
        Ok(())
    };
    if let Err(error) = upload::send(&transfers.net, send, &header, bytes, read).await {
        tracing::debug!(peer = %peer.short(), pack = %id.short(), error = error_chain(&error), "cannot send a pack");
    }
}
