//! Decodes text files as editors on any system save them.

/// The bytes are neither UTF-8 nor UTF-16 with a byte order mark, or contain a null character.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text")]
pub struct NotText {
    /// The first line with such bytes, counted from 1.
    pub line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell writes. Removes the mark, and converts
/// CRLF and CR line endings to LF.
///
/// # Errors
/// If the bytes are not text. The error does not contain them, because they may be secret.
pub fn decode_text(bytes: &[u8]) -> Result<String, NotText> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    match text.find(|found| found == '\0' || (is_malformed && found == char::REPLACEMENT_CHARACTER)) {
        Some(end) => Err(NotText { line: text[..end].matches('\n').count() + 1 }),
        None => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn binary_data_is_reported_by_line() {
        for bytes in [&b"a\r\nb\xe9"[..], b"a\nb\0", b"\xff\xfea\0\n\0b", b"\xfe\xff\0a\0\n\xd8\0\0a"] {
            assert_eq!(decode_text(bytes), Err(NotText { line: 2 }), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn every_encoding_gives_the_same_text(text in "[a-zé😀 \n]{0,30}", ending in "\n|\r\n|\r") {
            let saved = text.replace('\n', &ending);
            let marked = format!("\u{feff}{saved}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [saved.as_bytes(), marked.as_bytes(), &little, &big] {
                prop_assert_eq!(&decode_text(bytes).unwrap(), &text);
            }
        }
    }
}
