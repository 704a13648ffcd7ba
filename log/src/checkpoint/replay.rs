//! Applies the checkpoints of a log to an overlay. The [codec](super::codec) describes their encoding.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{KeyId, RegionName};
use sustain_seal::NONCE_BYTES;

use super::capture::{CHUNK_PAGES, PAGE, split_at_chunks};
use super::codec::{CONTEXT, CheckpointKey, Table, TableRegion, is_source, page_of, resize, xor, zero_run};
use super::copies::Copies;
use super::excerpts::{Excerpts, Framing, uncovered};
use super::loose::{LoosePages, SharedRegion};
use super::overlay::{CHUNK, Chunk, Overlay, RegionState};
use super::page_index::Place;
use super::sealed::{Deferred, Placement, Placements};
use super::zeroed::{Zeroed, zero_chunk};
use crate::entry::{Entry, PartHasher};
use crate::limits::{CHECKPOINT_2_BYTES_MAX, PAGE_BYTES, PLAIN_BYTES_MAX, SMALL_REGION_BYTES_MAX};
use crate::piece::PackPiece;

/// What a replay needs from the store.
pub trait Base {
    /// Reads a chunk of the restored snapshot into the start of a buffer of zeros.
    ///
    /// # Errors
    /// If it is unavailable.
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Opens a region of the snapshot, if the overlay may keep that open, and hold pages of it without their chunks.
    ///
    /// # Errors
    /// If it is unavailable.
    fn share(&mut self, _region: &RegionName) -> io::Result<Option<SharedRegion>> {
        Ok(None)
    }

    /// The key with this id, if this node has it.
    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey>;
}

/// Why an entry cannot be replayed. The overlay is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// This node lacks its key.
    #[error("a checkpoint is encrypted with key {0}, which this node lacks")]
    Key(KeyId),
    /// It is damaged, or does not continue the state.
    #[error("a checkpoint is invalid: {0}")]
    Invalid(&'static str),
    /// The snapshot cannot be read.
    #[error("cannot read the snapshot that the checkpoints change")]
    Base(#[from] io::Error),
}

/// When a replay decodes sealed chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opening {
    Always,
    /// Only when a later checkpoint needs one. The overlay's changes lack the others.
    OnDemand,
}

/// The sealed chunks of a checkpoint.
struct Carried<'a> {
    entry: &'a Entry,
    key: KeyId,
    opening: Opening,
    placements: Placements,
    encoded: &'a [u8],
}

/// The parts of a checkpoint's plaintext.
struct Parsed<'a> {
    table: Table,
    copies: Copies,
    excerpts: Excerpts,
    zeroed: Zeroed,
    /// The bytes of the pages that neither list supplies.
    data: &'a [u8],
}

fn parse(plain: &[u8]) -> Result<Parsed<'_>, &'static str> {
    let (table, mut data): (Table, _) = postcard::take_from_bytes(plain).map_err(|_| "its table")?;
    let pages_bytes: usize = table.regions.iter().map(|region| region.pages.len() * PAGE_BYTES).sum();
    let mut zeroed = Zeroed::default();
    if data.len() > pages_bytes {
        (zeroed, data) = postcard::take_from_bytes(data).map_err(|_| "its list of zeroed ranges")?;
        if zeroed.0.is_empty() || !zeroed.fits() || data.len() != pages_bytes {
            return Err("its length");
        }
    }
    let mut copies = Copies::default();
    if data.len() < pages_bytes {
        (copies, data) = postcard::take_from_bytes(data).map_err(|_| "its list of copies")?;
    }
    let mut excerpts = Excerpts::default();
    if data.len() + copies.bytes() < pages_bytes {
        (excerpts, data) = postcard::take_from_bytes(data).map_err(|_| "its list of excerpts")?;
    }
    if !excerpts.is_valid() {
        return Err("its list of excerpts");
    }
    if pages_bytes > CHECKPOINT_2_BYTES_MAX || data.len() + copies.bytes() + excerpts.bytes() != pages_bytes {
        return Err("its length");
    }
    Ok(Parsed { table, copies, excerpts, zeroed, data })
}

impl Overlay {
    /// Applies the next entry of a log.
    ///
    /// # Errors
    /// If it cannot be decrypted, or does not continue this state.
    pub fn replay(&mut self, entry: &Entry, base: &mut dyn Base) -> Result<(), ReplayError> {
        self.replay_opening(entry, base, Opening::Always)
    }

    pub(super) fn replay_opening(
        &mut self,
        entry: &Entry,
        base: &mut dyn Base,
        opening: Opening,
    ) -> Result<(), ReplayError> {
        if let Some(piece) = entry.piece() {
            let sealed = entry.read(piece.in_payload().end..entry.payload_bytes())?;
            let (key, plain) = decrypt_beside(Some(piece), &sealed, base)?;
            self.replay_carrier(entry, (key, &plain), opening, base)?;
        } else if entry.payload_bytes() > 0 {
            self.replay_plain(&decrypt(entry.loaded()?.payload(), base)?, base)?;
        }
        if entry.payload_bytes() > 0 {
            self.tail_bytes += entry.weight() - entry.relief();
        }
        entry.header().snapshot.into_iter().for_each(|snapshot| self.mark(snapshot));
        Ok(())
    }

    /// Applies an entry with a piece, given the key and the plaintext of its checkpoint.
    pub(crate) fn replay_carrier(
        &mut self,
        entry: &Entry,
        (key, plain): (KeyId, &[u8]),
        opening: Opening,
        base: &mut dyn Base,
    ) -> Result<(), ReplayError> {
        let (placements, rest) = postcard::take_from_bytes(plain)
            .map_err(|_| ReplayError::Invalid("its list of sealed chunks"))?;
        let encoded = &plain[..plain.len() - rest.len()];
        self.replay_parts(Some(Carried { entry, key, opening, placements, encoded }), rest, base)
    }

    pub(crate) fn replay_plain(&mut self, plain: &[u8], base: &mut dyn Base) -> Result<(), ReplayError> {
        self.replay_parts(None, plain, base)
    }

    fn replay_parts(
        &mut self,
        carried: Option<Carried<'_>>,
        plain: &[u8],
        base: &mut dyn Base,
    ) -> Result<(), ReplayError> {
        let invalid = ReplayError::Invalid;
        let Parsed { table, copies, excerpts, zeroed, mut data } = parse(plain).map_err(invalid)?;
        self.count += 1;
        // A replay does not report its changes to the index.
        self.index = None;
        let mut digest = PartHasher::new(&(self.link, &table.regions));
        digest.add(&zeroed.encode());
        self.replay_zeroed(&zeroed, base)?;
        if let Some(carried) = carried {
            digest.add(carried.encoded);
            self.replay_sealed(&carried, base)?;
        }
        let mut sources = copies.sources();
        for TableRegion { name, bytes, pages } in &table.regions {
            let number = self.regions.range(..name).count();
            let framing = Framing::of(name);
            let region = region_named(&mut self.regions, name)?;
            let is_resized = *bytes != region.bytes;
            if is_resized && region.bytes.max(*bytes) > SMALL_REGION_BYTES_MAX {
                return Err(invalid("it resizes a large region"));
            }
            let mut page = 0_u64;
            for code in pages {
                page = page.saturating_add(code / 2);
                if page / CHUNK_PAGES >= bytes.div_ceil(CHUNK) {
                    return Err(invalid("a page is beyond its region"));
                }
                let new = &mut [0; PAGE_BYTES];
                let covered = excerpts.covering(Place { region: number, page }, framing);
                if let Some(source) = sources.next().flatten() {
                    new.copy_from_slice(self.read_source(source, base)?);
                } else {
                    for part in uncovered(&covered) {
                        data.read_exact(&mut new[part]).map_err(|_| invalid("its length"))?;
                    }
                }
                for part in &covered {
                    let source = &self.read_source(part.source, base)?[part.source_offset..];
                    new[part.range.clone()].copy_from_slice(&source[..part.range.len()]);
                }
                let is_xored = code % 2 == 1;
                let region = region_named(&mut self.regions, name)?;
                let target =
                    change_page(region, name, PageChange { page, is_xored, checkpoint: self.count }, base)?;
                if is_xored {
                    uncovered(&covered).for_each(|part| xor(&mut new[part.clone()], &target[part]));
                }
                target.copy_from_slice(new);
                digest.add(new);
            }
            if is_resized {
                let region = region_named(&mut self.regions, name)?;
                (0..bytes.div_ceil(CHUNK))
                    .try_for_each(|position| load(region, name, position, base).map(drop))?;
                resize(region, *bytes, self.count);
            }
        }
        self.link = digest.finish();
        if self.link == table.digest {
            Ok(())
        } else {
            Err(invalid("it does not continue the restored state"))
        }
    }

    fn replay_zeroed(&mut self, zeroed: &Zeroed, base: &mut dyn Base) -> Result<(), ReplayError> {
        for range in &zeroed.0 {
            let found = self.regions.iter_mut().nth(range.region);
            let (name, region) = found
                .filter(|(_, region)| range.pages().end <= region.bytes.div_ceil(PAGE))
                .ok_or(ReplayError::Invalid("a zeroed range is beyond its region"))?;
            for run in split_at_chunks(range.pages()) {
                let position = run.start / CHUNK_PAGES;
                if run.end - run.start == CHUNK_PAGES {
                    forget(region, position);
                    region.chunks.insert(position, Chunk { bytes: zero_chunk(), changed: self.count });
                } else {
                    zero_run(load(region, name, position, base)?, run, self.count);
                }
            }
        }
        Ok(())
    }

    fn replay_sealed(&mut self, carried: &Carried<'_>, base: &mut dyn Base) -> Result<(), ReplayError> {
        for &Placement { region, position, chunk } in &carried.placements.0 {
            let found = self.regions.iter_mut().nth(region);
            let (name, region) = found
                .filter(|(_, region)| position < region.bytes / CHUNK)
                .ok_or(ReplayError::Invalid("a sealed chunk is beyond its region"))?;
            let deferred =
                Deferred { entry: carried.entry.clone(), key: carried.key, chunk, changed: self.count };
            forget(region, position);
            region.deferred.insert(position, deferred);
            if carried.opening == Opening::Always {
                load(region, name, position, base)?;
            }
        }
        Ok(())
    }

    /// Reads the present contents of a page that a checkpoint copies.
    fn read_source(&mut self, place: Place, base: &mut dyn Base) -> Result<&[u8], ReplayError> {
        match self.regions.iter_mut().nth(place.region) {
            Some((name, region)) if is_source(region.bytes, place.page) => {
                let chunk = load(region, name, place.page / CHUNK_PAGES, base)?;
                Ok(&chunk.bytes[(place.page % CHUNK_PAGES * PAGE) as usize..][..PAGE_BYTES])
            }
            _ => Err(ReplayError::Invalid("it copies a page that cannot be a source")),
        }
    }
}

fn region_named<'a>(
    regions: &'a mut BTreeMap<RegionName, RegionState>,
    name: &RegionName,
) -> Result<&'a mut RegionState, ReplayError> {
    regions.get_mut(name).ok_or(ReplayError::Invalid("it changes an unknown region"))
}

/// Decodes a sealed chunk.
fn open(deferred: &Deferred, base: &mut dyn Base) -> Result<Chunk, ReplayError> {
    let key =
        base.key(deferred.key).and_then(|key| key.packs.as_ref()).ok_or(ReplayError::Key(deferred.key))?;
    let bytes = deferred.chunk.open(key, deferred.read_block()?).map_err(ReplayError::Invalid)?;
    Ok(Chunk { bytes: Arc::new(bytes), changed: deferred.changed })
}

/// Drops all that the overlay has of a chunk that is replaced.
fn forget(region: &mut RegionState, position: u64) {
    region.chunks.remove(&position);
    region.deferred.remove(&position);
    if let Some(loose) = &mut region.loose {
        Arc::make_mut(loose).forget(position);
    }
}

struct PageChange {
    page: u64,
    /// The change needs the page's present contents.
    is_xored: bool,
    checkpoint: u64,
}

/// Returns the overlay's page for a change. Its chunk is loaded, unless the page can be kept loose.
fn change_page<'a>(
    region: &'a mut RegionState,
    name: &RegionName,
    PageChange { page, is_xored, checkpoint }: PageChange,
    base: &mut dyn Base,
) -> Result<&'a mut [u8], ReplayError> {
    let position = page / CHUNK_PAGES;
    let has_chunk = region.chunks.contains_key(&position) || region.deferred.contains_key(&position);
    if !has_chunk && region.loose.is_none() {
        region.loose = base.share(name)?.map(|snapshot| Arc::new(LoosePages::new(snapshot)));
    }
    if has_chunk || region.loose.is_none() {
        let chunk = load(region, name, position, base)?;
        chunk.changed = checkpoint;
        return Ok(page_of(Arc::make_mut(&mut chunk.bytes).as_mut_slice(), page));
    }
    let loose = region.loose.as_mut().ok_or(ReplayError::Invalid("a page has no place"))?;
    Ok(Arc::make_mut(loose).change(page, is_xored, checkpoint)?)
}

/// The overlay's chunk, which is read from the snapshot or from its sealed block at its first change.
fn load<'a>(
    region: &'a mut RegionState,
    name: &RegionName,
    position: u64,
    base: &mut dyn Base,
) -> Result<&'a mut Chunk, ReplayError> {
    if let Some(deferred) = region.deferred.remove(&position) {
        region.chunks.insert(position, open(&deferred, base)?);
    }
    Ok(match region.chunks.entry(position) {
        std::collections::btree_map::Entry::Occupied(chunk) => chunk.into_mut(),
        std::collections::btree_map::Entry::Vacant(place) => {
            let mut bytes = vec![0; CHUNK_BYTES];
            if position < region.bytes.div_ceil(CHUNK) {
                base.read_chunk(name, position, &mut bytes)?;
            }
            let mut changed = 0;
            if let Some(loose) = &mut region.loose
                && loose.positions_from(position).next() == Some(position)
            {
                loose.lay_over(position * CHUNK, &mut bytes);
                changed = loose.changed;
                Arc::make_mut(loose).forget(position);
            }
            place.insert(Chunk { bytes: Arc::new(bytes), changed })
        }
    })
}

pub(crate) fn decrypt(payload: &[u8], base: &mut dyn Base) -> Result<Vec<u8>, ReplayError> {
    decrypt_beside(None, payload, base).map(|(_, plain)| plain)
}

/// Returns the key and the plaintext of a checkpoint, which follows this piece in its payload.
pub(crate) fn decrypt_beside(
    piece: Option<PackPiece>,
    payload: &[u8],
    base: &mut dyn Base,
) -> Result<(KeyId, Vec<u8>), ReplayError> {
    let context = [CONTEXT, &piece.map_or_else(Vec::new, |piece| piece.encode())].concat();
    let ((id, nonce), body): ((KeyId, [u8; NONCE_BYTES]), _) =
        postcard::take_from_bytes(payload).map_err(|_| ReplayError::Invalid("it is too short"))?;
    let (key, mut body) = (base.key(id).ok_or(ReplayError::Key(id))?, body.to_vec());
    key.cipher.open(nonce, &context, &mut body).map_err(ReplayError::Invalid)?;
    let bytes = zstd::zstd_safe::get_frame_content_size(&body).ok().flatten();
    let bytes = bytes.filter(|bytes| *bytes <= PLAIN_BYTES_MAX as u64);
    let plain = bytes.and_then(|bytes| zstd::bulk::decompress(&body, bytes as usize).ok());
    Ok((id, plain.ok_or(ReplayError::Invalid("it cannot be decompressed"))?))
}
