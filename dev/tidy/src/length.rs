//! Limits the length of lines that rustfmt cannot break.

use crate::{Finding, Source};

/// The longest line of Rust, in characters. rustfmt breaks code at 110, but not strings and comments.
pub const LINE_CHARACTERS_MAX: usize = 120;

/// Finds the lines of a Rust file that are too long.
#[must_use]
pub fn check_length(source: &Source) -> Vec<Finding> {
    let lengths = source.lines().map(|(number, line)| (number, line.chars().count()));
    lengths
        .filter(|(_, length)| source.is_rust() && *length > LINE_CHARACTERS_MAX)
        .map(|(number, length)| {
            source.finding(number, format!("{length} characters, at most {LINE_CHARACTERS_MAX} are allowed"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{LINE_CHARACTERS_MAX, check_length};
    use crate::Source;

    #[test]
    fn the_limit_counts_characters_and_not_bytes() {
        let line = "ü".repeat(LINE_CHARACTERS_MAX);
        assert_eq!(check_length(&Source::new("a.rs", &*line)), []);
        let findings = check_length(&Source::new("tests/a.rs", format!("\n{line}x")));
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].line, Some(2));
    }
}
