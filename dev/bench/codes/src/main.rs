//! Compares erasure coding libraries: the cost of encoding and decoding on one core, for several extent sizes.
//!
//! An extent is split into k data fragments, and m − k parity fragments are added. Any k of the m rebuild it.
//! Encoding computes all parity fragments. Decoding rebuilds an extent that has lost half of its data fragments
//! (rounded down), from the rest and as many parity fragments, and the result is compared with the data. Speeds are
//! in GB/s of data, the best of several runs.

use std::time::Instant;

const EXTENTS: [usize; 4] = [64 << 10, 256 << 10, 1 << 20, 4 << 20];
const CODES: [(usize, usize); 3] = [(6, 16), (6, 24), (12, 48)];
/// The data processed in one run.
const TURN_BYTES: usize = 24 << 20;
const TURNS: usize = 5;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// A library, configured for one code.
trait Library {
    /// Computes the parity fragments.
    fn encode(&self, data: &[Vec<u8>]) -> Outcome<Vec<Vec<u8>>>;

    /// Rebuilds the data fragments from an incomplete set.
    fn decode(&self, have: Vec<Option<Vec<u8>>>) -> Outcome<Vec<Vec<u8>>>;
}

/// A matrix code over GF(2^8), in processor-specific C.
struct Erasure(reed_solomon_erasure::galois_8::ReedSolomon, usize);

impl Library for Erasure {
    fn encode(&self, data: &[Vec<u8>]) -> Outcome<Vec<Vec<u8>>> {
        let mut parity = vec![vec![0; data[0].len()]; self.0.parity_shard_count()];
        self.0.encode_sep(data, &mut parity)?;
        Ok(parity)
    }

    fn decode(&self, mut have: Vec<Option<Vec<u8>>>) -> Outcome<Vec<Vec<u8>>> {
        self.0.reconstruct_data(&mut have)?;
        have.truncate(self.1);
        have.into_iter().map(|fragment| fragment.ok_or_else(|| "not rebuilt".into())).collect()
    }
}

/// A fast Fourier transform over GF(2^16), in Rust.
struct Simd(usize, usize);

impl Library for Simd {
    fn encode(&self, data: &[Vec<u8>]) -> Outcome<Vec<Vec<u8>>> {
        Ok(reed_solomon_simd::encode(self.0, self.1 - self.0, data)?)
    }

    fn decode(&self, have: Vec<Option<Vec<u8>>>) -> Outcome<Vec<Vec<u8>>> {
        let data =
            have[..self.0].iter().enumerate().filter_map(|(n, fragment)| Some((n, fragment.as_ref()?)));
        let parity =
            have[self.0..].iter().enumerate().filter_map(|(n, fragment)| Some((n, fragment.as_ref()?)));
        let mut rebuilt = reed_solomon_simd::decode(self.0, self.1 - self.0, data, parity)?;
        let mut all = Vec::new();
        for (number, fragment) in have.into_iter().take(self.0).enumerate() {
            all.push(fragment.or_else(|| rebuilt.remove(&number)).ok_or("not rebuilt")?);
        }
        Ok(all)
    }
}

/// The speeds of encoding and decoding, in GB/s.
fn measure(library: &dyn Library, k: usize, m: usize, extent: usize) -> Outcome<(f64, f64)> {
    // One of the libraries requires even fragment lengths.
    let bytes = extent.div_ceil(k).next_multiple_of(64);
    let mut state = 1_u64;
    let mut random = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as u8
    };
    let data: Vec<Vec<u8>> = (0..k).map(|_| (0..bytes).map(|_| random()).collect()).collect();
    let parity = library.encode(&data)?;
    let lost = k / 2;
    let have: Vec<Option<Vec<u8>>> = (data.iter().enumerate().map(|(n, f)| (n >= lost).then(|| f.clone())))
        .chain(parity.iter().enumerate().map(|(n, f)| (n >= m - k - lost).then(|| f.clone())))
        .collect();
    if library.decode(have.clone())? != data {
        return Err("the rebuilt data differs from the original".into());
    }
    let repeats = (TURN_BYTES / extent).max(1);
    let speed = |work: &dyn Fn() -> Outcome<()>| -> Outcome<f64> {
        let mut best = f64::MAX;
        for _ in 0..TURNS {
            let started = Instant::now();
            for _ in 0..repeats {
                work()?;
            }
            best = best.min(started.elapsed().as_secs_f64());
        }
        Ok((repeats * extent) as f64 / best / 1e9)
    };
    let encode = speed(&|| library.encode(&data).map(drop))?;
    let decode = speed(&|| library.decode(have.clone()).map(drop))?;
    Ok((encode, decode))
}

fn main() -> Outcome<()> {
    println!(
        "GB/s of data: encoding, decoding\n{:>10} {:>8} | reed-solomon-erasure | reed-solomon-simd",
        "extent", "k, m"
    );
    for (k, m) in CODES {
        for extent in EXTENTS {
            let erasure = Erasure(reed_solomon_erasure::galois_8::ReedSolomon::new(k, m - k)?, k);
            let (one, other) = (measure(&erasure, k, m, extent)?, measure(&Simd(k, m), k, m, extent)?);
            let code = format!("{k}, {m}");
            println!(
                "{:>6} KiB {code:>8} | {:>9.2} {:>10.2} | {:>8.2} {:>8.2}",
                extent >> 10,
                one.0,
                one.1,
                other.0,
                other.1
            );
        }
    }
    Ok(())
}
