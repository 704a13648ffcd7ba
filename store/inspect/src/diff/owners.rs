//! Names the files that have certain bytes of a disk.

use std::sync::Arc;

use sustain_proto::RegionName;
use sustain_store::SnapshotReader;

use super::files::{self, FilesDiff};
use super::partitions;
use super::spans::{self, Span};
use crate::limits;
use crate::view::{Chunks, RegionView};

/// Lists the files and directories that overlap the spans, as far as the region's ext4 file systems can be read.
#[must_use]
pub fn files_at(reader: Arc<SnapshotReader>, region: &RegionName, spans: Vec<Span>) -> Vec<String> {
    if spans.is_empty() {
        return Vec::new();
    }
    let chunks = Arc::new(Chunks::new(limits::EXT4_CACHE_BYTES));
    let Some(view) = RegionView::new(reader, chunks, region) else { return Vec::new() };
    // A lost structure then counts as a damaged one, and the other files are still named.
    let view = view.with_markers();
    let spans = spans::join(spans);
    let mut found = Vec::new();
    for partition in partitions::map(&view, &spans).unwrap_or_default() {
        found.extend(names(partition.ext4).map(|name| format!("{name} (partition {})", partition.number)));
    }
    found.extend(names(files::map_if_ext4(view, &spans).unwrap_or_default().0));
    found
}

fn names(diff: Option<FilesDiff>) -> impl Iterator<Item = String> {
    let files = diff.into_iter().flat_map(|diff| diff.files);
    files.map(|file| file.path.unwrap_or_else(|| format!("inode {}", file.inode)))
}
