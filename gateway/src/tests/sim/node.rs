//! An entry node and its tunnel.

use super::Outcome;
use super::primary::Primary;
use crate::tests::random::Random;
use crate::{Entry, News, Tunnel, TunnelError};

#[derive(Default)]
pub(super) struct Node {
    pub(super) entry: Entry,
    pub(super) id: u64,
    /// None once the router's end is closed. What it has sent may still arrive.
    pub(super) tunnel: Option<Tunnel>,
    pub(super) connects_ms: Option<u64>,
    up: Vec<u8>,
    pub(super) down: Vec<u8>,
    /// The connections that the entry has reported.
    pub(super) news: Vec<u64>,
}

/// Removes some bytes from the front, without regard to messages.
fn some(bytes: &mut Vec<u8>, random: &mut Random) -> Vec<u8> {
    let bound = random.pick(&[1, 40, 20_000, 1 << 20, 1 << 20]);
    bytes.drain(..random.below(bound).min(bytes.len())).collect()
}

impl Node {
    pub(super) fn new(id: u64, is_merged: bool) -> Self {
        let mut node = Self { id, connects_ms: Some(0), ..Self::default() };
        node.entry.set_merged(is_merged);
        node
    }

    pub(super) fn connect(&mut self, index: usize, primary: &mut Primary, now_ms: u64) {
        self.tunnel =
            primary.call(now_ms, |router, moment| router.attach([index as u8; 32], self.id, moment));
        assert!(self.tunnel.is_some());
        (self.up, self.down, self.connects_ms) = Default::default();
        self.entry.attach();
    }

    pub(super) fn receive(&mut self, bytes: &[u8]) -> Outcome {
        let received = self.entry.receive(bytes, |news| {
            if let News::Connection(number) = news {
                self.news.push(number);
            }
        });
        match received {
            Err(TunnelError::Detached) if self.tunnel.is_none() => Ok(()),
            other => other.map_err(|error| format!("at the entry node, {error}")),
        }
    }

    pub(super) fn step(
        &mut self,
        primary: &mut Primary,
        released: u64,
        now_ms: u64,
        random: &mut Random,
    ) -> Outcome {
        if let Some(tunnel) = self.tunnel {
            let (bytes, fail) =
                (random.pick(&[1, 30_000, 300_000]), |error| format!("at the router, {error}"));
            if self.entry.is_due() {
                self.entry.take(&mut self.up, bytes);
            }
            let up = some(&mut self.up, random);
            if !up.is_empty() {
                primary.call(now_ms, |router, moment| router.receive(tunnel, &up, moment)).map_err(fail)?;
            }
            if primary.router.is_due(tunnel, released) {
                primary.router.take(tunnel, released, &mut self.down, bytes).map_err(fail)?;
            }
        }
        let down = some(&mut self.down, random);
        if down.is_empty() { Ok(()) } else { self.receive(&down) }
    }
}
