//! The envelope of everything stored or sent: a magic number, a version, then a postcard body.

use std::convert::Infallible;

use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Describes an encoding: its magic number, the one version that this build reads and writes, and its size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Format {
    /// The name used in error messages.
    pub name: &'static str,
    /// First four bytes.
    pub magic: [u8; 4],
    /// Next two bytes, little endian.
    pub version: u16,
    /// Maximum size in bytes, including the envelope.
    pub bytes_max: usize,
}

/// Size of the envelope: magic number and version.
pub(crate) const ENVELOPE_BYTES: usize = 6;

/// An encoding or decoding error.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The data exceeds the format's size limit.
    #[error("{format} is too large: {bytes} bytes (limit {bytes_max})")]
    TooLarge {
        /// The format's name.
        format: &'static str,
        /// The limit.
        bytes_max: usize,
        /// The actual size.
        bytes: usize,
    },
    /// The magic number does not match the format.
    #[error("not a valid {format}: wrong magic number")]
    Magic {
        /// The format's name.
        format: &'static str,
    },
    /// The format version is not supported.
    #[error("{format} has version {found}, but this build reads version {expected}")]
    Version {
        /// The format's name.
        format: &'static str,
        /// Version that this build reads.
        expected: u16,
        /// Version found.
        found: u16,
    },
    /// A count exceeds its limit.
    #[error("{format} has more than {max} {what}")]
    TooMany {
        /// The format's name.
        format: &'static str,
        /// The items counted.
        what: &'static str,
        /// The limit.
        max: usize,
    },
    /// The input is not the canonical encoding of its value.
    #[error("{format} is not canonically encoded")]
    NotCanonical {
        /// The format's name.
        format: &'static str,
    },
    /// The body is truncated or malformed.
    #[error("{format} is damaged")]
    Body {
        /// The format's name.
        format: &'static str,
        /// The decoder's error.
        source: DeserializerError<UnexpectedEnd, Infallible>,
    },
    /// The value has no encoding.
    #[error("{format} cannot be encoded")]
    Value {
        /// The format's name.
        format: &'static str,
        /// The encoder's error.
        source: SerializerError<Infallible, Infallible>,
    },
    /// Bytes are left over after the body.
    #[error("{format} has {bytes} trailing bytes")]
    Trailing {
        /// The format's name.
        format: &'static str,
        /// The number of trailing bytes.
        bytes: usize,
    },
}

/// Encodes a value in its envelope.
///
/// # Errors
/// If the result exceeds the format's size limit.
pub fn encode<T: Serialize>(format: Format, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::with_capacity(256);
    bytes.extend_from_slice(&format.magic);
    bytes.extend_from_slice(&format.version.to_le_bytes());
    postcard::to_extend(value, &mut bytes)
        .map_err(|source| CodecError::Value { format: format.name, source })?;
    check_size(format, bytes.len())?;
    Ok(bytes)
}

/// Decodes a value from its envelope, consuming all input.
///
/// # Errors
/// If the input is too large, has the wrong magic number or version, is malformed, or has trailing bytes.
pub fn decode<T: DeserializeOwned>(format: Format, bytes: &[u8]) -> Result<T, CodecError> {
    check_size(format, bytes.len())?;
    if bytes.len() < ENVELOPE_BYTES || bytes[..4] != format.magic {
        return Err(CodecError::Magic { format: format.name });
    }
    let found = u16::from_le_bytes([bytes[4], bytes[5]]);
    if found != format.version {
        return Err(CodecError::Version { format: format.name, expected: format.version, found });
    }
    let (value, rest) = postcard::take_from_bytes(&bytes[ENVELOPE_BYTES..])
        .map_err(|source| CodecError::Body { format: format.name, source })?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(CodecError::Trailing { format: format.name, bytes: rest.len() })
    }
}

fn check_size(format: Format, bytes: usize) -> Result<(), CodecError> {
    if bytes > format.bytes_max {
        return Err(CodecError::TooLarge { format: format.name, bytes_max: format.bytes_max, bytes });
    }
    Ok(())
}
