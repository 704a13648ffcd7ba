//! Lets one node at a time change a series, so that none prunes a pack on which another's upload relies.
//!
//! A node writes its lease, and then lists all leases. Of two nodes, at least one therefore sees the other. This needs
//! no conditional writes, which some servers lack, and it compares only the storage's own timestamps.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use sustain_proto::NodeId;

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::layout::{Listed, SeriesName};
use crate::limits;

/// One node's claim to a series.
pub(crate) struct Lease<'a> {
    bucket: &'a Bucket,
    directory: String,
    own: String,
    /// The timestamp of the last renewal; none before the lease is acquired.
    renewed_ms: Mutex<Option<u64>>,
}

impl<'a> Lease<'a> {
    /// Prepares a lease, which the first [`Self::renew`] acquires.
    pub(crate) fn new(bucket: &'a Bucket, series: &SeriesName, node: NodeId) -> Self {
        let directory = format!("{series}/leases");
        Self { bucket, own: format!("{directory}/{node}"), directory, renewed_ms: Mutex::new(None) }
    }

    /// Acquires or extends the lease. Once it has lapsed, every further call fails.
    pub(crate) fn renew(&self) -> Result<(), ArchiveError> {
        let mut renewed_ms = self.renewed_ms.lock();
        self.bucket.put(&self.own, Bytes::new())?;
        let all = self.list()?;
        let now_ms =
            all.iter().find(|lease| lease.name == self.own).ok_or(ArchiveError::LeaseExpired)?.modified_ms;
        match *renewed_ms {
            None => self.check_others(&all, now_ms)?,
            Some(before_ms) if has_lapsed(before_ms, now_ms) => return Err(ArchiveError::LeaseExpired),
            Some(_) => {}
        }
        *renewed_ms = Some(now_ms);
        Ok(())
    }

    /// Establishes, without writing, that the other nodes' leases have lapsed, and returns them. This node's clock may
    /// differ from the storage's, so a lease that seems old must also go without renewal for `patience`.
    pub(crate) fn await_lapse(&self, patience: Duration) -> Result<Vec<Listed>, ArchiveError> {
        let others = self.others()?;
        let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        self.check_others(&others, now_ms)?;
        let began = Instant::now();
        while !others.is_empty() && began.elapsed() < patience {
            std::thread::sleep(limits::LEASE_POLL);
            self.check_vacant(&others)?;
        }
        Ok(others)
    }

    /// Checks, without writing, that the other nodes have no leases but these lapsed ones.
    pub(crate) fn check_vacant(&self, lapsed: &[Listed]) -> Result<(), ArchiveError> {
        for lease in self.others()? {
            if !lapsed.iter().any(|old| old.name == lease.name && old.modified_ms == lease.modified_ms) {
                return Err(ArchiveError::Busy);
            }
        }
        Ok(())
    }

    /// Lists the leases. A withdrawn one has contents, and a file of another program is not named after a node.
    fn list(&self) -> Result<Vec<Listed>, ArchiveError> {
        let mut all = self.bucket.list(&self.directory)?;
        all.retain(|lease| lease.bytes == 0 && lease.node_in(&self.directory).is_some());
        Ok(all)
    }

    fn others(&self) -> Result<Vec<Listed>, ArchiveError> {
        let mut all = self.list()?;
        all.retain(|lease| lease.name != self.own);
        Ok(all)
    }

    fn check_others(&self, all: &[Listed], now_ms: u64) -> Result<(), ArchiveError> {
        if all.iter().any(|lease| lease.name != self.own && !has_lapsed(lease.modified_ms, now_ms)) {
            return Err(ArchiveError::Busy);
        }
        Ok(())
    }

    /// Acquires the lease, and renews it in the background while `work` runs.
    pub(crate) fn hold<T>(&self, work: impl FnOnce() -> Result<T, ArchiveError>) -> Result<T, ArchiveError> {
        self.renew()?;
        std::thread::scope(|scope| {
            let (_working, finished) = sync_channel::<()>(0);
            scope.spawn(move || {
                while finished.recv_timeout(limits::RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    // The work renews the lease before each step that needs it, and then learns of a lapse.
                    let _ = self.renew();
                }
            });
            work()
        })
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        self.bucket.discard(&self.own);
    }
}

/// A lease from the far future has lapsed too, so that a corrected clock does not block the archive.
fn has_lapsed(renewed_ms: u64, now_ms: u64) -> bool {
    u128::from(now_ms.abs_diff(renewed_ms)) >= limits::LEASE.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket::Options;
    use crate::location::Location;

    #[test]
    fn the_lease_of_a_dead_node_lapses_until_that_node_renews_it() {
        let folder = tempfile::tempdir().unwrap();
        let url = folder.path().to_str().unwrap().to_owned();
        let location = Location { url, endpoint: None, region: None, credentials: None };
        let bucket = Bucket::create(&location, Options::default()).unwrap();
        let series = SeriesName::parse("mail.01").unwrap();
        let own = Lease::new(&bucket, &series, NodeId::from_bytes([1; 32]));
        let dead = Lease::new(&bucket, &series, NodeId::from_bytes([2; 32]));
        dead.renew().unwrap();
        let file = std::fs::File::open(folder.path().join(&dead.own)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        let lapsed = own.await_lapse(limits::LEASE_POLL).unwrap();
        own.check_vacant(&lapsed).unwrap();
        dead.renew().unwrap();
        assert!(matches!(own.check_vacant(&lapsed), Err(ArchiveError::Busy)));
    }

    #[test]
    fn a_withdrawn_lease_is_frozen() {
        let folder = tempfile::tempdir().unwrap();
        let url = folder.path().to_str().unwrap().to_owned();
        let location = Location { url, endpoint: None, region: None, credentials: None };
        let bucket = Bucket::create(&location, Options::default()).unwrap();
        let own = Lease::new(&bucket, &SeriesName::parse("mail.01").unwrap(), NodeId::from_bytes([1; 32]));
        let other = format!("mail.01/leases/{}", "22".repeat(32));
        bucket.put(&other, "".into()).unwrap();
        assert!(matches!(own.check_vacant(&[]), Err(ArchiveError::Busy)));
        bucket.put(&other, "withdrawn\n".into()).unwrap();
        own.check_vacant(&[]).unwrap();
    }
}
