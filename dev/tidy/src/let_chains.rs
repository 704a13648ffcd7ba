//! Finds `let` chains. A recent compiler accepts them without a warning, but they need Rust 1.88, which is newer than
//! the workspace's `rust-version`.

use proc_macro2::{TokenStream, TokenTree};

use crate::tokens::{is, is_block, line};
use crate::{Finding, Source};

/// Finds conditions that join a `let` to another operand with `&&`.
#[must_use]
pub fn check_let_chains(source: &Source) -> Vec<Finding> {
    if !source.is_rust() {
        return Vec::new();
    }
    let Ok(stream) = source.text.parse() else {
        return vec![source.finding(1, "the file is not valid Rust")];
    };
    let finding = |number| source.finding(number, "a let chain needs Rust 1.88: nest the conditions");
    chain_lines(stream).into_iter().map(finding).collect()
}

fn chain_lines(stream: TokenStream) -> Vec<usize> {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    let mut lines = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        if let TokenTree::Group(group) = token {
            lines.extend(chain_lines(group.stream()));
        } else if index > 0 && is(token, "let") {
            let previous = &tokens[index - 1];
            let begins_condition = is(previous, "if") || is(previous, "while");
            if is(previous, "&") || (begins_condition && has_further_operand(&tokens[index..])) {
                lines.push(line(token));
            }
        }
    }
    lines
}

/// Whether `&&` occurs between the pattern and the block of the condition that starts `tokens`.
fn has_further_operand(tokens: &[TokenTree]) -> bool {
    let after_pattern = tokens.iter().skip_while(|token| !is(token, "="));
    let value: Vec<&TokenTree> = after_pattern.take_while(|token| !is_block(token)).collect();
    value.windows(2).any(|pair| is(pair[0], "&") && is(pair[1], "&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chains_are_found() {
        for (code, count) in [
            ("if a && let Some(b) = c {}", 1),
            ("while let A { b } = c && d {}", 1),
            ("if let Some(a) = b.filter(|c| c && d) {} else if e && f {}", 0),
            ("a(); let b = c && d;", 0),
        ] {
            let source = Source::new("a.rs", format!("fn a() {{ {code} }}"));
            assert_eq!(check_let_chains(&source).len(), count, "{code}");
        }
    }
}
