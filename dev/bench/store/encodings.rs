//! Compares delta encodings by size and speed. Each runs on one core, in memory and directly on the zstd library,
//! which isolates the cost of the encoding. The first state is the base. A state's changed chunks are those that no
//! earlier state has.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use sustain_proto::is_zero;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::{FileSource, RegionSource};
use zstd::zstd_safe::{CCtx, CParameter, get_error_name};

use crate::Outcome;
use crate::states::{COUNT, REGIONS, States, chunks_with_data};

/// The guest's page size.
const PAGE_BYTES: usize = 4_096;

/// The contents and the dictionary of a frame.
#[derive(Clone, Copy, PartialEq)]
enum Method {
    /// Complete chunks.
    Whole,
    /// Chunks XORed with those of the base.
    Xor,
    /// Complete chunks, with those of the base as the dictionary.
    Prefix,
    /// The pages that differ from the base, with the base's pages as the dictionary.
    Pages,
}

/// One row of the table.
struct Encoding {
    name: &'static str,
    method: Method,
    level: i32,
    /// Chunks per frame.
    chunks: usize,
}

const ENCODINGS: [Encoding; 13] = [
    Encoding { name: "whole, zstd 1", method: Method::Whole, level: 1, chunks: 1 },
    Encoding { name: "whole, 4 chunks, zstd 1", method: Method::Whole, level: 1, chunks: 4 },
    Encoding { name: "whole, zstd 3", method: Method::Whole, level: 3, chunks: 1 },
    Encoding { name: "XOR base, zstd 1", method: Method::Xor, level: 1, chunks: 1 },
    Encoding { name: "base as prefix, zstd 1", method: Method::Prefix, level: 1, chunks: 1 },
    Encoding { name: "base as prefix, zstd 3", method: Method::Prefix, level: 3, chunks: 1 },
    Encoding { name: "pages, zstd 3", method: Method::Pages, level: 3, chunks: 1 },
    Encoding { name: "pages of 4 chunks, zstd 3", method: Method::Pages, level: 3, chunks: 4 },
    Encoding { name: "pages of 16 chunks, zstd 1", method: Method::Pages, level: 1, chunks: 16 },
    Encoding { name: "pages of 16 chunks, zstd 2", method: Method::Pages, level: 2, chunks: 16 },
    Encoding { name: "pages of 16 chunks, zstd 3", method: Method::Pages, level: 3, chunks: 16 },
    Encoding { name: "pages of 16 chunks, zstd 5", method: Method::Pages, level: 5, chunks: 16 },
    Encoding { name: "pages of 64 chunks, zstd 3", method: Method::Pages, level: 3, chunks: 64 },
];

/// A changed chunk, and the base's chunk at the same position.
struct Change {
    new: Vec<u8>,
    base: Vec<u8>,
}

fn compress(level: i32, prefix: &[u8], data: &[u8], to: &mut [u8]) -> Outcome<usize> {
    let mut context = CCtx::create();
    let fail = |code| get_error_name(code).to_owned();
    context.set_parameter(CParameter::CompressionLevel(level)).map_err(fail)?;
    if !prefix.is_empty() {
        context.set_parameter(CParameter::WindowLog(24)).map_err(fail)?;
        context.ref_prefix(prefix).map_err(fail)?;
    }
    Ok(context.compress2(to, data).map_err(fail)?)
}

impl Encoding {
    fn add(&self, change: &Change, data: &mut Vec<u8>, prefix: &mut Vec<u8>) {
        let Change { new, base } = change;
        match self.method {
            Method::Whole => data.extend_from_slice(new),
            Method::Xor => data.extend(new.iter().zip(base).map(|(new, base)| new ^ base)),
            Method::Prefix => {
                data.extend_from_slice(new);
                prefix.extend_from_slice(base);
            }
            Method::Pages => {
                let pages = new.chunks(PAGE_BYTES).zip(base.chunks(PAGE_BYTES));
                for (new, base) in pages.filter(|(new, base)| new != base && !is_zero(new)) {
                    data.extend_from_slice(new);
                    prefix.extend_from_slice(if is_zero(base) { &[] } else { base });
                }
            }
        }
    }

    /// The encoded size and the time to encode. The time includes comparing pages but no hashing.
    fn measure(&self, changes: &[Change]) -> Outcome<(usize, Duration)> {
        let mut to = vec![0; 2 * self.chunks * CHUNK_BYTES];
        let (mut data, mut prefix, mut bytes) = (Vec::new(), Vec::new(), 0);
        let started = Instant::now();
        for group in changes.chunks(self.chunks) {
            data.clear();
            prefix.clear();
            group.iter().for_each(|change| self.add(change, &mut data, &mut prefix));
            bytes += compress(self.level, &prefix, &data, &mut to)?;
        }
        Ok((bytes, started.elapsed()))
    }
}

/// The result of an encoding or a program.
pub(crate) struct Stored {
    pub(crate) name: String,
    /// The bytes and seconds for the first state, if it was stored.
    pub(crate) first: Option<(u64, f64)>,
    /// The bytes and seconds for all later states together.
    pub(crate) later: Option<(u64, f64)>,
}

/// The first state's chunks of a region, and each later state's changes.
fn changes(states: &States, region: &str) -> Outcome<(Vec<Change>, Vec<Vec<Change>>)> {
    let open = |number: usize| FileSource::open(&states.path(number).join(region));
    let base = open(1)?;
    let mut known = HashSet::new();
    let mut first = Vec::new();
    for (_, new) in chunks_with_data(&base)? {
        known.insert(blake3::hash(&new));
        first.push(Change { new, base: Vec::new() });
    }
    let mut later = Vec::new();
    for number in 2..=COUNT {
        let mut changed = Vec::new();
        for (position, new) in chunks_with_data(&open(number)?)? {
            if known.insert(blake3::hash(&new)) {
                let mut before = vec![0; new.len()];
                base.read_at(position * CHUNK_BYTES as u64, &mut before)?;
                changed.push(Change { new, base: before });
            }
        }
        later.push(changed);
    }
    Ok((first, later))
}

/// Measures all encodings. Only those of complete chunks also apply to the first state.
pub(crate) fn measure(states: &States) -> Outcome<Vec<Stored>> {
    let mut rows: Vec<Stored> = ENCODINGS
        .iter()
        .map(|encoding| Stored {
            name: encoding.name.to_owned(),
            first: (encoding.method == Method::Whole).then_some((0, 0.0)),
            later: Some((0, 0.0)),
        })
        .collect();
    // Process one region at a time, to limit memory use.
    for region in REGIONS {
        let (first, later) = changes(states, region)?;
        for (encoding, row) in ENCODINGS.iter().zip(&mut rows) {
            for (sum, changes) in
                [(&mut row.first, std::slice::from_ref(&first)), (&mut row.later, &later[..])]
            {
                let Some((bytes, seconds)) = sum else { continue };
                for changes in changes {
                    let (more, longer) = encoding.measure(changes)?;
                    *bytes += more as u64;
                    *seconds += longer.as_secs_f64();
                }
            }
        }
    }
    Ok(rows)
}
