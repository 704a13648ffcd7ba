//! Replaces a damaged pack of this node's store with the archive's copy.

use sustain_archive::{Bucket, Options, Series, fetch_pack};
use sustain_proto::{PackId, ServiceName};

use super::round::series_of;
use super::{Archiver, no_archive};
use crate::failure::Failure;
use crate::replica::scrub::PackSource;

impl PackSource for Archiver {
    fn fetch(&self, service: &ServiceName, pack: PackId) -> Result<(), Failure> {
        let settings = self.settings().ok_or_else(no_archive)?;
        let cancel = self.shared.lock().cancel.clone();
        let bucket = Bucket::open(&settings.location, Options { rate_bytes: None, cancel })?;
        let series = Series::read(&bucket, &series_of(self, service)?)?;
        Ok(fetch_pack(&series, pack, &self.store)?)
    }
}
