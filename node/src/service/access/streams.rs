//! Logic: the bounded buffers between a program and its remote caller.

use std::collections::VecDeque;

use super::protocol::{ACCESS_PART_BYTES, Data, ExecOutput};
use crate::failure::Failure;

/// Buffered bytes of one stream above which its writer waits. One read from the guest may exceed it.
const BUFFER_BYTES: usize = 256 << 10;

/// The bytes of a stream that its reader has not acknowledged.
#[derive(Default)]
struct Window {
    /// The offset of the first of them.
    start: u64,
    bytes: VecDeque<u8>,
}

impl Window {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Discards the bytes before an offset. Returns false if the offset is outside the window.
    fn acknowledge(&mut self, offset: u64) -> bool {
        let is_inside = (self.start..=self.end()).contains(&offset);
        if is_inside {
            self.bytes.drain(..(offset - self.start) as usize);
            self.start = offset;
        }
        is_inside
    }

    fn front(&self, bytes_max: usize) -> Vec<u8> {
        let (first, second) = self.bytes.as_slices();
        let first = &first[..first.len().min(bytes_max)];
        [first, &second[..second.len().min(bytes_max - first.len())]].concat()
    }
}

/// The standard streams of one program, and its outcome.
#[derive(Default)]
pub(super) struct Streams {
    input: Window,
    is_input_complete: bool,
    /// Standard output and standard error.
    outputs: [Window; 2],
    pub(super) outcome: Option<Result<u8, Failure>>,
}

impl Streams {
    fn has_room_for_input(&self) -> bool {
        self.input.bytes.len() < BUFFER_BYTES
    }

    /// Whether input must wait for room, or for an earlier part that it has overtaken.
    pub(super) fn is_early(&self, offset: u64, bytes: &[u8]) -> bool {
        offset > self.input.end() || (!bytes.is_empty() && !self.has_room_for_input())
    }

    /// Takes the caller's input if there is room and it is next, and returns the offset to continue at.
    pub(super) fn offer_input(&mut self, offset: u64, bytes: &[u8], is_last: bool) -> u64 {
        if offset == self.input.end()
            && !self.is_input_complete
            && (bytes.is_empty() || self.has_room_for_input())
        {
            self.input.bytes.extend(bytes);
            self.is_input_complete = is_last;
        }
        self.input.end()
    }

    /// The input that the program has not accepted, or `None` at its end.
    pub(super) fn pending_input(&self) -> Option<Vec<u8>> {
        (!self.is_input_complete || !self.input.bytes.is_empty()).then(|| self.input.front(BUFFER_BYTES))
    }

    /// Moves input into a buffer, and returns its length, which is 0 at the end. Returns none until more has arrived.
    pub(super) fn read_input(&mut self, buffer: &mut [u8]) -> Option<usize> {
        if self.input.bytes.is_empty() && !self.is_input_complete {
            return None;
        }
        let (first, _) = self.input.bytes.as_slices();
        let count = first.len().min(buffer.len());
        buffer[..count].copy_from_slice(&first[..count]);
        self.consume_input(count);
        Some(count)
    }

    pub(super) fn consume_input(&mut self, bytes: usize) {
        self.input.acknowledge(self.input.start + bytes as u64);
    }

    pub(super) fn has_room_for_output(&self) -> bool {
        self.outputs.iter().all(|output| output.bytes.len() < BUFFER_BYTES)
    }

    pub(super) fn push_output(&mut self, parts: [&[u8]; 2]) {
        self.outputs.iter_mut().zip(parts).for_each(|(output, part)| output.bytes.extend(part));
    }

    /// Discards the output that the caller has received. Returns false if an offset is outside its buffer.
    pub(super) fn acknowledge_output(&mut self, offsets: [u64; 2]) -> bool {
        self.outputs.iter_mut().zip(offsets).all(|(output, offset)| output.acknowledge(offset))
    }

    pub(super) fn has_news(&self) -> bool {
        self.outcome.is_some() || self.outputs.iter().any(|output| !output.bytes.is_empty())
    }

    /// The next part of the unacknowledged output.
    pub(super) fn output(&self) -> ExecOutput {
        let [stdout, stderr] = &self.outputs;
        let errors = stderr.front(ACCESS_PART_BYTES - stdout.bytes.len().min(ACCESS_PART_BYTES / 2));
        let data = stdout.front(ACCESS_PART_BYTES - errors.len());
        let is_all = data.len() == stdout.bytes.len() && errors.len() == stderr.bytes.len();
        ExecOutput {
            stdout: Data(data),
            stderr: Data(errors),
            outcome: self.outcome.clone().filter(|_| is_all),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::protocol::AccessReply;
    use super::*;
    use crate::service::control::PAYLOAD_BYTES_MAX;

    fn pattern(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|place| (place % 251) as u8).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 16, ..ProptestConfig::default() })]

        #[test]
        fn output_arrives_whole_and_before_the_outcome_although_replies_are_lost(
            sizes in [0..100_000_usize, 0..100_000_usize],
            lost in prop::collection::vec(any::<bool>(), 0..8),
        ) {
            let (mut streams, sent) = (Streams::default(), sizes.map(pattern));
            streams.push_output([&sent[0], &sent[1]]);
            streams.outcome = Some(Ok(3));
            let (mut received, mut lost) = ([Vec::new(), Vec::new()], lost.into_iter());
            loop {
                let offsets = [received[0].len() as u64, received[1].len() as u64];
                prop_assert!(streams.acknowledge_output(offsets));
                let output = streams.output();
                let encoded = serde_json::to_vec(&Ok::<_, Failure>(AccessReply::Output(output.clone()))).unwrap();
                prop_assert!(encoded.len() + 2_048 < PAYLOAD_BYTES_MAX, "no room for an error's text");
                if lost.next() == Some(true) {
                    continue;
                }
                received[0].extend(output.stdout.0);
                received[1].extend(output.stderr.0);
                if output.outcome.is_some() {
                    break;
                }
            }
            prop_assert!(received == sent);
        }
    }

    #[test]
    fn repeated_input_is_taken_once_and_a_full_buffer_takes_none() {
        let mut streams = Streams::default();
        assert_eq!([0, 0, 7].map(|offset| streams.offer_input(offset, b"abc", false)), [3; 3]);
        assert_eq!(streams.pending_input().unwrap(), b"abc");
        assert_eq!([0, 3, 7].map(|offset| streams.is_early(offset, b"abc")), [false, false, true]);
        let end = streams.offer_input(3, &pattern(BUFFER_BYTES), false);
        assert_eq!(streams.offer_input(end, b"more", true), end);
        streams.consume_input(end as usize);
        assert_eq!(streams.pending_input(), Some(Vec::new()), "the refused part did not end the input");
        assert_eq!(streams.offer_input(end, b"more", true), end + 4);
        assert_eq!(streams.offer_input(end + 4, b"late", false), end + 4);
        streams.consume_input(4);
        assert_eq!(streams.pending_input(), None);
    }

    #[test]
    fn offsets_outside_the_buffer_are_rejected() {
        let mut streams = Streams::default();
        streams.push_output([b"abc", b""]);
        assert!(!streams.acknowledge_output([u64::MAX, 0]) && streams.acknowledge_output([2, 0]));
        assert!(!streams.acknowledge_output([1, 0]));
        assert_eq!(streams.output().stdout.0, b"c");
    }
}
