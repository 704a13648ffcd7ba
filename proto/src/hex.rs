//! Ids as lower-case hexadecimal text.

use data_encoding::HEXLOWER;

/// A string is not a hexadecimal id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HexError {
    /// The string has the wrong length.
    #[error("expected an id of {expected} hexadecimal digits, found {found}")]
    Length {
        /// The expected number of digits.
        expected: usize,
        /// The length of the string in bytes.
        found: usize,
    },
    /// A character is not a lower-case hexadecimal digit.
    #[error("character {position} is not one of 0-9 and a-f")]
    Digit {
        /// Its zero-based position.
        position: usize,
    },
}

pub(crate) fn encode(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

pub(crate) fn decode<const N: usize>(text: &str) -> Result<[u8; N], HexError> {
    if text.len() != N * 2 {
        return Err(HexError::Length { expected: N * 2, found: text.len() });
    }
    let mut bytes = [0_u8; N];
    match HEXLOWER.decode_mut(text.as_bytes(), &mut bytes) {
        Ok(_) => Ok(bytes),
        Err(partial) => Err(HexError::Digit { position: partial.error.position }),
    }
}

/// Decodes a hexadecimal string of any length up to `bytes_max` bytes; `None` if it is invalid or too long.
pub(crate) fn decode_all(text: &str, bytes_max: usize) -> Option<Vec<u8>> {
    if text.len() > bytes_max * 2 {
        return None;
    }
    HEXLOWER.decode(text.as_bytes()).ok()
}
