//! Models what a power cut leaves of unsynced bytes and names.
//!
//! The model covers everything that ext4, XFS or btrfs may do, and somewhat more:
//!
//! - Bytes survive once their file has been synced. Any subset of later writes may survive, complete or torn. A torn
//!   write leaves its first sectors, any subset of its 512- or 4096-byte sectors (including the ends without the
//!   middle), or only the file's new length with zeros as contents (delayed allocation).
//! - Names survive once their directory has been synced. Any subset of later creations, renames and removals may
//!   survive. Syncing a file does not make its name durable, and a surviving name does not imply surviving bytes:
//!   unsynced bytes may be zero, torn or missing. A rename either happens or does not; at worst both names remain.
//!   If a directory's name is lost, so are its contents.
//! - A failed sync loses its data. Reads still see the bytes and a later sync succeeds, but they may never reach the
//!   disk, because Linux marks the pages clean.
//!
//! Not modelled: torn sectors, spontaneous corruption, and disks that acknowledge a sync before completing it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A file, independent of its names.
pub(crate) type Inode = usize;

/// A small xorshift generator that decides what a power cut loses. Regression tests depend on its exact sequence.
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Default for Random {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = Self((seed ^ 0x5851_f42d_4c95_7f2d).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        // Discard the first outputs, which are similar for similar seeds.
        (0..4).for_each(|_| _ = random.below(2));
        random
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }
}

/// How much unsynced data survives a power cut. The extremes find the most bugs, so they are likely.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Survival {
    Nothing,
    Everything,
    /// Everything up to this moment, as with a journaling file system. The last write may be torn.
    UpTo(u64),
    /// Each change is decided independently.
    Any,
}

impl Survival {
    pub(crate) fn choose(random: &mut Random, moments: std::ops::Range<u64>) -> Self {
        match random.below(8) {
            0 => Self::Nothing,
            1 => Self::Everything,
            2 | 3 if !moments.is_empty() => {
                Self::UpTo(moments.start + random.below(moments.end - moments.start))
            }
            _ => Self::Any,
        }
    }

    /// Whether a change made at this moment survives, and whether it may be torn.
    fn of(self, moment: u64, random: &mut Random) -> (bool, bool) {
        match self {
            Self::Nothing => (false, false),
            Self::Everything => (true, false),
            Self::UpTo(last) => (moment <= last, moment == last),
            Self::Any => (random.chance(2), true),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Write {
    Bytes(u64, Vec<u8>),
    Length(u64),
}

impl Write {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Length(length) => bytes.resize(*length as usize, 0),
            Self::Bytes(offset, data) => {
                let (start, end) = (*offset as usize, *offset as usize + data.len());
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[start..end].copy_from_slice(data);
            }
        }
    }

    /// The parts of a torn write that survive.
    fn tear(&self, random: &mut Random) -> Vec<Self> {
        let Self::Bytes(offset, data) = self else { return vec![self.clone()] };
        let sector = if random.chance(2) { 512 } else { 4_096 };
        match random.below(4) {
            0 => {
                let sectors = self.sectors(512);
                let count = random.below(sectors.len() as u64 + 1) as usize;
                sectors.into_iter().take(count).collect()
            }
            // Only the new length survives. This never shortens a file that is already longer.
            1 => vec![Self::Bytes(*offset + data.len() as u64, Vec::new())],
            2 => {
                let sectors = self.sectors(sector);
                let last = sectors.len().saturating_sub(1);
                sectors
                    .into_iter()
                    .enumerate()
                    .filter(|(n, _)| *n == 0 || *n == last)
                    .map(|(_, s)| s)
                    .collect()
            }
            _ => self.sectors(sector).into_iter().filter(|_| random.chance(2)).collect(),
        }
    }

    /// Splits the write into sectors.
    fn sectors(&self, sector: u64) -> Vec<Self> {
        let Self::Bytes(offset, data) = self else { return vec![self.clone()] };
        let (mut at, end, mut sectors) = (*offset, *offset + data.len() as u64, Vec::new());
        while at < end {
            let next = end.min((at / sector + 1) * sector);
            let part = &data[(at - offset) as usize..(next - offset) as usize];
            sectors.push(Self::Bytes(at, part.to_vec()));
            at = next;
        }
        sectors
    }
}

/// A file's contents, both as reads see them and as far as they are durable.
#[derive(Debug, Default, Clone)]
pub(crate) struct Content {
    pub(crate) now: Vec<u8>,
    safe: Vec<u8>,
    /// The writes since the last sync, each with its moment.
    pending: Vec<(u64, Write)>,
}

impl Content {
    pub(crate) fn write(&mut self, moment: u64, write: Write) {
        write.apply(&mut self.now);
        self.pending.push((moment, write));
    }

    pub(crate) fn sync(&mut self) {
        self.pending.drain(..).for_each(|(_, write)| write.apply(&mut self.safe));
    }

    /// Simulates a failed sync.
    pub(crate) fn sync_in_vain(&mut self, random: &mut Random) {
        let survival = Survival::choose(random, self.moments());
        self.forget(survival, random);
    }

    /// Simulates a power cut and the restart.
    pub(crate) fn cut(&mut self, survival: Survival, random: &mut Random) {
        self.forget(survival, random);
        self.now.clone_from(&self.safe);
    }

    /// Corrupts the bytes both in memory and on disk.
    pub(crate) fn damage(&mut self, damage: impl Fn(&mut Vec<u8>)) {
        damage(&mut self.now);
        damage(&mut self.safe);
    }

    pub(crate) fn moments(&self) -> std::ops::Range<u64> {
        let moment = |write: Option<&(u64, Write)>| write.map(|(moment, _)| *moment);
        moment(self.pending.first()).unwrap_or(0)..moment(self.pending.last()).map_or(0, |last| last + 1)
    }

    fn forget(&mut self, survival: Survival, random: &mut Random) {
        for (moment, write) in std::mem::take(&mut self.pending) {
            match survival.of(moment, random) {
                (false, _) => {}
                (true, true) if random.chance(2) => {
                    write.tear(random).iter().for_each(|part| part.apply(&mut self.safe));
                }
                (true, _) => write.apply(&mut self.safe),
            }
        }
    }
}

/// The target of a name: a file, or `None` for a directory.
pub(crate) type Entry = Option<Inode>;

/// The names of all files and directories, both as lookups see them and as far as they are durable.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub(crate) now: BTreeMap<PathBuf, Entry>,
    safe: BTreeMap<PathBuf, Entry>,
    /// The changes since their directory was last synced: the moment, the name and its new target, if any. Both
    /// changes of a rename have the same moment.
    pending: Vec<(u64, PathBuf, Option<Entry>)>,
}

fn set(names: &mut BTreeMap<PathBuf, Entry>, path: &Path, entry: Option<Entry>) {
    match entry {
        Some(entry) => names.insert(path.to_owned(), entry),
        None => names.remove(path),
    };
}

impl Names {
    pub(crate) fn change(&mut self, moment: u64, path: &Path, entry: Option<Entry>) {
        set(&mut self.now, path, entry);
        self.pending.push((moment, path.to_owned(), entry));
    }

    pub(crate) fn sync(&mut self, folder: &Path) {
        let (inside, outside) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|(_, path, _)| path.parent() == Some(folder));
        self.pending = outside;
        let inside: Vec<(u64, PathBuf, Option<Entry>)> = inside;
        inside.iter().for_each(|(_, path, entry)| set(&mut self.safe, path, *entry));
    }

    pub(crate) fn moments(&self) -> std::ops::Range<u64> {
        let moments = self.pending.iter().map(|(moment, ..)| *moment);
        moments.clone().min().unwrap_or(0)..moments.max().map_or(0, |last| last + 1)
    }

    /// Simulates a power cut and the restart.
    pub(crate) fn cut(&mut self, survival: Survival, random: &mut Random) {
        let pending = std::mem::take(&mut self.pending);
        let mut decided: Option<(u64, bool)> = None;
        for (moment, path, entry) in pending {
            let survives = match decided {
                Some((of, survives)) if of == moment => survives,
                _ => survival.of(moment, random).0,
            };
            decided = Some((moment, survives));
            // Occasionally a rename also leaves the old name. The new name is recorded first.
            let stays = entry.is_none() && matches!(survival, Survival::Any) && random.chance(8);
            if survives && !stays {
                set(&mut self.safe, &path, entry);
            }
        }
        // A directory sorts before its contents.
        let mut found: BTreeMap<PathBuf, Entry> = BTreeMap::new();
        for (path, entry) in &self.safe {
            let parent = path.parent().unwrap_or(Path::new("/"));
            if parent == Path::new("/") || found.get(parent) == Some(&None) {
                found.insert(path.clone(), *entry);
            }
        }
        self.now.clone_from(&found);
        self.safe = found;
    }
}
