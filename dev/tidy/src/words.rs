//! Finds markers of unfinished work.
//!
//! The markers are concatenated from halves here, so that this file passes its own check.

use crate::{Finding, Source};

/// Banned words, each with its remedy.
const BANNED: [(&str, &str); 4] = [
    (concat!("to", "do!"), "finish it, or return an error that says what is missing"),
    (concat!("unimple", "mented!"), "finish it, or return an error that says what is missing"),
    (concat!("FIX", "ME"), "fix it, or file it"),
    (concat!("XX", "X"), "fix it, or file it"),
];

/// Allowed only when an issue number such as `(#12)` follows.
const WITH_ISSUE: &str = concat!("TO", "DO");

/// Finds the lines that contain a marker.
#[must_use]
pub fn check_words(source: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (number, line) in source.lines() {
        for (word, why) in BANNED {
            if alone(line, word).next().is_some() {
                findings.push(source.finding(number, format!("`{word}`: {why}")));
            }
        }
        if alone(line, WITH_ISSUE).any(|rest| !has_issue(rest)) {
            findings
                .push(source.finding(number, format!("`{WITH_ISSUE}` is followed by its issue: `(#12)`")));
        }
    }
    findings
}

/// The text after each occurrence of `word` that is not part of a longer word.
fn alone<'a>(line: &'a str, word: &'a str) -> impl Iterator<Item = &'a str> {
    let is_letter = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).filter_map(move |(at, _)| {
        let (before, after) = (&line[..at], &line[at + word.len()..]);
        let is_part = before.ends_with(is_letter) || after.starts_with(is_letter);
        (!is_part).then_some(after)
    })
}

fn has_issue(rest: &str) -> bool {
    let digits = rest.strip_prefix("(#").and_then(|rest| rest.split_once(')')).map(|(digits, _)| digits);
    digits.is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(line: &str) -> usize {
        check_words(&Source::new("a.md", format!("fine\n{line}\n"))).len()
    }

    #[test]
    fn only_whole_words_are_banned() {
        for (word, _) in BANNED {
            assert_eq!(count(&format!("a {word}: b")), 1, "{word}");
            assert_eq!(count(&format!("a{word}: b")), 0, "{word}");
        }
        assert_eq!(count(&format!("mktemp -d {0}{0}", concat!("XX", "X"))), 0);
    }

    #[test]
    fn a_reminder_needs_an_issue_number() {
        assert_eq!(count(&format!("// {WITH_ISSUE}: later")), 1);
        assert_eq!(count(&format!("// {WITH_ISSUE}(me): later")), 1);
        assert_eq!(count(&format!("// {WITH_ISSUE}(#): later")), 1);
        assert_eq!(count(&format!("// {WITH_ISSUE}(#12): later")), 0);
        assert_eq!(count(&format!("// {WITH_ISSUE}(#12): later, {WITH_ISSUE}")), 1);
    }

    #[test]
    fn the_line_is_named() {
        let findings = check_words(&Source::new("a.md", format!("fine\n{} a\n", BANNED[2].0)));
        assert_eq!(findings[0].line, Some(2));
    }
}
