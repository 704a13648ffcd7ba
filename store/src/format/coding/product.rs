//! Logic: multiplies slices by a constant in GF(2^8), with the widest instructions that the running CPU has.
//!
//! Multiplication distributes over XOR, so a byte's product is the XOR of the products of its two halves. Each half
//! indexes a table of 16 bytes, and `pshufb` looks up a whole vector at once. The library's own vector code is fixed
//! at build time, by default to AVX2, and crashes on CPUs without it.

#![allow(unsafe_code, reason = "vector instructions that are selected at run time")]

use reed_solomon_erasure::galois_8::mul;

/// A constant, with its products by all low and all high halves of a byte.
pub(super) struct Factor {
    low: [u8; 16],
    high: [u8; 16],
}

impl Factor {
    pub(super) fn new(factor: u8) -> Self {
        let table = |shift: u8| std::array::from_fn(|half| mul(factor, (half as u8) << shift));
        Self { low: table(0), high: table(4) }
    }

    /// Adds the product of each input byte to the output byte at its position.
    pub(super) fn add_product(&self, input: &[u8], output: &mut [u8]) {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") {
            // SAFETY: the CPU has AVX2.
            return unsafe { x86::avx2(self, input, output) };
        } else if is_x86_feature_detected!("ssse3") {
            // SAFETY: the CPU has SSSE3.
            return unsafe { x86::ssse3(self, input, output) };
        }
        self.bytewise(input, output);
    }

    fn bytewise(&self, input: &[u8], output: &mut [u8]) {
        for (byte, sum) in input.iter().zip(output) {
            *sum ^= self.low[usize::from(byte & 15)] ^ self.high[usize::from(byte >> 4)];
        }
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;
    use std::mem::transmute;

    use super::Factor;

    /// Defines [`Factor::add_product`] for one vector type. The caller must ensure that the CPU has the feature.
    macro_rules! kernel {
        (
            $name:ident, $feature:literal, $vector:ty,
            $splat:ident, $and:ident, $xor:ident, $shift:ident, $look:ident
        ) => {
            #[target_feature(enable = $feature)]
            pub(super) unsafe fn $name(factor: &Factor, input: &[u8], output: &mut [u8]) {
                const BYTES: usize = size_of::<$vector>();
                let length = input.len().min(output.len());
                let (inputs, input_rest) = input[..length].split_at(length / BYTES * BYTES);
                let (outputs, output_rest) = output[..length].split_at_mut(inputs.len());
                // SAFETY: the caller has checked the feature. Vectors are plain bytes, and each load and store is
                // unaligned and covers exactly one chunk.
                unsafe {
                    let load = |bytes: &[u8]| bytes.as_ptr().cast::<[u8; BYTES]>().read();
                    let low = transmute::<[[u8; 16]; BYTES / 16], $vector>([factor.low; BYTES / 16]);
                    let high = transmute::<[[u8; 16]; BYTES / 16], $vector>([factor.high; BYTES / 16]);
                    let half = $splat(15);
                    for (input, output) in inputs.chunks_exact(BYTES).zip(outputs.chunks_exact_mut(BYTES)) {
                        let bytes = transmute::<[u8; BYTES], $vector>(load(input));
                        let lows = $look(low, $and(bytes, half));
                        let highs = $look(high, $and($shift::<4>(bytes), half));
                        let sum = $xor(transmute::<[u8; BYTES], $vector>(load(output)), $xor(lows, highs));
                        output.as_mut_ptr().cast::<$vector>().write_unaligned(sum);
                    }
                }
                factor.bytewise(input_rest, output_rest);
            }
        };
    }

    kernel!(
        ssse3,
        "ssse3",
        __m128i,
        _mm_set1_epi8,
        _mm_and_si128,
        _mm_xor_si128,
        _mm_srli_epi64,
        _mm_shuffle_epi8
    );
    kernel!(
        avx2,
        "avx2",
        __m256i,
        _mm256_set1_epi8,
        _mm256_and_si256,
        _mm256_xor_si256,
        _mm256_srli_epi64,
        _mm256_shuffle_epi8
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_implementation_agrees_with_the_field() {
        type Kernel = fn(&Factor, &[u8], &mut [u8]);
        let mut kernels: Vec<Kernel> = vec![Factor::add_product, Factor::bytewise];
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("ssse3") {
            // SAFETY: the CPU has SSSE3.
            kernels.push(|factor, input, output| unsafe { x86::ssse3(factor, input, output) });
        }
        // Misaligned, with every byte value and a remainder.
        let input: Vec<u8> = (0..=u8::MAX).cycle().take(300).collect();
        for factor in 0..=u8::MAX {
            let expected: Vec<u8> = input[1..].iter().map(|byte| 0x5a ^ mul(factor, *byte)).collect();
            for kernel in &kernels {
                let mut output = vec![0x5a; expected.len()];
                kernel(&Factor::new(factor), &input[1..], &mut output);
                assert_eq!(output, expected, "factor {factor}");
            }
        }
    }
}
