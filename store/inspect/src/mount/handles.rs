//! The table of open files and directories.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::tree::Entry;
use crate::limits;
use crate::view::{ChunkFault, RegionView};

/// An open file or directory.
#[derive(Debug)]
pub(crate) enum Handle {
    /// A region, and the end offset of the last read.
    Region(RegionView, AtomicU64),
    /// A text file.
    Text(Arc<[u8]>),
    /// A directory's entries at the time it was opened.
    Directory(Vec<Entry>),
}

impl Handle {
    /// Reads from a file, truncating the range at its end.
    pub(crate) fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, ChunkFault> {
        match self {
            Self::Region(view, last) => {
                let wanted = view.bytes().saturating_sub(offset).min(bytes as u64) as usize;
                let mut buf = vec![0; wanted];
                // The kernel may reorder sequential reads slightly.
                let previous_end = last.swap(offset + wanted as u64, Ordering::Relaxed);
                let ahead = previous_end != 0 && offset.abs_diff(previous_end) <= bytes as u64;
                view.read_at(offset, &mut buf, ahead)?;
                Ok(buf)
            }
            Self::Text(text) => {
                let from = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
                let end = from.saturating_add(bytes).min(text.len());
                Ok(text[from..end].to_vec())
            }
            Self::Directory(_) => Ok(Vec::new()),
        }
    }
}

/// Open handles by number.
#[derive(Debug, Default)]
pub(crate) struct Handles {
    open: Mutex<(u64, BTreeMap<u64, Arc<Handle>>)>,
}

impl Handles {
    /// Registers a handle; `None` if too many are open.
    pub(crate) fn add(&self, handle: Handle) -> Option<u64> {
        let mut open = self.open.lock();
        let (last, handles) = &mut *open;
        if handles.len() >= limits::OPEN_FILES_MAX {
            return None;
        }
        *last += 1;
        handles.insert(*last, Arc::new(handle));
        Some(*last)
    }

    pub(crate) fn get(&self, number: u64) -> Option<Arc<Handle>> {
        self.open.lock().1.get(&number).cloned()
    }

    pub(crate) fn remove(&self, number: u64) {
        // Drop the handle after releasing the lock: closing a snapshot may delete pack files.
        let removed = self.open.lock().1.remove(&number);
        drop(removed);
    }
}
