//! Linear combinations of byte slices.

use reed_solomon_erasure::galois_8::{mul_slice, mul_slice_xor};

/// The bytes processed at a time, chosen so that all inputs and one output stay in the L1 cache.
const TILE_BYTES: usize = 2_048;

/// Sets each output to a linear combination of the inputs, with the coefficients in its row. All inputs and outputs
/// have the same length.
pub(super) fn mix(rows: &[&[u8]], inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    let bytes = inputs.first().map_or(0, |input| input.len());
    for start in (0..bytes).step_by(TILE_BYTES) {
        let tile = start..bytes.min(start + TILE_BYTES);
        for (row, output) in rows.iter().zip(outputs.iter_mut()) {
            let output = &mut output[tile.clone()];
            let mut products = row.iter().zip(inputs).map(|(factor, input)| (*factor, &input[tile.clone()]));
            if let Some((factor, input)) = products.next() {
                mul_slice(factor, input, output);
            }
            for (factor, input) in products {
                mul_slice_xor(factor, input, output);
            }
        }
    }
}
