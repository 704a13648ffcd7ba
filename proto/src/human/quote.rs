//! Quotes words so that a printed command can be pasted into a shell.

use std::ffi::OsStr;

use super::escape::is_unprintable;

/// Quotes text or a path as one shell word, if it needs quoting.
///
/// A word with control characters or bytes that are not UTF-8 uses the `$'...'` form of POSIX.1-2024, bash and zsh, so
/// the result is always exact and safe to show.
#[must_use]
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    // zsh expands a leading `=`.
    let is_plain = |character: char| character.is_alphanumeric() || "/._-:=+,@%".contains(character);
    match word.to_str() {
        Some(text) if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) => {
            text.to_owned()
        }
        Some(text) if !text.contains(is_unprintable) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => with_escapes(word.as_encoded_bytes()),
    }
}

/// Like [`quoted`], for a path: a leading `-` gets the prefix `./`, so that no program takes it for an option.
#[must_use]
pub fn quoted_path(path: impl AsRef<OsStr>) -> String {
    let path = path.as_ref();
    let prefix = if path.as_encoded_bytes().starts_with(b"-") { "./" } else { "" };
    format!("{prefix}{}", quoted(path))
}

/// Joins words into a command line, quoting each with [`quoted`].
#[must_use]
pub fn command_line(words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> String {
    words.into_iter().map(quoted).collect::<Vec<_>>().join(" ")
}

fn with_escapes(bytes: &[u8]) -> String {
    // Octal escapes end after three digits. Shells disagree on where a hexadecimal one ends.
    let octal = |byte: &u8| format!("\\{byte:03o}");
    let mut word = "$'".to_owned();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' | '\r' | '\t' | '\\' | '\'' => word.extend(character.escape_default()),
                // An interactive bash may expand `!` after an escaped quote.
                _ if character == '!' || is_unprintable(character) => {
                    word.extend(character.encode_utf8(&mut [0; 4]).as_bytes().iter().map(octal));
                }
                _ => word.push(character),
            }
        }
        word.extend(chunk.invalid().iter().map(octal));
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_need_it_are_quoted() {
        for (word, text) in [
            ("192.0.2.1:25:25", "192.0.2.1:25:25"),
            ("/srv/café", "/srv/café"),
            ("[::1]:80", "'[::1]:80'"),
            ("~/a b", "'~/a b'"),
            ("it's $HOME", r"'it'\''s $HOME'"),
            ("", "''"),
            ("a\nb'\x1b1", r"$'a\nb\'\0331'"),
        ] {
            assert_eq!(quoted(word), text);
        }
        assert_eq!(quoted_path("-a b"), "./'-a b'");
        assert_eq!(command_line(["ls", "a b"]), "ls 'a b'");
    }
}
