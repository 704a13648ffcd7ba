//! Small text files that people copy: a title, one `KEY VALUE` line per entry, and a checksum of all that.
//!
//! Editors, mail and password managers change white space and add byte order marks, so a reader looks only at the
//! words. The checksum covers the text as it was written.

use std::fmt::{Display, Write as _};

/// Why a text is not the expected file. It never contains any of the text, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// It starts with another title.
    Title,
    /// It does not end in a checksum.
    Truncated,
    /// A word was changed, added or lost.
    Checksum,
}

/// Writes a file. Keys and values must be single words.
pub fn format_checked<K: Display, V: Display>(
    title: &str,
    entries: impl IntoIterator<Item = (K, V)>,
) -> String {
    let mut body = format!("{title}\n");
    for (key, value) in entries {
        // Writing to a string cannot fail.
        let _ = writeln!(body, "{key} {value}");
    }
    let checksum = blake3::hash(body.as_bytes()).to_hex();
    format!("{body}check {}\n", &checksum[..32])
}

/// Reads the entries of a file with this title.
///
/// # Errors
/// If any word differs from what was written.
pub fn checked_words<'a>(text: &'a str, title: &str) -> Result<Vec<(&'a str, &'a str)>, Flaw> {
    let mut words = text
        .split(|it: char| it.is_ascii_whitespace() || matches!(it, '\u{a0}' | '\u{feff}'))
        .filter(|word| !word.is_empty());
    if !title.split(' ').all(|word| words.next() == Some(word)) {
        return Err(Flaw::Title);
    }
    let mut entries = Vec::new();
    while let Some(key) = words.next() {
        entries.push((key, words.next().ok_or(Flaw::Truncated)?));
    }
    let Some(("check", checksum)) = entries.pop() else { return Err(Flaw::Truncated) };
    let written = format_checked(title, entries.iter().copied());
    if written.split_whitespace().next_back() == Some(checksum) { Ok(entries) } else { Err(Flaw::Checksum) }
}
