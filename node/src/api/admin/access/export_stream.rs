//! Logic: the response of an export. Each event is one line of JSON, and [`ExportEvent::Data`] is followed by its
//! bytes.

use serde::{Deserialize, Serialize};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{RegionName, SnapshotId};

use crate::exit;
use crate::failure::Failure;

/// The longest line that is accepted.
const LINE_BYTES_MAX: usize = 1 << 20;

/// A step of an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ExportEvent {
    /// The snapshot is being fetched from other nodes.
    Fetching {
        /// Bytes fetched so far.
        bytes: u64,
        /// Bytes to fetch, or 0 while that is unknown.
        bytes_total: u64,
    },
    /// A newer snapshot is unavailable, so an older one is tried.
    Skipped {
        /// The newer snapshot.
        snapshot: SnapshotId,
        /// Why it is unavailable.
        reason: String,
    },
    /// The snapshot is chosen, and its data follows.
    Opened(Exported),
    /// Verified bytes of a region. Those that no event covers are zeros.
    Data {
        /// The region's index in [`ExportCall::regions`](super::ExportCall::regions).
        region: usize,
        /// The offset in the region.
        offset: u64,
        /// The number of bytes.
        bytes: usize,
    },
    /// All data has been sent.
    Done,
    /// The export has failed.
    Failed(Failure),
}

/// The snapshot of an export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exported {
    /// Its ID.
    pub snapshot: SnapshotId,
    /// Its number.
    pub seq: u64,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The size of each requested region.
    pub region_bytes: Vec<u64>,
    /// The bytes that [`ExportEvent::Data`] will carry in total.
    pub data_bytes: u64,
    /// The regions that were not requested.
    pub other_regions: Vec<RegionName>,
    /// A message if the snapshot has lost data, or may lack recent writes of `latest`. The command then exits with 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Receives each event, with the bytes of an [`ExportEvent::Data`]. An error ends the export.
pub type ExportSink<'a> = dyn FnMut(ExportEvent, &[u8]) -> Result<(), Failure> + 'a;

pub(super) fn encode(event: &ExportEvent, data: &[u8]) -> Result<Vec<u8>, Failure> {
    let mut encoded =
        serde_json::to_vec(event).map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
    encoded.push(b'\n');
    encoded.extend_from_slice(data);
    Ok(encoded)
}

/// Splits the response into events.
#[derive(Debug, Default)]
pub struct ExportDecoder {
    /// The start of an incomplete event.
    pending: Vec<u8>,
}

impl ExportDecoder {
    /// Appends a part of the response, and passes the events that it completes to `sink`.
    ///
    /// # Errors
    /// If the response is malformed, or `sink` fails.
    pub fn push(&mut self, part: &[u8], sink: &mut ExportSink<'_>) -> Result<(), Failure> {
        let invalid = |why: &dyn std::fmt::Display| {
            Failure::new(exit::FAILURE, format!("invalid response from the daemon: {why}"))
        };
        self.pending.extend_from_slice(part);
        let mut rest = self.pending.as_slice();
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let event = serde_json::from_slice(&rest[..end]).map_err(|error| invalid(&error))?;
            let bytes = if let ExportEvent::Data { bytes, .. } = event { bytes } else { 0 };
            if bytes > CHUNK_BYTES {
                return Err(invalid(&"a part is too large"));
            }
            let Some((data, after)) = rest[end + 1..].split_at_checked(bytes) else { break };
            sink(event, data)?;
            rest = after;
        }
        if rest.len() > LINE_BYTES_MAX {
            return Err(invalid(&"a line is too long"));
        }
        self.pending.drain(..self.pending.len() - rest.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn decode(stream: &[u8], part_bytes: usize) -> Result<Vec<(ExportEvent, Vec<u8>)>, Failure> {
        let (mut decoder, mut events) = (ExportDecoder::default(), Vec::new());
        for part in stream.chunks(part_bytes) {
            decoder.push(part, &mut |event, data| {
                events.push((event, data.to_vec()));
                Ok(())
            })?;
        }
        Ok(events)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn events_survive_any_split_and_a_truncated_stream_is_not_done(
            parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..5),
            text: String,
            part_bytes in 1..400_usize,
            cut: prop::sample::Index,
        ) {
            let data = |bytes: Vec<u8>| (ExportEvent::Data { region: 1, offset: u64::MAX, bytes: bytes.len() }, bytes);
            let mut events: Vec<_> = parts.into_iter().map(data).collect();
            events.push((ExportEvent::Failed(Failure::new(13, format!("\n{text}"))), Vec::new()));
            events.push((ExportEvent::Done, Vec::new()));
            let stream: Vec<u8> = events.iter().flat_map(|(event, data)| encode(event, data).unwrap()).collect();
            prop_assert_eq!(&decode(&stream, part_bytes).unwrap(), &events);
            let truncated = decode(&stream[..cut.index(stream.len())], part_bytes).unwrap();
            prop_assert!(truncated.len() < events.len() && events.starts_with(&truncated));
        }
    }

    #[test]
    fn oversized_and_malformed_events_are_rejected() {
        let huge = encode(&ExportEvent::Data { region: 0, offset: 0, bytes: usize::MAX }, &[]).unwrap();
        for stream in [huge, vec![b' '; LINE_BYTES_MAX + 1], b"{}\n".to_vec()] {
            assert!(decode(&stream, 1 << 19).is_err());
        }
    }
}
