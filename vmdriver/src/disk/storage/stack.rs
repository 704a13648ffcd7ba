//! The stack of layers in a disk's directory.
//!
//! ```text
//! layer-7  active: receives writes             layer-8  prepared: empty, not in use
//! layer-6  frozen ┐ at most two, each
//! layer-5  frozen ┘ read by a snapshot
//! lower    all folded layers
//! ────── base ──────
//! ```
//! No file records the roles: layers in use are ordered by number, and the highest is active. A freeze therefore
//! commits with one byte in the prepared layer's header, and a fold commits by removing a map. Both are atomic if the
//! process is killed.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::layer::Layer;
use super::map::{Geometry, Unit};
use super::view::View;
use crate::limits::{DISK_BLOCK_BYTES, FROZEN_LAYERS_MAX};

pub(crate) const LOWER: &str = "lower";
const PREFIX: &str = "layer-";
/// Bytes copied at once when a layer is folded.
const COPY_BYTES: u64 = 1 << 20;

/// Why a freeze failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FreezeError {
    /// Earlier snapshots still occupy all frozen layers.
    #[error("{FROZEN_LAYERS_MAX} frozen disk layers are waiting to be folded")]
    Busy,
    /// The requested layer is neither active nor the last one frozen.
    #[error("the disk's active layer is {active}, not {asked}")]
    Other { asked: u64, active: u64 },
    /// The next layer cannot be created or activated.
    #[error("cannot start a new disk layer")]
    Io(#[from] io::Error),
}

/// The layers in use.
pub(crate) struct Stack {
    dir: PathBuf,
    disk_bytes: u64,
    active: Arc<Layer>,
    /// Newest first.
    frozen: VecDeque<Arc<Layer>>,
    lower: Arc<Layer>,
    /// The next layer, created in advance.
    prepared: Option<Arc<Layer>>,
}

fn name(layer: u64) -> String {
    format!("{PREFIX}{layer}")
}

fn geometry(layer: u64, disk_bytes: u64) -> Geometry {
    Geometry { layer, disk_bytes, unit_bytes: DISK_BLOCK_BYTES }
}

impl Stack {
    /// Creates the layers of a new disk.
    pub(crate) fn create(dir: &Path, disk_bytes: u64) -> io::Result<()> {
        Layer::create(dir, LOWER, geometry(0, disk_bytes), true)?;
        Layer::create(dir, &name(1), geometry(1, disk_bytes), true).map(drop)
    }

    /// Opens the existing layers and removes leftover files.
    pub(crate) fn open(dir: &Path, disk_bytes: u64) -> io::Result<Self> {
        let lower = Layer::open(dir, LOWER, geometry(0, disk_bytes))?;
        let mut layers = VecDeque::new();
        for number in Self::sweep(dir)? {
            let layer = Layer::open(dir, &name(number), geometry(number, disk_bytes))?;
            if layer.map().is_in_use()? {
                layers.push_front(Arc::new(layer));
            } else {
                Layer::remove(dir, &name(number))?;
            }
        }
        // A status then needs no reads.
        layers
            .iter()
            .map(|layer| &**layer)
            .chain([&lower])
            .try_for_each(|layer| layer.map().count().map(drop))?;
        let active = layers.pop_front().ok_or_else(|| {
            let message = format!("{} has no active layer", dir.display());
            io::Error::new(io::ErrorKind::InvalidData, message)
        })?;
        let lower = Arc::new(lower);
        Ok(Self { dir: dir.to_owned(), disk_bytes, active, frozen: layers, lower, prepared: None })
    }

    /// Changes the size of a disk that nobody has open. After an error, resizing to the old size undoes it.
    pub(crate) fn resize(dir: &Path, disk_bytes: u64) -> io::Result<()> {
        Layer::resize(dir, LOWER, geometry(0, disk_bytes))?;
        let resize = |number| Layer::resize(dir, &name(number), geometry(number, disk_bytes));
        Self::sweep(dir)?.into_iter().try_for_each(resize)
    }

    /// Removes the files of layers without a map. Returns the numbers of the other layers, ascending.
    fn sweep(dir: &Path) -> io::Result<Vec<u64>> {
        let (mut numbers, mut others) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let file = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Some((number, kind)) = file.strip_prefix(PREFIX).and_then(|rest| rest.split_once('.')) else {
                continue;
            };
            match (number.parse::<u64>(), kind) {
                (Ok(number), "map") => numbers.push(number),
                (Ok(number), _) => others.push((number, kind == "data", path)),
                _ => {}
            }
        }
        for (number, is_data, path) in others {
            if !is_data || !numbers.contains(&number) {
                fs::remove_file(path)?;
            }
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(crate) fn active(&self) -> &Arc<Layer> {
        &self.active
    }

    /// Numbers of the frozen layers, the oldest first.
    pub(crate) fn frozen(&self) -> Vec<u64> {
        self.frozen.iter().rev().map(|layer| layer.id()).collect()
    }

    /// The lowest layer, into which frozen layers are folded.
    pub(crate) fn lower(&self) -> &Arc<Layer> {
        &self.lower
    }

    /// All layers.
    pub(crate) fn view(&self) -> View {
        let mut layers = vec![Arc::clone(&self.active)];
        layers.extend(self.frozen.iter().cloned());
        layers.push(Arc::clone(&self.lower));
        View { layers }
    }

    /// The arguments for [`create_layer`], unless the next layer is already prepared.
    pub(crate) fn wants_layer(&self) -> Option<(PathBuf, u64, u64)> {
        let next = self.active.id() + 1;
        self.prepared.is_none().then(|| (self.dir.clone(), next, self.disk_bytes))
    }

    /// Accepts a layer from [`create_layer`] if it is still the next one.
    pub(crate) fn take_prepared(&mut self, layer: Arc<Layer>) {
        if self.prepared.is_none() && layer.id() == self.active.id() + 1 {
            self.prepared = Some(layer);
        }
    }

    /// Freezes the active layer, which must have this number. Repeating the last freeze has no effect.
    ///
    /// # Errors
    /// If too many layers are frozen or the next one cannot be activated. Nothing changes on error.
    pub(crate) fn freeze(&mut self, layer: u64) -> Result<(), FreezeError> {
        let active = self.active.id();
        if layer != active {
            let is_done = self.frozen.front().is_some_and(|newest| newest.id() == layer);
            return if is_done { Ok(()) } else { Err(FreezeError::Other { asked: layer, active }) };
        }
        if self.frozen.len() >= FROZEN_LAYERS_MAX {
            return Err(FreezeError::Busy);
        }
        let next = match self.prepared.take() {
            Some(next) => next,
            None => create_layer(&self.dir, active + 1, self.disk_bytes)?,
        };
        next.map().activate()?;
        // The summary follows the activation, because until then a restarted server would write to the layer again.
        if let Err(error) = self.active.map().store_summary() {
            tracing::debug!(%error, layer, "a frozen layer has no summary, so its readers search its map");
        }
        self.frozen.push_front(std::mem::replace(&mut self.active, next));
        Ok(())
    }

    /// The oldest frozen layer, and the layer that it is folded into.
    pub(crate) fn oldest_frozen(&self) -> Option<(Arc<Layer>, Arc<Layer>)> {
        self.frozen.back().map(|oldest| (Arc::clone(oldest), Arc::clone(&self.lower)))
    }

    /// Removes the oldest frozen layer after it has been folded.
    pub(crate) fn remove_folded(&mut self, layer: u64) -> io::Result<()> {
        if self.frozen.back().is_none_or(|oldest| oldest.id() != layer) {
            return Ok(());
        }
        self.frozen.pop_back();
        Layer::remove(&self.dir, &name(layer))
    }
}

/// Creates an empty layer that is not in use yet.
pub(crate) fn create_layer(dir: &Path, number: u64, disk_bytes: u64) -> io::Result<Arc<Layer>> {
    Layer::create(dir, &name(number), geometry(number, disk_bytes), false).map(Arc::new)
}

/// Copies a layer into the one below it, except for these ascending ranges of whole units. Readers of both see the same
/// data throughout, and an interrupted copy can be restarted.
pub(crate) fn copy_down(from: &Layer, to: &Layer, except: &[Range<u64>]) -> io::Result<()> {
    let unit_bytes = from.unit_bytes();
    let mut buffer = Vec::new();
    for run in from.map().present() {
        let (range, kind) = run?;
        let mut at = range.start;
        while at < range.end {
            let next = except.get(except.partition_point(|skipped| skipped.end <= at * unit_bytes));
            let skipped = next.map_or(range.end..range.end, |it| it.start / unit_bytes..it.end / unit_bytes);
            if skipped.contains(&at) {
                at = skipped.end;
                continue;
            }
            let mut end = range.end.min(skipped.start);
            if kind == Unit::Data {
                end = end.min(at + COPY_BYTES / unit_bytes);
                let bytes = from.bytes_of(at..end);
                buffer.resize((bytes.end - bytes.start) as usize, 0);
                from.read(bytes.start, &mut buffer)?;
                to.write_units(at, &buffer)?;
            } else {
                to.zero_units(at..end)?;
            }
            at = end;
        }
    }
    Ok(())
}

/// Opens a frozen layer and all layers below it, top first, while another process may be folding them. The lower
/// layer is opened last, so it contains any layer that has disappeared by then.
pub(crate) fn open_below(dir: &Path, top: u64, disk_bytes: u64) -> io::Result<Vec<Arc<Layer>>> {
    let mut layers = vec![Arc::new(Layer::open(dir, &name(top), geometry(top, disk_bytes))?)];
    for number in (top.saturating_sub(FROZEN_LAYERS_MAX as u64)..top).rev() {
        match Layer::open(dir, &name(number), geometry(number, disk_bytes)) {
            Ok(layer) => layers.push(Arc::new(layer)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    layers.push(open_lower(dir, disk_bytes)?);
    Ok(layers)
}

/// Opens the lowest layer, while another process may be folding others into it.
pub(crate) fn open_lower(dir: &Path, disk_bytes: u64) -> io::Result<Arc<Layer>> {
    Layer::open(dir, LOWER, geometry(0, disk_bytes)).map(Arc::new)
}
