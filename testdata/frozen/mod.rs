//! Compares encodings with the samples in `bytes.txt`. The tests of several crates include this file.

use std::fmt::Debug;

fn lines(name: &str, samples: &[Vec<u8>]) -> String {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    samples.iter().map(|bytes| format!("{name} {}\n", hex(bytes))).collect()
}

/// The frozen samples of this name. `current` is what this build writes for the same values, and may differ.
#[track_caller]
pub(crate) fn samples(name: &str, current: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let bytes = |hex: &str| {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    };
    let text = include_str!("bytes.txt");
    let frozen: Vec<Vec<u8>> =
        text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).map(bytes).collect();
    assert!(
        !frozen.is_empty() && frozen.len() == current.len(),
        "bytes.txt has {} samples of {name}, and this build writes:\n{}",
        frozen.len(),
        lines(name, current)
    );
    frozen
}

/// Checks that this build writes the frozen samples, and returns them.
#[track_caller]
pub(crate) fn assert_bytes(name: &str, current: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let frozen = samples(name, current);
    for (current, frozen) in lines(name, current).lines().zip(lines(name, &frozen).lines()) {
        assert_eq!(current, frozen, "a released encoding has changed");
    }
    frozen
}

/// Checks that the values encode to the frozen samples, and that those decode to the values.
#[track_caller]
pub(crate) fn assert_values<T: Debug + PartialEq>(
    name: &str,
    values: &[T],
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> T,
) {
    let frozen = assert_bytes(name, &values.iter().map(encode).collect::<Vec<_>>());
    for (value, bytes) in values.iter().zip(frozen) {
        assert_eq!(decode(&bytes), *value, "{name}");
    }
}
