//! The writes that the node has received from a disk server, until a cut takes them.

use std::collections::BTreeMap;

use parking_lot::{Condvar, Mutex};

use super::wire::{Head, apply};
use crate::driver::Writes;
use crate::limits::STREAM_ORDER_PATIENCE;

/// What has arrived of one layer's stream, without a gap.
#[derive(Debug, Default)]
struct Stream {
    position: u64,
    /// The writes that no cut has taken.
    writes: Writes,
}

#[derive(Debug, Default)]
struct State {
    disk_blocks: u64,
    /// The streams of the active layer and, during a freeze, of the next one.
    streams: BTreeMap<u64, Stream>,
    /// The layer whose stream continues the last committed cut.
    followed: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Receiver {
    state: Mutex<State>,
    arrived: Condvar,
}

impl Receiver {
    /// Prepares for the stream of a layer that is about to become active, on a disk with this many blocks.
    pub(crate) fn expect(&self, layer: u64, disk_blocks: u64) {
        let mut state = self.state.lock();
        state.disk_blocks = disk_blocks;
        state.streams.entry(layer).or_default();
    }

    /// Adds the records of a request to their stream, after all earlier ones. If that is not possible, the stream is
    /// given up and false is returned.
    pub(super) fn receive(&self, head: Head, records: &[u8]) -> bool {
        let mut state = self.state.lock();
        // Requests travel on several connections, so this one may have overtaken another.
        let is_early = |state: &mut State| {
            state.streams.get(&head.layer).is_some_and(|stream| Some(stream.position) < head.position)
        };
        self.arrived.wait_while_for(&mut state, is_early, STREAM_ORDER_PATIENCE);
        let disk_blocks = state.disk_blocks;
        let Some(stream) = state.streams.get_mut(&head.layer) else { return false };
        let is_intact = match head.position {
            Some(position) if records.is_empty() => position <= stream.position,
            Some(position) if position == stream.position => {
                stream.position += records.len() as u64;
                apply(&mut stream.writes, records, disk_blocks).is_some()
            }
            _ => false,
        };
        if !is_intact {
            state.streams.remove(&head.layer);
        }
        self.arrived.notify_all();
        is_intact
    }

    /// Takes the writes that continue the last cut. Returns `None` if the stream does not have them.
    pub(crate) fn take(&self) -> Option<Writes> {
        let mut state = self.state.lock();
        let layer = state.followed?;
        Some(std::mem::take(&mut state.streams.get_mut(&layer)?.writes))
    }

    /// Lets cuts take the writes to this layer, because all earlier ones are committed.
    pub(crate) fn follow(&self, layer: u64) {
        self.state.lock().followed = Some(layer);
    }

    /// Keeps cuts from taking any writes. Returns whether they could take those to this layer.
    pub(crate) fn unfollow(&self, layer: u64) -> bool {
        let mut state = self.state.lock();
        state.followed.take() == Some(layer) && state.streams.contains_key(&layer)
    }

    /// Whether cuts can take writes.
    pub(crate) fn is_followed(&self) -> bool {
        let state = self.state.lock();
        state.followed.is_some_and(|layer| state.streams.contains_key(&layer))
    }

    /// Ends the streams up to that of a frozen layer. Returns its remaining writes, if it has reached the position at
    /// which the disk server has ended it.
    pub(crate) fn finish(&self, layer: u64, end: Option<u64>) -> Option<Writes> {
        let mut state = self.state.lock();
        let stream = state.streams.remove(&layer);
        state.streams.retain(|other, _| *other > layer);
        self.arrived.notify_all();
        stream.filter(|stream| Some(stream.position) == end).map(|stream| stream.writes)
    }
}
