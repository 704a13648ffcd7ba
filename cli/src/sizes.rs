//! Byte counts as arguments. Unlike a size in the configuration, a count may be zero or have no unit.

use std::num::IntErrorKind;

use sustain_node::config::Bytes;

/// Parses a plain number of bytes, or a size with a unit.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    match text.parse::<u64>() {
        Ok(bytes) => Ok(bytes),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Err(error.to_string()),
        Err(_) => text.parse().map(Bytes::get).map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::size;

    #[test]
    fn bytes_need_no_unit() {
        for (text, bytes) in
            [("0", 0), ("+7", 7), ("4096", 4_096), ("64KiB", 65_536), ("512M", 512 << 20), ("1TiB", 1 << 40)]
        {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "x", "-1", "1.5", "16777216T", "5 MiB!", "18446744073709551616"] {
            assert!(size(text).is_err(), "{text}");
        }
    }
}
