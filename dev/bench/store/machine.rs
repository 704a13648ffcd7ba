//! The machine's upper bounds: the speed of each operation that any store needs, measured on the states themselves.

use std::fs::{self, File};
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::thread;
use std::time::Instant;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_seal::{NONCE_BYTES, SealKey};
use sustain_store::{FileSource, RegionSource, limits};
use zstd::bulk::{Compressor, Decompressor};

use crate::Outcome;
use crate::measure::median;
use crate::options::Options;
use crate::states::chunks_with_data;

/// The sample size in chunks: 192 MiB, far more than the CPU caches hold.
const CHUNKS_MAX: usize = 3_072;
/// Repetitions of each measurement. The median counts.
const TURNS: usize = 5;
/// Repetitions of the disk measurement, which is the slowest and the most sensitive to other load.
const DISK_TURNS: usize = 3;

/// A speed in bytes per second.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Speed {
    /// On one core.
    pub(crate) one: f64,
    /// On all cores. Two threads of one physical core are barely faster than one.
    pub(crate) all: f64,
}

/// The speed of each operation.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Machine {
    /// Copying within memory.
    pub(crate) copy: Speed,
    /// Reading a file from the page cache.
    pub(crate) read: Speed,
    /// Keyed BLAKE3 of each chunk.
    pub(crate) hash: Speed,
    /// zstd at the store's level, one chunk at a time.
    pub(crate) compress: Speed,
    /// Decompression, in output bytes.
    pub(crate) decompress: Speed,
    /// The store's cipher. Decryption is the same work.
    pub(crate) encrypt: Speed,
    /// Writing a file with one final sync, in bytes per second.
    pub(crate) write: f64,
}

/// The median speed of `work`, which processes `bytes` bytes.
fn speed(turns: usize, bytes: usize, mut work: impl FnMut() -> io::Result<()>) -> Outcome<f64> {
    let mut speeds = Vec::with_capacity(turns);
    for _ in 0..turns {
        let started = Instant::now();
        work()?;
        speeds.push(bytes as f64 / started.elapsed().as_secs_f64());
    }
    Ok(median(speeds).unwrap_or_default())
}

/// Measures `work` on one core and on all. It receives chunks and an output buffer for them.
fn speeds<'a, C: Sync + 'a>(
    chunks: &'a [C],
    buffer: &mut [u8],
    work: impl Fn(&'a [C], &mut [u8]) -> io::Result<()> + Sync,
) -> Outcome<Speed> {
    let one = speed(TURNS, buffer.len(), || work(chunks, buffer))?;
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let share = chunks.len().div_ceil(cores);
    let all = speed(TURNS, buffer.len(), || {
        thread::scope(|scope| {
            let parts = chunks.chunks(share).zip(buffer.chunks_mut(share * CHUNK_BYTES));
            let threads: Vec<_> =
                parts.map(|(chunks, buffer)| scope.spawn(|| work(chunks, buffer))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    })?;
    Ok(Speed { one, all })
}

fn encrypt(chunks: &[Vec<u8>]) -> io::Result<()> {
    let (key, mut sealed) = (SealKey::derive(&[7; 32]), Vec::new());
    chunks.iter().try_for_each(|chunk| {
        sealed.clone_from(chunk);
        key.seal([0; NONCE_BYTES], &[], &mut sealed).map_err(|_| io::ErrorKind::InvalidInput.into())
    })
}

impl Machine {
    pub(crate) fn measure(options: &Options) -> Outcome<Self> {
        let path = options.data.join("1/ram");
        let source = FileSource::open(&path)?;
        let data: Vec<Vec<u8>> =
            chunks_with_data(&source)?.map(|(_, chunk)| chunk).take(CHUNKS_MAX).collect();
        let mut buffer = vec![1; data.len() * CHUNK_BYTES];
        let pairs = |buffer: &'_ mut [u8], each: &mut dyn FnMut(usize, &mut [u8]) -> io::Result<()>| {
            buffer
                .as_chunks_mut::<CHUNK_BYTES>()
                .0
                .iter_mut()
                .enumerate()
                .try_for_each(|(number, buffer)| each(number, buffer))
        };
        let copy = speeds(&data, &mut buffer, |chunks, buffer| {
            pairs(buffer, &mut |number, buffer| {
                buffer.copy_from_slice(&chunks[number]);
                Ok(())
            })
        })?;
        let positions: Vec<u64> = (0..source.bytes() / CHUNK_BYTES as u64).take(data.len()).collect();
        let in_file = &mut buffer[..positions.len() * CHUNK_BYTES];
        let read = speeds(&positions, in_file, |positions, buffer| {
            pairs(buffer, &mut |number, buffer| {
                source.read_at(positions[number] * CHUNK_BYTES as u64, buffer)
            })
        })?;
        let hash = speeds(&data, &mut buffer, |chunks, _| {
            for chunk in chunks {
                std::hint::black_box(blake3::keyed_hash(&[7; 32], chunk));
            }
            Ok(())
        })?;
        let compress = speeds(&data, &mut buffer, |chunks, _| {
            let mut compressor = Compressor::new(limits::ZSTD_LEVEL)?;
            chunks.iter().try_for_each(|chunk| compressor.compress(chunk).map(drop))
        })?;
        let mut compressor = Compressor::new(limits::ZSTD_LEVEL)?;
        let frames: Vec<_> = data.iter().map(|chunk| compressor.compress(chunk)).collect::<Result<_, _>>()?;
        let decompress = speeds(&frames, &mut buffer, |frames, buffer| {
            let mut decompressor = Decompressor::new()?;
            pairs(buffer, &mut |number, buffer| {
                decompressor.decompress_to_buffer(&frames[number], buffer).map(drop)
            })
        })?;
        let encrypt = speeds(&data, &mut buffer, |chunks, _| encrypt(chunks))?;
        let written = options.scratch.join("written");
        let write = speed(DISK_TURNS, buffer.len(), || {
            let mut file = File::create(&written)?;
            file.write_all(&buffer)?;
            file.sync_all()
        })?;
        fs::remove_file(&written)?;
        Ok(Self { copy, read, hash, compress, decompress, encrypt, write })
    }

    pub(crate) fn print(&self) {
        let Self { copy, read, hash, compress, decompress, encrypt, write } = *self;
        let level = limits::ZSTD_LEVEL;
        println!("\nmachine limits, MB/s on the states' memory                   one core  all cores");
        for (name, speed) in [
            ("memory copy", copy),
            ("read from the page cache", read),
            ("BLAKE3", hash),
            (&format!("zstd {level}"), compress),
            ("zstd, decoding", decompress),
            ("encryption", encrypt),
        ] {
            println!("    {name:<54} {:>10.0} {:>10.0}", speed.one / 1e6, speed.all / 1e6);
        }
        println!("    {:<54} {:>10.0}", "a file, written and synced", write / 1e6);
    }
}
