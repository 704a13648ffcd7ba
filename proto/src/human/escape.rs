//! Escapes characters that a terminal would obey instead of showing them.

use std::borrow::Cow;

/// Whether a character moves the cursor, starts an escape sequence, or changes the order in which text is shown.
///
/// These are the C0 and C1 controls, the line and paragraph separators, and the characters with Unicode's
/// `Bidi_Control` property.
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Makes text safe to show within one line, with escapes such as `\n` and `\u{1b}`.
///
/// Backslashes are unchanged, so escaping twice is harmless. Use [`quoted`](super::quoted) where the exact text must
/// be recoverable.
#[must_use]
pub fn escaped(text: &str) -> Cow<'_, str> {
    replace(text, is_unprintable, |character| character.escape_default().collect())
}

/// Like [`escaped`], but keeps line feeds and tabs.
#[must_use]
pub fn escaped_lines(text: &str) -> Cow<'_, str> {
    let is_escaped = |character| is_unprintable(character) && !matches!(character, '\n' | '\t');
    replace(text, is_escaped, |character| character.escape_default().collect())
}

/// Makes encoded JSON safe to show without changing its value. JSON itself requires escapes only below U+0020.
#[must_use]
pub fn escaped_json(json: &str) -> Cow<'_, str> {
    let is_escaped = |character| character > ' ' && is_unprintable(character);
    replace(json, is_escaped, |character| format!("\\u{:04x}", u32::from(character)))
}

fn replace(text: &str, is_escaped: impl Fn(char) -> bool, escape: impl Fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) {
            safe.push_str(&escape(character));
        } else {
            safe.push(character);
        }
    }
    Cow::Owned(safe)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn controls_and_overrides_become_visible() {
        assert_eq!(escaped("a\x1b[31m\r\n\u{9b}\u{202e}é"), r"a\u{1b}[31m\r\n\u{9b}\u{202e}é");
        assert_eq!(escaped_lines("a\tb\r\n\x07"), "a\tb\\r\n\\u{7}");
        assert_eq!(escaped("שלום 👩\u{200d}💻 C:\\x"), "שלום 👩\u{200d}💻 C:\\x");
    }

    proptest! {
        #[test]
        fn escaping_is_complete_and_idempotent(text in r"[\x00-\u{a0}\u{2000}-\u{2070}]{0,40}") {
            let once = escaped(&text);
            prop_assert!(!once.contains(is_unprintable));
            prop_assert_eq!(escaped(&once), &*once);
        }

        #[test]
        fn json_keeps_its_value(text in r"[\x00-\u{a0}\u{2000}-\u{2070}]{0,40}") {
            let json = serde_json::to_string(&text).unwrap();
            let safe = escaped_json(&json);
            prop_assert!(!safe.contains(is_unprintable));
            prop_assert_eq!(serde_json::from_str::<String>(&safe).unwrap(), text);
        }
    }
}
