//! The changes of a VM between two cuts, as long as they consist of its disk's writes.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::disk::base_image::ImageChecker;
use crate::disk::stream::receiver::Receiver;
use crate::driver::{WriteSource, Writes};
use crate::limits::MODIFICATION_TIME_STEP;

/// A file that a power cut would leave like the disk, but whose writes pass no disk server.
pub(super) struct WatchedFile {
    path: PathBuf,
    content: Vec<u8>,
    /// A time of modification that proves the file to have that content.
    proof: Mutex<Option<SystemTime>>,
}

impl WatchedFile {
    pub(super) fn new(path: PathBuf, content: Vec<u8>) -> Self {
        Self { path, content, proof: Mutex::default() }
    }

    fn is_unchanged(&self) -> bool {
        let Ok(modified) = fs::metadata(&self.path).and_then(|metadata| metadata.modified()) else {
            return false;
        };
        let mut proof = self.proof.lock();
        if *proof == Some(modified) {
            return true;
        }
        let is_settled = modified.elapsed().is_ok_and(|age| age > MODIFICATION_TIME_STEP);
        let is_equal = fs::read(&self.path).is_ok_and(|content| content == self.content);
        *proof = if is_settled && is_equal { Some(modified) } else { None };
        is_equal
    }
}

pub(super) struct DiskWrites {
    pub(super) stream: Arc<Receiver>,
    /// The image below the disk, if it has one. Streamed blocks may have been completed from it.
    pub(super) image: Option<ImageChecker>,
    /// The UEFI variables, if the VM has any.
    pub(super) variables: Option<WatchedFile>,
}

impl WriteSource for DiskWrites {
    fn take(&self) -> Option<Writes> {
        let is_complete = self.variables.as_ref().is_none_or(WatchedFile::is_unchanged)
            && self.image.as_ref().is_none_or(|image| image.check().is_ok());
        if is_complete { self.stream.take() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::base_image::BaseImage;

    fn followed_stream() -> Arc<Receiver> {
        let stream = Arc::new(Receiver::default());
        stream.expect(1, 1);
        stream.follow(1);
        stream
    }

    #[test]
    fn no_writes_are_taken_after_another_program_has_changed_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        fs::write(&path, b"old").unwrap();
        let image = Some(BaseImage::open(&path).unwrap().checker());
        let source = DiskWrites { stream: followed_stream(), image, variables: None };
        assert!(source.take().is_some());
        fs::write(&path, b"longer").unwrap();
        assert!(source.take().is_none());
    }

    #[test]
    fn changed_variables_leave_the_writes_to_a_cut_of_the_vm() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("variables");
        fs::write(&path, b"old").unwrap();
        fs::File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let variables = Some(WatchedFile::new(path.clone(), b"old".to_vec()));
        let source = DiskWrites { stream: followed_stream(), image: None, variables };
        assert!(source.take().is_some());
        fs::write(&path, b"old").unwrap();
        assert!(source.take().is_some());
        fs::write(&path, b"new").unwrap();
        assert!(source.take().is_none());
        assert!(source.stream.is_followed());
    }
}
