//! Logic: makes console output safe to replay, and finds the part of a history that was not shown yet.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::str::Chars;

use sustain_proto::human::escaped_lines;

/// The most history that is kept or fetched. A VM keeps less.
pub(super) const HISTORY_BYTES_MAX: usize = 4 << 20;

const ESCAPE: char = '\x1b';
const BELL: char = '\x07';
const BACKSPACE: char = '\x08';

/// Converts output to plain text. Escape sequences are removed: a replayed query would make the terminal type its
/// answer into the guest. Other control characters are shown as escapes.
pub(crate) fn plain(output: &[u8]) -> String {
    let (output, mut text) = (String::from_utf8_lossy(output), String::new());
    let (mut characters, mut has_returned) = (output.chars().peekable(), false);
    while let Some(character) = characters.next() {
        let is_line_empty = text.is_empty() || text.ends_with('\n');
        match character {
            ESCAPE => skip_sequence(&mut characters),
            '\r' => has_returned = true,
            BACKSPACE if !is_line_empty => drop(text.pop()),
            BACKSPACE | BELL | '\0' => {}
            _ => {
                // What a carriage return would overwrite stays visible on a line of its own.
                if std::mem::take(&mut has_returned) && character != '\n' && !is_line_empty {
                    text.push('\n');
                }
                text.push(character);
            }
        }
    }
    escaped_lines(&text).into_owned()
}

/// Skips what follows an escape character, by the grammar of ECMA-48. An unterminated sequence ends with its line.
fn skip_sequence(characters: &mut Peekable<Chars<'_>>) {
    let parameters = match characters.next_if(|first| "[]PX^_".contains(*first)) {
        Some('[') => ' '..='?',
        Some(_) => {
            while characters.next_if(|next| ![ESCAPE, BELL, '\n'].contains(next)).is_some() {}
            return;
        }
        None => ' '..='/',
    };
    while characters.next_if(|next| parameters.contains(next)).is_some() {}
    characters.next_if(char::is_ascii_graphic);
}

/// The most recent output that was shown.
#[derive(Default)]
pub(super) struct Shown {
    /// The offset of the first byte.
    start: u64,
    bytes: VecDeque<u8>,
}

impl Shown {
    /// The offset of the next byte.
    pub(super) fn end(&self) -> u64 {
        self.start.saturating_add(self.bytes.len() as u64)
    }

    /// Records output. Returns how many bytes were missed before it.
    pub(super) fn push(&mut self, offset: u64, bytes: &[u8]) -> u64 {
        let missed = offset.saturating_sub(self.end());
        if offset != self.end() {
            *self = Self { start: offset, bytes: VecDeque::new() };
        }
        self.bytes.extend(bytes);
        let excess = self.bytes.len().saturating_sub(HISTORY_BYTES_MAX);
        self.bytes.drain(..excess);
        self.start = self.start.saturating_add(excess as u64);
        missed
    }

    /// Continues with the history of another VM, and returns the part of it that is new. A restored VM may have the
    /// history up to its snapshot, at the same offsets.
    pub(super) fn switch_to<'a>(&mut self, offset: u64, history: &'a [u8]) -> &'a [u8] {
        let earlier = usize::try_from(self.start.saturating_sub(offset)).unwrap_or(usize::MAX);
        let skipped = usize::try_from(offset.saturating_sub(self.start)).unwrap_or(usize::MAX);
        let pairs = self.bytes.iter().skip(skipped).zip(history.iter().skip(earlier));
        let same = pairs.take_while(|(old, new)| old == new).count();
        *self = Self::default();
        self.push(offset, history);
        if same == 0 { history } else { &history[earlier + same..] }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use sustain_proto::human::is_unprintable;

    use super::*;

    #[test]
    fn sequences_are_removed_and_text_is_kept() {
        for (output, text) in [
            (&b"[\x1b[0;32m  OK  \x1b[0m] Started\r\r\n"[..], "[  OK  ] Started\n"),
            (b"/ # \x1b[6nlx\x08 \x08s\r\n", "/ # ls\n"),
            (b"a\x1b]52;c;ZXZpbA==\x07b\x1bP+q\x1b\\c\x1bc\x1b(Bd", "abcd"),
            (b"10%\r\x1b[K20%\r\n\x08x", "10%\n20%\nx"),
            (b"\x1b]unterminated\nnext\x1b[", "\nnext"),
            (b"\x05\xff\xc2\x9b", "\\u{5}\u{fffd}\\u{9b}"),
        ] {
            assert_eq!(plain(output), text);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_control_character_survives(
            output in prop::collection::vec(prop_oneof![any::<u8>(), 0..32_u8, Just(b'[')], 0..200),
        ) {
            let text = plain(&output);
            prop_assert!(text.chars().all(|it| it == '\n' || it == '\t' || !is_unprintable(it)), "{:?}", text);
        }
    }

    #[test]
    fn a_restored_history_is_not_repeated() {
        let after = |offset, history: &str| {
            let mut shown = Shown::default();
            assert_eq!((shown.push(10, b"one "), shown.push(14, b"two lost")), (10, 0));
            let new = String::from_utf8(shown.switch_to(offset, history.as_bytes()).to_vec()).unwrap();
            assert_eq!(shown.end(), offset + history.len() as u64);
            new
        };
        assert_eq!(after(10, "one two three"), "three");
        assert_eq!(after(14, "two "), "");
        assert_eq!(after(5, "zero one two three"), "three");
        assert_eq!(after(0, "fresh"), "fresh");
        assert_eq!(after(99, "later"), "later");
    }
}
