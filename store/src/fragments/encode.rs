//! Encodes a local pack as fragments, one window at a time, on all cores. Only one window of the pack and its output
//! are in memory.

use parking_lot::Mutex;
use sustain_proto::{Cut, FragmentId, GroupHasher, PackId, PackRef, ServiceName, Sheet};

use super::StoredSheet;
use super::error::FragmentError;
use super::open::FragmentOpener;
use crate::format::coding::{Codes, CodingError, Recipe};
use crate::limits;
use crate::read::query::{PackReader, read_pack};
use crate::state::catalog::bad_packs::set_aside_if_damaged;
use crate::sys::parallel::{Pace, for_each_batch};

/// Receives the next bytes of the fragment with the given number as they are encoded.
pub type FragmentSink<'a> = dyn FnMut(u8, &[u8]) -> Result<(), FragmentError> + 'a;

/// The subset of a pack's fragments that one worker encodes.
struct Lane {
    recipe: Recipe,
    numbers: Vec<u8>,
    hashers: Vec<GroupHasher>,
    /// The current window's output for each fragment.
    made: Vec<Vec<u8>>,
}

/// The extents that are encoded together, each padded to shards of equal size.
struct Window {
    bytes: Vec<u8>,
    /// For each extent: its offset in `bytes`, its size, and its shard size.
    extents: Vec<(usize, usize, usize)>,
}

/// Implements [`Store::cut_pack`](crate::Store::cut_pack).
pub(crate) fn cut_pack(
    FragmentOpener { catalog, codes, .. }: &FragmentOpener,
    service: &ServiceName,
    pack: PackId,
    cut: Cut,
    wanted: &[u8],
    pace: Pace,
    sink: &mut FragmentSink<'_>,
) -> Result<Sheet, FragmentError> {
    cut.check()?;
    let reader = read_pack(catalog, pack)?;
    let all: Vec<u8> = (0..cut.total).collect();
    let pack = PackRef { id: pack, bytes: reader.len() };
    let mut hasher = blake3::Hasher::new();
    let roots = make(codes, &reader, &cut, (&all, wanted), pace, Some(&mut hasher), sink)?;
    if PackId::from_bytes(*hasher.finalize().as_bytes()) != pack.id {
        set_aside_if_damaged(catalog, pack.id)?;
        return Err(FragmentError::Contradiction { pack: pack.id });
    }
    let fragments = roots.into_iter().map(FragmentId::from_bytes).collect();
    Ok(Sheet { service: service.clone(), pack, cut, fragments })
}

/// Implements [`Store::make_fragments`](crate::Store::make_fragments).
pub(crate) fn make_fragments(
    FragmentOpener { catalog, codes, .. }: &FragmentOpener,
    sheet: &Sheet,
    wanted: &[u8],
    pace: Pace,
    sink: &mut FragmentSink<'_>,
) -> Result<(), FragmentError> {
    sheet.check()?;
    let reader = read_pack(catalog, sheet.pack.id)?;
    let contradiction = FragmentError::Contradiction { pack: sheet.pack.id };
    if reader.len() != sheet.pack.bytes {
        return Err(contradiction);
    }
    let roots = make(codes, &reader, &sheet.cut, (wanted, wanted), pace, None, sink)?;
    let is_named = |(number, root): (&u8, &[u8; 32])| {
        sheet.fragments.get(usize::from(*number)).is_some_and(|id| id.as_bytes() == root)
    };
    if wanted.iter().zip(&roots).all(is_named) {
        return Ok(());
    }
    // Either the pack or the fragment manifest is wrong.
    set_aside_if_damaged(catalog, sheet.pack.id)?;
    Err(contradiction)
}

/// Encodes the fragments `numbers`, passes those in `wanted` to the sink, and returns the hashes of all.
fn make(
    codes: &Codes,
    reader: &PackReader,
    cut: &Cut,
    (numbers, wanted): (&[u8], &[u8]),
    pace: Pace,
    mut hasher: Option<&mut blake3::Hasher>,
    sink: &mut FragmentSink<'_>,
) -> Result<Vec<[u8; 32]>, FragmentError> {
    let code = codes.of(cut);
    let shards: Vec<u8> = (0..cut.needed).collect();
    let mut lanes = Vec::new();
    for numbers in numbers.chunks(limits::CODED_TOGETHER) {
        lanes.push(Mutex::new(Lane {
            recipe: code.recipe(&shards, numbers)?,
            numbers: numbers.to_vec(),
            hashers: vec![GroupHasher::default(); numbers.len()],
            made: vec![Vec::new(); numbers.len()],
        }));
    }
    let mut window = Window { bytes: Vec::new(), extents: Vec::new() };
    let mut at = 0;
    while at < reader.len() {
        at = window.read(reader, cut, at)?;
        let hasher = hasher.as_deref_mut().map(Mutex::new);
        // Job 0 hashes the pack itself.
        let jobs = lanes.len() as u64 + 1;
        for_each_batch(
            pace,
            jobs,
            1,
            || Ok(()),
            |(), range| match range.start.checked_sub(1) {
                None => {
                    if let Some(hasher) = &hasher {
                        window.hash(&mut hasher.lock());
                    }
                    Ok::<_, CodingError>(())
                }
                Some(lane) => {
                    let lane = &lanes[lane as usize];
                    lane.lock().make(&window, cut.needed)
                }
            },
        )?;
        for lane in &lanes {
            let lane = lane.lock();
            for (number, made) in lane.numbers.iter().zip(&lane.made) {
                if wanted.contains(number) {
                    sink(*number, made)?;
                }
            }
        }
    }
    let finish = |lane: Mutex<Lane>| {
        let hashers = lane.into_inner().hashers;
        hashers.into_iter().map(|hasher| *hasher.finish().root())
    };
    Ok(lanes.into_iter().flat_map(finish).collect())
}

impl Window {
    /// Reads the next extents, and returns the offset that follows them.
    fn read(&mut self, reader: &PackReader, cut: &Cut, mut at: u64) -> Result<u64, FragmentError> {
        let extent_bytes = u64::from(cut.extent_bytes);
        let extents = (limits::CODED_BYTES / extent_bytes).max(1);
        self.extents.clear();
        let mut place = 0;
        while at < reader.len() && (self.extents.len() as u64) < extents {
            let bytes = (reader.len() - at).min(extent_bytes);
            let shard = cut.shard_bytes(bytes) as usize;
            let end = place + shard * usize::from(cut.needed);
            if self.bytes.len() < end {
                self.bytes.resize(end, 0);
            }
            let (data, padding) = self.bytes[place..end].split_at_mut(bytes as usize);
            reader.read_at(at, data)?;
            padding.fill(0);
            self.extents.push((place, bytes as usize, shard));
            (at, place) = (at + bytes, end);
        }
        Ok(at)
    }

    fn hash(&self, hasher: &mut blake3::Hasher) {
        for (place, bytes, _) in &self.extents {
            hasher.update(&self.bytes[*place..place + bytes]);
        }
    }
}

impl Lane {
    fn make(&mut self, window: &Window, needed: u8) -> Result<(), CodingError> {
        let bytes = window.extents.iter().map(|(_, _, shard)| shard).sum();
        self.made.iter_mut().for_each(|made| made.resize(bytes, 0));
        let mut at = 0;
        for (place, _, shard) in &window.extents {
            let all = &window.bytes[*place..place + shard * usize::from(needed)];
            let inputs: Vec<&[u8]> = all.chunks_exact(*shard).collect();
            let mut outputs: Vec<&mut [u8]> =
                self.made.iter_mut().map(|made| &mut made[at..at + shard]).collect();
            self.recipe.apply(&inputs, &mut outputs)?;
            // Hash the output while it is in the CPU cache.
            for (hasher, made) in self.hashers.iter_mut().zip(&self.made) {
                hasher.update(&made[at..at + shard]);
            }
            at += shard;
        }
        Ok(())
    }
}

impl StoredSheet {
    /// Wraps an unsigned fragment manifest.
    ///
    /// # Errors
    /// If the manifest is inconsistent.
    pub fn unsigned(sheet: Sheet) -> Result<Self, FragmentError> {
        sheet.check()?;
        let bytes = sheet.encode().map_err(|_| FragmentError::SheetTooLarge { bytes: usize::MAX })?;
        Ok(Self { sheet, bytes })
    }
}
