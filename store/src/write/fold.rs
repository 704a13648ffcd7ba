//! Turns the contents of any snapshot into a base. Packs that are worth keeping are taken over, and the other chunks
//! are copied into self-contained blocks.
//!
//! From a format 2 base whose packs can stay, only the positions of the delta are visited. Otherwise all are.

use std::collections::{BTreeMap, HashSet};

use sustain_proto::{Region, chunk_bytes_at};

use super::error::PushError;
use super::ingest::{Tools, Window};
use super::source::{Stored, check_cancelled};
use super::tree::list::Keeps;
use super::tree::{TreeWriter, placed};
use crate::error::ReadError;
use crate::limits;
use crate::read::chunk_reader::{ChunkReader, Chunks, Location};
use crate::read::content::data_bytes;
use crate::read::view::{View, chunks_in};
use crate::sys::parallel::{Pace, for_each_batch};
use crate::sys::progress::Progress;

/// The snapshot to turn into a base.
#[derive(Clone, Copy)]
pub(crate) struct Fold<'a> {
    pub(crate) view: &'a View,
    /// Reads its chunks.
    pub(crate) from: Chunks<'a>,
    pub(crate) keeps: Keeps<'a>,
    pub(crate) progress: &'a dyn Progress,
}

type Visit<'a> = &'a mut dyn FnMut(&Region, &[u64]) -> Result<(), PushError>;

impl Fold<'_> {
    /// Passes the positions of the delta, or else all non-zero positions, to `visit`, a window at a time.
    pub(super) fn windows(&self, only_delta: bool, visit: Visit<'_>) -> Result<(), PushError> {
        for region in &self.view.regions {
            let name = &region.name;
            let mut visit = |positions: &[u64]| {
                check_cancelled(self.progress, name)?;
                positions.chunks(limits::WINDOW_POSITIONS).try_for_each(|positions| visit(region, positions))
            };
            let mut positions = Vec::new();
            if only_delta {
                positions.extend(self.view.changed(name, 0..u64::MAX).iter().map(|(position, _)| *position));
            }
            for leaf in self.view.leaves(name, 0).take_while(|_| !only_delta) {
                let leaf = leaf?;
                positions.extend(chunks_in(leaf, self.view.leaf(name, leaf)?).map(|(position, _)| position));
                if positions.len() >= limits::WINDOW_POSITIONS {
                    visit(&positions[..limits::WINDOW_POSITIONS])?;
                    positions.drain(..limits::WINDOW_POSITIONS);
                }
            }
            visit(&positions)?;
        }
        Ok(())
    }

    /// Reports the size of the positions that [`windows`](Self::windows) visits.
    pub(super) fn announce(&self, only_delta: bool) -> Result<(), ReadError> {
        let bytes = |region: &Region| match only_delta {
            true => {
                let changed = self.view.changed(&region.name, 0..u64::MAX).iter();
                Ok(changed.map(|(position, _)| chunk_bytes_at(region.bytes, *position) as u64).sum())
            }
            false => data_bytes(self.view, region),
        };
        self.progress.total(self.view.regions.iter().map(bytes).sum::<Result<u64, ReadError>>()?);
        Ok(())
    }

    pub(super) fn advance(&self, region: &Region, positions: &[u64]) {
        self.progress.advance(positions.iter().map(|at| chunk_bytes_at(region.bytes, *at) as u64).sum());
    }

    /// The packs of the chunk index that are worth keeping. A key change in one step keeps none.
    pub(super) fn kept_packs(&self, tools: &Tools) -> Result<Vec<u32>, PushError> {
        if self.view.base.manifest.key != tools.key.id() && !tools.keeps_former_keys {
            return Ok(Vec::new());
        }
        let index = &self.view.chunk_index;
        let (mut live, mut seen) = (vec![0; index.packs().len()], HashSet::new());
        self.windows(self.view.tree().is_some(), &mut |region, positions| {
            for position in positions {
                match self.view.locate(&region.name, *position)? {
                    Some(Location::Indexed(place)) if seen.insert(place) => {
                        live[place.pack as usize] +=
                            u64::from(index.directory(place.pack).weight(place.chunk));
                    }
                    _ => {}
                }
            }
            Ok(())
        })?;
        // Even a dead chunk with a reference rules a pack out: it could be found by id after its reference is gone.
        let is_kept = |number: &u32| {
            index.directory(*number).is_all_self_contained()
                && !tools.catalog.cached_state().lacks(&index.pack(*number).id)
                && (self.keeps)(live[*number as usize], index.pack(*number).bytes)
        };
        Ok((0..live.len() as u32).filter(is_kept).collect())
    }

    pub(super) fn source<'a>(&'a self, region: &'a Region) -> Stored<'a> {
        Stored { view: self.view, from: self.from, region: &region.name, progress: self.progress }
    }

    /// Reads and verifies the chunks at these positions.
    pub(super) fn verify(&self, pace: Pace, region: &Region, positions: &[u64]) -> Result<(), PushError> {
        let make = || Ok(ChunkReader::new()?);
        let work = |reader: &mut ChunkReader, batch: std::ops::Range<u64>| {
            check_cancelled(self.progress, &region.name)?;
            for position in &positions[batch.start as usize..batch.end as usize] {
                self.view.read(self.from, reader, &region.name, *position)?;
            }
            Ok(())
        };
        match positions.len() as u64 {
            0 => Ok(()),
            total => for_each_batch(pace, total, limits::BATCH_JOBS as u64, make, work).map(drop),
        }
    }

    /// Reads and verifies what a rebase would: everything in format 1, and the delta in format 2.
    pub(crate) fn check(&self, pace: Pace) -> Result<(), PushError> {
        let only_delta = self.view.tree().is_some();
        self.announce(only_delta)?;
        self.windows(only_delta, &mut |region, positions| {
            self.verify(pace, region, positions)?;
            self.advance(region, positions);
            Ok(())
        })
    }

    /// Starts a format 2 base. The data that the old base does not have is verified, and the rest is not read.
    pub(crate) fn into_tree(self, tools: &mut Tools) -> Result<TreeWriter, PushError> {
        let (view, index) = (self.view, &self.view.chunk_index);
        let old = view.tree().filter(|tree| tree.key == tools.key || tools.keeps_former_keys);
        let kept = self.kept_packs(tools)?;
        let adopted: Vec<_> =
            kept.iter().map(|number| (index.pack(*number), index.directory(*number))).collect();
        let (mut writer, numbers) = TreeWriter::new(tools, old.cloned(), &adopted)?;
        let numbers: BTreeMap<u32, u64> = kept.into_iter().zip(numbers).collect();
        self.announce(old.is_some())?;
        self.windows(old.is_some(), &mut |region, positions| {
            let (mut stays, mut unverified, mut moves) = (Vec::new(), Vec::new(), Vec::new());
            for &position in positions {
                let mut at = view.locate(&region.name, position)?;
                if let Some(Location::Indexed(place)) = at.filter(|_| old.is_some()) {
                    let entry = index.entry(place);
                    at = if entry.is_alias() { self.from.reference_of(place.pack, &entry)? } else { at };
                }
                match at {
                    None => stays.push((position, None)),
                    Some(Location::Placed(_, chunk)) if old.is_some() => stays.push((position, Some(chunk))),
                    Some(Location::Indexed(place)) if numbers.contains_key(&place.pack) => {
                        let chunk = placed(numbers[&place.pack], index.directory(place.pack), place.chunk);
                        stays.push((position, Some(chunk)));
                        let is_new = !view.changed(&region.name, position..position + 1).is_empty();
                        unverified.extend(is_new.then_some(position));
                    }
                    Some(_) => moves.push(position),
                }
            }
            self.verify(tools.pace, region, &unverified)?;
            writer.set(&region.name, &stays)?;
            if !moves.is_empty() {
                writer.store(tools, Window { region, source: &self.source(region), positions: &moves })?;
            }
            self.advance(region, positions);
            Ok(())
        })?;
        writer.clip(&view.regions)?;
        Ok(writer)
    }
}
