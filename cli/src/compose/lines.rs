//! Logic: cuts a stream at the ends of lines, so that no character or control sequence is split.

/// A longer line is passed on in parts.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The incomplete last line of a stream.
#[derive(Default)]
pub(crate) struct Lines(Vec<u8>);

impl Lines {
    /// Takes the next bytes, and returns the lines that they complete.
    pub(crate) fn push(&mut self, bytes: &[u8], is_last: bool) -> Vec<u8> {
        self.0.extend_from_slice(bytes);
        let end = self.0.iter().rposition(|byte| *byte == b'\n').map_or(0, |position| position + 1);
        if is_last || self.0.len() - end > LINE_BYTES_MAX {
            return std::mem::take(&mut self.0);
        }
        self.0.drain(..end).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_line_waits_within_a_bound() {
        let mut lines = Lines::default();
        assert_eq!(lines.push(b"a\nb", false), b"a\n");
        assert_eq!(lines.push(&vec![0; LINE_BYTES_MAX], false).len(), LINE_BYTES_MAX + 1);
        assert_eq!(lines.push(b"c", true), b"c");
    }
}
