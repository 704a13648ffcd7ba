//! Logic: parses the list of a region's changes, which has one line per byte range with its offset and length.

use std::ops::Range;

/// Why a text is not a valid list of changes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangedListError {
    /// A line is not two numbers.
    #[error("line {line} is not an offset and a length, in bytes, such as `65536 4096`")]
    Line {
        /// The line number, from 1.
        line: usize,
    },
    /// A range ends beyond the region, so the list belongs to another region or state.
    #[error("line {line} reaches beyond the region's {region_bytes} bytes")]
    Outside {
        /// The line number, from 1.
        line: usize,
        /// The region's size.
        region_bytes: u64,
    },
}

/// Parses a list. Each line has the offset and the length of a range in bytes, in decimal, separated by a space.
/// Ranges may be in any order, overlap or be empty. Empty lines and byte order marks are ignored.
///
/// # Errors
/// If a line is anything else, or its range ends beyond the region.
pub fn parse_changed_list(text: &str, region_bytes: u64) -> Result<Vec<Range<u64>>, ChangedListError> {
    let mut ranges = Vec::new();
    for (number, text) in text.lines().enumerate() {
        let line = number + 1;
        // Lists that were concatenated have a mark on later lines too.
        let words: Vec<&str> = text.trim_start_matches('\u{feff}').split_ascii_whitespace().take(3).collect();
        let (start, bytes) = match words[..] {
            [] => continue,
            [start, bytes] => (decimal(start), decimal(bytes)),
            _ => (None, None),
        };
        let (Some(start), Some(bytes)) = (start, bytes) else {
            return Err(ChangedListError::Line { line });
        };
        let end = start.checked_add(bytes).filter(|end| *end <= region_bytes);
        let end = end.ok_or(ChangedListError::Outside { line, region_bytes })?;
        ranges.push(start..end);
    }
    Ok(ranges)
}

/// Accepts digits only; `parse` would also accept a sign.
fn decimal(word: &str) -> Option<u64> {
    word.bytes().all(|byte| byte.is_ascii_digit()).then(|| word.parse().ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_in_any_order() {
        let list = "\u{feff}4096 10\n\n\u{feff}0 4096\n  50\t50 \r\n100 0";
        let ranges = parse_changed_list(list, 4_106).unwrap();
        assert_eq!(ranges, [4_096..4_106, 0..4_096, 50..100, 100..100]);
        assert_eq!(parse_changed_list("", 0), Ok(Vec::new()));
    }

    #[test]
    fn a_malformed_line_is_refused_with_its_number() {
        let texts =
            ["7", "1 2 3", "a b", "-1 5", "+1 5", "1.0 5", "0x10 5", "99999999999999999999 1", "ram\0 1"];
        for text in texts {
            let error = parse_changed_list(&format!("0 1\n{text}\n"), 100).unwrap_err();
            assert_eq!(error, ChangedListError::Line { line: 2 }, "{text}");
        }
    }

    #[test]
    fn a_range_outside_the_region_is_refused() {
        for text in ["99 2", "101 0", "18446744073709551615 1", "0 18446744073709551615"] {
            let error = parse_changed_list(text, 100).unwrap_err();
            assert_eq!(error, ChangedListError::Outside { line: 1, region_bytes: 100 }, "{text}");
        }
    }
}
