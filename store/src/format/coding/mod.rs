//! Logic: the erasure code. It encodes a pack as fragments, and decodes the pack or other fragments from any `needed`
//! of them.
//!
//! The code is Reed–Solomon over bytes: each byte of a fragment is a linear combination of the bytes at the same
//! offset in the shards. The coefficients depend only on the fragment counts; see docs/reference/format.md.

mod matrix;
mod product;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::Cut;

use crate::limits;
use matrix::{Matrix, generator, invert, mix, times};

/// An error from encoding or decoding fragments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CodingError {
    /// The number of distinct fragments is not the number needed, or a fragment number is out of range.
    #[error("expected {needed} distinct fragments out of {total}")]
    Fragments {
        /// The number of fragments needed.
        needed: u8,
        /// The total number of fragments.
        total: u8,
    },
    /// The fragment buffers differ in length.
    #[error("the fragment buffers differ in length or have the wrong count")]
    Lengths,
}

/// An erasure code: the fragment counts and the generator matrix.
#[derive(Debug)]
pub(crate) struct Code {
    needed: u8,
    total: u8,
    generator: Matrix,
}

impl Code {
    pub(crate) fn new(cut: &Cut) -> Self {
        let Cut { needed, total, .. } = *cut;
        Self { needed, total, generator: generator(needed, total) }
    }

    /// Computes how to derive the fragments `want` from the fragments `have`. The first `needed` fragments are the
    /// shards themselves.
    pub(crate) fn recipe(&self, have: &[u8], want: &[u8]) -> Result<Recipe, CodingError> {
        let Self { needed, total, ref generator } = *self;
        let wrong = CodingError::Fragments { needed, total };
        let row = |number: &u8| generator.get(usize::from(*number)).cloned().ok_or(wrong);
        if have.len() != usize::from(needed) {
            return Err(wrong);
        }
        // Duplicate numbers make the matrix singular.
        let shards = invert(have.iter().map(row).collect::<Result<_, _>>()?).ok_or(wrong)?;
        let rows = want.iter().map(|number| {
            if let Some(at) = have.iter().position(|have| have == number) {
                return Ok(Row::Copy(at));
            }
            Ok(Row::Mix(times(&row(number)?, &shards)))
        });
        Ok(Recipe { have: have.to_vec(), want: want.to_vec(), rows: rows.collect::<Result<_, _>>()? })
    }
}

#[derive(Debug, Clone)]
enum Row {
    Copy(usize),
    Mix(Vec<u8>),
}

/// The coefficients that derive one set of fragments from another.
#[derive(Debug, Clone)]
pub(crate) struct Recipe {
    have: Vec<u8>,
    want: Vec<u8>,
    rows: Vec<Row>,
}

impl Recipe {
    /// The numbers of the input fragments, in order.
    pub(crate) fn have(&self) -> &[u8] {
        &self.have
    }

    /// Computes a byte range of every wanted fragment from the same range of the inputs.
    pub(crate) fn apply(&self, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) -> Result<(), CodingError> {
        let bytes = inputs.first().map_or(0, |input| input.len());
        let lengths = inputs.iter().map(|input| input.len()).chain(outputs.iter().map(|output| output.len()));
        if inputs.len() != self.have.len()
            || outputs.len() != self.want.len()
            || lengths.into_iter().any(|length| length != bytes)
        {
            return Err(CodingError::Lengths);
        }
        let (mut rows, mut mixed) = (Vec::new(), Vec::new());
        for (row, output) in self.rows.iter().zip(outputs) {
            match row {
                Row::Copy(input) => output.copy_from_slice(inputs[*input]),
                Row::Mix(factors) => {
                    rows.push(&**factors);
                    mixed.push(&mut **output);
                }
            }
        }
        mix(&rows, inputs, &mut mixed);
        Ok(())
    }
}

/// A cache of codes. Constructing a code takes longer than encoding a small pack.
#[derive(Debug, Default)]
pub(crate) struct Codes(Mutex<BTreeMap<(u8, u8), Arc<Code>>>);

impl Codes {
    /// Returns the code for parameters that have passed [`Cut::check`].
    pub(crate) fn of(&self, cut: &Cut) -> Arc<Code> {
        let mut codes = self.0.lock();
        let key = (cut.needed, cut.total);
        if codes.len() >= limits::CODES_KEPT && !codes.contains_key(&key) {
            codes.clear();
        }
        codes.entry(key).or_insert_with(|| Arc::new(Code::new(cut))).clone()
    }
}

#[cfg(test)]
mod tests;
