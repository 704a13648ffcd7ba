//! Regions that are small enough to find their changes by comparison.

use std::ops::Range;

use crate::driver::{SnapshotScope, SnapshotSink};
use crate::error::SnapshotError;
use crate::memory::page_set::PAGE_BYTES;
use crate::memory::precopy::offer;
use crate::memory::region_bytes::RegionBytes;

/// The stored content of a small region.
#[derive(Debug, Default)]
pub(crate) struct SmallRegion {
    /// As of the last committed snapshot.
    committed: Option<Vec<u8>>,
    /// As of the last snapshot, until that is committed.
    offered: Option<Vec<u8>>,
}

impl SmallRegion {
    /// A region that was restored with this content.
    pub(crate) fn restored(content: Vec<u8>) -> Self {
        Self { committed: Some(content), offered: None }
    }

    /// Passes the pages that differ from the committed content to the sink.
    pub(crate) fn offer(
        &mut self,
        name: &str,
        content: Vec<u8>,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        let known = self.committed.as_ref().filter(|_| scope == SnapshotScope::Changes);
        let changed = known.filter(|old| old.len() == content.len()).map(|old| differences(old, &content));
        let content = RegionBytes(content);
        offer(sink, name, &content, changed.as_deref())?;
        self.offered = Some(content.0);
        Ok(())
    }

    /// The content in the last committed snapshot.
    pub(crate) fn content(&self) -> Option<&[u8]> {
        self.committed.as_deref()
    }

    pub(crate) fn committed(&mut self) {
        if let Some(offered) = self.offered.take() {
            self.committed = Some(offered);
        }
    }
}

fn differences(old: &[u8], new: &[u8]) -> Vec<Range<u64>> {
    let page = PAGE_BYTES as usize;
    let pairs = old.chunks(page).zip(new.chunks(page)).zip((0_u64..).step_by(page));
    pairs.filter(|((old, new), _)| old != new).map(|((_, new), at)| at..at + new.len() as u64).collect()
}
