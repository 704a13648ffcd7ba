//! Follows the data that a service has lost to damage, and releases a damaged snapshot once nothing is missing of it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_inspect::{Span, files_at};
use sustain_proto::human::{Size, counted};
use sustain_proto::{Loss, LostChunks, PinName, ServiceName, SnapshotId};
use sustain_store::{LostRange, NamedPin, SnapshotInfo, SnapshotReader, Store};

use crate::failure::Failure;

/// The most ranges and files that the status lists.
const LISTED_MAX: usize = 20;

/// The parts of a service's disk that no node could read. The guest gets an I/O error for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostData {
    /// The service.
    pub service: ServiceName,
    /// Their total size.
    pub bytes: u64,
    /// The first of them, as offsets on the disk.
    pub ranges: Vec<Range<u64>>,
    /// The first of the files that they belong to, as far as the file systems can be read.
    pub files: Vec<String>,
    /// The number of those files.
    pub file_count: u64,
    /// The pins with which this node keeps the damaged snapshots, in case they are repaired.
    pub pins: Vec<PinName>,
}

impl LostData {
    /// Says what is lost, and what to do about it.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text =
            format!("{}: {} of its disk cannot be read on any node", self.service, Size(self.bytes));
        if self.files.is_empty() {
            let offsets: Vec<String> = self.ranges.iter().map(|range| range.start.to_string()).collect();
            text += &format!(", at the offsets {}", offsets.join(", "));
        } else {
            let files: Vec<String> = self.files.iter().map(|file| file.escape_debug().to_string()).collect();
            text += &format!(", in {}: {}", counted(self.file_count, "file", "files"), files.join(", "));
        }
        if self.pins.is_empty() {
            text += "; this report ends when the guest overwrites them, or deletes them and runs `fstrim`";
        }
        for pin in &self.pins {
            text += &format!(
                "; a node or an archive that returns with a good copy repairs it, and otherwise replace the data and \
                 run `snapctl unpin {pin}`"
            );
        }
        text
    }
}

/// The pins of a service's damaged snapshots that this store has.
pub(crate) fn pins_of_losses(store: &Store, service: &ServiceName) -> Result<Vec<NamedPin>, Failure> {
    let mut pins = store.pins().map_err(|error| Failure::of(&error, error.kind()))?;
    pins.retain(|pin| pin.service == *service && pin.name.as_str().starts_with(Loss::PIN_PREFIX));
    Ok(pins)
}

/// What the last examined snapshot of one service has lost.
#[derive(Debug, Default)]
pub(super) struct Survey {
    snapshot: Option<SnapshotId>,
    chunks: Option<LostChunks>,
    ranges: Vec<LostRange>,
    files: Vec<String>,
}

impl Survey {
    /// Examines the newest snapshot of a service, and removes the pins that have served their purpose.
    pub(super) fn renew(
        &mut self,
        store: &Store,
        service: &ServiceName,
    ) -> Result<Option<LostData>, Failure> {
        let snapshots = store.snapshots(Some(service)).map_err(|error| Failure::of(&error, error.kind()))?;
        let Some(newest) = snapshots.last() else { return Ok(None) };
        if self.snapshot != Some(newest.id) {
            self.examine(store, newest.id)?;
        }
        let mut pins = Vec::new();
        for pin in pins_of_losses(store, service)? {
            if is_missed(&pin, &self.ranges) || !is_made_good(store, &pin, &snapshots)? {
                pins.push(pin.name);
            } else {
                store.unpin(&pin.name).map_err(|error| Failure::of(&error, error.kind()))?;
            }
        }
        if self.ranges.is_empty() {
            return Ok(None);
        }
        Ok(Some(LostData {
            service: service.clone(),
            bytes: self.ranges.iter().map(|range| range.bytes.end - range.bytes.start).sum(),
            ranges: self.ranges.iter().take(LISTED_MAX).map(|range| range.bytes.clone()).collect(),
            files: self.files.iter().take(LISTED_MAX).cloned().collect(),
            file_count: self.files.len() as u64,
            pins,
        }))
    }

    /// The positions at which a snapshot may have markers, if that follows from the one that was examined last. The
    /// manifest's list may cover much of the disk.
    fn suspects(&self, store: &Store, reader: &SnapshotReader) -> Option<BTreeSet<u64>> {
        let chunks = self.chunks.as_ref().filter(|chunks| reader.lost_chunks() == Some(chunks))?;
        let changed = reader.differing(&store.open_snapshot(self.snapshot?).ok()?, &chunks.region).ok()?;
        let listed =
            changed.into_iter().flatten().filter(|position| chunks.contains(&chunks.region, *position));
        Some(listed.chain(self.ranges.iter().flat_map(LostRange::positions)).collect())
    }

    fn examine(&mut self, store: &Store, snapshot: SnapshotId) -> Result<(), Failure> {
        let Some(reader) = open_if_lossy(store, snapshot)? else {
            *self = Self::default();
            return Ok(());
        };
        let found = match self.suspects(store, &reader) {
            Some(positions) => reader.lost_ranges_at(positions.into_iter()),
            None => reader.lost_ranges(),
        };
        let ranges = found.map_err(|error| Failure::of(&error, error.kind()))?;
        self.chunks = reader.lost_chunks().cloned();
        if let (Some(chunks), true) = (&self.chunks, ranges != self.ranges) {
            let span = |lost: &LostRange| Span {
                offset: lost.bytes.start,
                bytes: lost.bytes.end - lost.bytes.start,
            };
            self.files = files_at(Arc::new(reader), &chunks.region, ranges.iter().map(span).collect());
        }
        self.snapshot = Some(snapshot);
        self.ranges = ranges;
        Ok(())
    }
}

/// Opens a snapshot if its manifest lists lost chunks.
fn open_if_lossy(store: &Store, snapshot: SnapshotId) -> Result<Option<SnapshotReader>, Failure> {
    let opened = match store.lost_chunks(snapshot) {
        Some(_) => store.open_snapshot(snapshot).map(Some),
        None => Ok(None),
    };
    opened.map_err(|error| Failure::of(&error, error.kind()))
}

fn is_missed(pin: &NamedPin, ranges: &[LostRange]) -> bool {
    ranges.iter().any(|range| range.loss.pin_name() == pin.name.as_str())
}

/// Whether a later snapshot that no failover would go back from lacks nothing of the pinned one.
fn is_made_good(store: &Store, pin: &NamedPin, snapshots: &[SnapshotInfo]) -> Result<bool, Failure> {
    let settled = snapshots.iter().rfind(|info| info.durable).or(snapshots.last());
    let Some(settled) = settled.filter(|info| info.seq > pin.seq) else { return Ok(false) };
    // Without a list of lost chunks, it is on another branch.
    let Some(reader) = open_if_lossy(store, settled.id)? else { return Ok(false) };
    let ranges = reader.lost_ranges().map_err(|error| Failure::of(&error, error.kind()))?;
    Ok(!is_missed(pin, &ranges))
}
