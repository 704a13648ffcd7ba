//! Logic: finds parts of the pages that a checkpoint has already found as [excerpts](super::excerpts).
//!
//! The gateway's saved output has the whole pages of a file that is being sent. The guest's memory has the same data
//! cut into frames, whose ends the hash of a page cannot find.

use super::excerpts::Piece;
use super::page_index::Place;
use crate::limits::{EXCERPT_BYTES_MIN, PAGE_BYTES};

/// Every piece that is long enough for an excerpt contains a whole word at a multiple of this offset.
const ANCHOR_STEP: usize = EXCERPT_BYTES_MIN / 2;

/// The pages whose parts are searched for.
#[derive(Debug, Default)]
pub(super) struct KnownPages {
    sources: Vec<Place>,
    contents: Vec<u8>,
    /// Offsets in `contents`, by the hash of the word there.
    anchors: Vec<u32>,
}

fn word_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().map(|word| u64::from_le_bytes(*word))
}

fn count_equal<'a>(one: impl Iterator<Item = &'a u8>, other: impl Iterator<Item = &'a u8>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).count()
}

impl KnownPages {
    /// Adds a page that does not change in the rest of the checkpoint. It is found after [`KnownPages::index`].
    pub(super) fn add(&mut self, source: Place, page: &[u8]) {
        self.sources.push(source);
        self.contents.extend_from_slice(page);
    }

    pub(super) fn index(&mut self) {
        self.anchors = vec![0; 4 * self.contents.len() / ANCHOR_STEP];
        for at in (0..self.contents.len()).step_by(ANCHOR_STEP) {
            let slot = self.slot_of(word_at(&self.contents, at).unwrap_or(0));
            self.anchors[slot] = at as u32;
        }
    }

    fn slot_of(&self, word: u64) -> usize {
        let hash = word.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        ((hash * self.anchors.len() as u64) >> 32) as usize
    }

    /// Finds the first piece in a stream, and returns it with its offset there.
    pub(super) fn first_in(&self, stream: &[u8]) -> Option<(usize, Piece)> {
        let mut at = 0;
        loop {
            let word = word_at(stream, at)?;
            let anchor = *self.anchors.get(self.slot_of(word))? as usize;
            // Zeros compress to less than an excerpt takes.
            if word == 0 || word_at(&self.contents, anchor) != Some(word) {
                at += 1;
                continue;
            }
            let number = anchor / PAGE_BYTES;
            let (head, tail) =
                self.contents[number * PAGE_BYTES..][..PAGE_BYTES].split_at(anchor % PAGE_BYTES);
            let before = count_equal(head.iter().rev(), stream[..at].iter().rev());
            let after = count_equal(tail.iter(), stream[at..].iter());
            if before + after >= EXCERPT_BYTES_MIN {
                let piece =
                    Piece { source: self.sources[number], start: head.len() - before, bytes: before + after };
                return Some((at - before, piece));
            }
            at += after;
        }
    }
}
