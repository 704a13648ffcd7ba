//! A VM's gateway, and the region that holds its connections.

use std::fs::File;
use std::io;
use std::ops::Range;

use sustain_gateway::{Image, Router};
use sustain_store::{FileSource, RegionSource};

use crate::driver::{SnapshotScope, SnapshotSink};
use crate::error::SnapshotError;
use crate::gateway::{Gateway, random};
use crate::memory::precopy::offer;
use crate::memory::region_bytes::read_slice;
use crate::spec::MachineSpec;

pub(crate) const REGION_NETWORK: &str = "network";

pub(crate) struct Network {
    pub(crate) gateway: Gateway,
    image: Image,
    /// Whether a committed snapshot has the region, and whether the last one had it.
    is_stored: bool,
    is_offered: bool,
}

struct Source<'a>(&'a [u8]);

impl RegionSource for Source<'_> {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        read_slice(self.0, offset, buffer)
    }
}

/// Reads only the parts that hold data, so that the rest takes no memory.
fn read(file: File) -> io::Result<(Image, Router)> {
    let source = FileSource::from_file(file)?;
    let mut bytes = vec![0; source.bytes().min(Image::BYTES as u64) as usize];
    for Range { start, end } in source.data_ranges()? {
        source
            .read_at(start, bytes.get_mut(start as usize..end as usize).ok_or(io::ErrorKind::InvalidData)?)?;
    }
    Image::restore(bytes, random()).map_err(io::Error::other)
}

impl Network {
    /// The network that the spec asks for, if any, with the connections of a restored region.
    pub(crate) fn of(spec: &MachineSpec, region: Option<File>) -> Option<Self> {
        let settings = spec.gateway.clone()?;
        let warn = |error: &io::Error| {
            tracing::warn!(service = %spec.service, %error, "the snapshot's connections are reset");
        };
        let restored = region.and_then(|file| read(file).inspect_err(warn).ok());
        let is_stored = restored.is_some();
        let (image, mut router) = restored.unwrap_or_else(|| (Image::default(), Router::new(random())));
        router.configure(settings);
        Some(Self { gateway: Gateway::new(router, spec.hold.clone()), image, is_stored, is_offered: false })
    }

    /// Records the connections. The guest must be paused or powered off. If it `stays` so, the tunnels end.
    pub(crate) fn capture(&mut self, stays: bool) {
        self.is_offered = false;
        if stays {
            self.gateway.with(|router, moment| router.freeze(random(), moment));
        }
        self.gateway.quietly(|router| self.image.capture(router));
    }

    /// Makes sure that the region has a valid image, without recording any later change of the connections.
    pub(crate) fn capture_once(&mut self) {
        if !self.is_stored {
            self.capture(false);
        }
    }

    pub(crate) fn offer(
        &mut self,
        scope: SnapshotScope,
        sink: &mut dyn SnapshotSink,
    ) -> Result<(), SnapshotError> {
        let changed = (self.is_stored && scope == SnapshotScope::Changes).then(|| self.image.changes());
        offer(sink, REGION_NETWORK, &Source(self.image.bytes()), changed.as_deref())?;
        self.is_offered = true;
        Ok(())
    }

    pub(crate) fn committed(&mut self) {
        if self.is_offered {
            self.is_stored = true;
            self.image.committed();
        }
    }
}
