//! Logic: filters a stream of frames, each preceded by its length in four bytes, big endian.

use crate::limits::{FIREWALL_FRAME_BYTES_MAX, FIREWALL_QUEUE_BYTES_MAX};

#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The start of an incomplete frame.
    input: Vec<u8>,
    /// What is still to come of a frame that is too long.
    skipped_bytes: usize,
    /// The frames that have passed, in the same encoding. The caller removes what it has sent.
    pub(super) output: Vec<u8>,
}

impl Stream {
    /// Queues a frame that was kept back. The caller checks that there is room.
    pub(super) fn append(&mut self, frame: &[u8]) {
        self.output.extend_from_slice(&(frame.len() as u32).to_be_bytes());
        self.output.extend_from_slice(frame);
    }

    /// Takes the next bytes, and queues each complete frame that `passes`.
    pub(super) fn push(&mut self, bytes: &[u8], mut passes: impl FnMut(&[u8]) -> bool) {
        self.input.extend_from_slice(bytes);
        let mut rest = &self.input[..];
        loop {
            let skipped = self.skipped_bytes.min(rest.len());
            (rest, self.skipped_bytes) = (&rest[skipped..], self.skipped_bytes - skipped);
            let Some((header, after)) = rest.split_first_chunk::<4>() else { break };
            let length = u32::from_be_bytes(*header) as usize;
            if length > FIREWALL_FRAME_BYTES_MAX {
                (rest, self.skipped_bytes) = (after, length);
                continue;
            }
            let Some((frame, after)) = after.split_at_checked(length) else { break };
            if passes(frame) && self.output.len() + header.len() + length <= FIREWALL_QUEUE_BYTES_MAX {
                self.output.extend_from_slice(header);
                self.output.extend_from_slice(frame);
            }
            rest = after;
        }
        let used = self.input.len() - rest.len();
        self.input.drain(..used);
    }
}
