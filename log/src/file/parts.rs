//! Bytes that lie in several places of open files.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use sustain_store::disk::DiskFile;

use crate::entry::StoredPayload;

#[derive(Debug, Default)]
pub(super) struct Parts(Vec<(Arc<dyn DiskFile>, Range<u64>)>);

impl Parts {
    /// Appends these ranges of a file.
    pub(super) fn add(&mut self, file: &Arc<dyn DiskFile>, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.0.extend(ranges.into_iter().map(|range| (file.clone(), range)));
    }

    pub(super) fn read_all(&self) -> io::Result<Vec<u8>> {
        self.read(0..self.bytes())
    }
}

impl StoredPayload for Parts {
    fn bytes(&self) -> usize {
        self.0.iter().map(|(_, part)| (part.end - part.start) as usize).sum()
    }

    fn read(&self, range: Range<usize>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; range.len()];
        let mut at = 0;
        for (file, part) in &self.0 {
            let end = at + (part.end - part.start) as usize;
            let wanted = range.start.max(at)..range.end.min(end);
            if !wanted.is_empty() {
                let buffer = &mut bytes[wanted.start - range.start..wanted.end - range.start];
                file.read_at(part.start + (wanted.start - at) as u64, buffer)?;
            }
            at = end;
        }
        Ok(bytes)
    }
}
