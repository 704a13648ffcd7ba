//! Helpers for checks that read Rust as tokens.

use proc_macro2::{Delimiter, TokenTree};

pub(crate) fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(ident) => ident == text,
        TokenTree::Punct(punct) => text.chars().eq([punct.as_char()]),
        _ => false,
    }
}

pub(crate) fn line(token: &TokenTree) -> usize {
    token.span().start().line
}

pub(crate) fn is_block(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}

/// The length of the item, field or statement that starts `tokens`.
pub(crate) fn item_length(tokens: &[TokenTree]) -> usize {
    // A comma ends a field, but not the generic arguments in a signature.
    let mut in_signature = false;
    let end = tokens.iter().position(|token| {
        in_signature |= ["fn", "impl", "struct", "type"].iter().any(|keyword| is(token, keyword));
        is(token, ";") || is_block(token) || (is(token, ",") && !in_signature)
    });
    end.map_or(tokens.len(), |end| end + 1)
}

/// Whether the token is the `[cfg(test)]` of an attribute.
pub(crate) fn is_cfg_test(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Group(attribute) if attribute.stream().to_string() == "cfg (test)")
}
