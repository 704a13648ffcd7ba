//! Extracts the paths, type definitions and inherent `impl` blocks of a Rust file, test code excluded.

use proc_macro2::{Delimiter, LexError, TokenStream, TokenTree};

use crate::tokens::{is, is_block, is_cfg_test, item_length, line};

/// A path that starts with `crate` or `super`, made absolute.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) line: usize,
    pub(super) path: Vec<String>,
}

/// The facts about one file that the layering rules need.
#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) references: Vec<Reference>,
    /// Names of the structs and enums that the file defines.
    pub(super) types: Vec<String>,
    /// Line and type name of each inherent `impl`.
    pub(super) impls: Vec<(usize, String)>,
}

/// Scans the text of the module at `module`, a path from the crate root.
pub(super) fn scan(text: &str, module: &[String]) -> Result<Scan, LexError> {
    let mut scan = Scan::default();
    scan.stream(text.parse()?, module);
    Ok(scan)
}

impl Scan {
    fn stream(&mut self, stream: TokenStream, module: &[String]) {
        let tokens: Vec<TokenTree> = stream.into_iter().collect();
        let mut rest = tokens.as_slice();
        while !rest.is_empty() {
            let used = match rest {
                [hash, attribute, item @ ..] if is(hash, "#") && is_cfg_test(attribute) => {
                    2 + item_length(item)
                }
                [keyword, name, TokenTree::Group(body), ..] if is(keyword, "mod") => {
                    self.stream(body.stream(), &[module, &[name.to_string()]].concat());
                    3
                }
                // `pub(in crate::a)` grants access; it imports nothing.
                [keyword, TokenTree::Group(_), ..] if is(keyword, "pub") => 2,
                [keyword, name, ..] if is(keyword, "struct") || is(keyword, "enum") => {
                    self.types.push(name.to_string());
                    2
                }
                [keyword, header @ ..] if is(keyword, "impl") => {
                    let is_item = tokens[..tokens.len() - rest.len()].last().is_none_or(ends_item);
                    let name = inherent_type(header).filter(|_| is_item);
                    self.impls.extend(name.map(|name| (line(keyword), name)));
                    1
                }
                [start, colon, ..] if (is(start, "crate") || is(start, "super")) && is(colon, ":") => {
                    self.path(rest, module.to_vec())
                }
                [TokenTree::Group(group), ..] => {
                    self.stream(group.stream(), module);
                    1
                }
                _ => 1,
            };
            rest = &rest[used..];
        }
    }

    /// Records the path or `use` tree that starts `tokens`, relative to `path`. Returns its length.
    fn path(&mut self, tokens: &[TokenTree], mut path: Vec<String>) -> usize {
        let mut used = 0;
        while let Some(token) = tokens.get(used) {
            match token {
                TokenTree::Group(list) if list.delimiter() == Delimiter::Brace => {
                    let list: Vec<TokenTree> = list.stream().into_iter().collect();
                    for branch in list.split(|token| is(token, ",")).filter(|branch| !branch.is_empty()) {
                        self.path(branch, path.clone());
                    }
                    return used + 1;
                }
                _ if is(token, "crate") => path.clear(),
                _ if is(token, "super") => drop(path.pop()),
                _ if is(token, "self") => {}
                _ => path.push(token.to_string()),
            }
            used += 1;
            match &tokens[used..] {
                [one, two, ..] if is(one, ":") && is(two, ":") => used += 2,
                _ => break,
            }
        }
        self.references.extend(tokens.first().map(|first| Reference { line: line(first), path }));
        used
    }
}

/// Whether an item may follow this token, which tells an `impl` block from an `impl Trait` type.
fn ends_item(token: &TokenTree) -> bool {
    is(token, ";") || matches!(token, TokenTree::Group(_))
}

/// The type of an `impl` header, unless the header implements a trait.
fn inherent_type(tokens: &[TokenTree]) -> Option<String> {
    let (mut depth, mut name, mut after_dash) = (0_usize, None, false);
    for token in tokens.iter().take_while(|token| !is_block(token) && !is(token, "where")) {
        match token {
            _ if is(token, "<") => depth += 1,
            _ if is(token, ">") && !after_dash => depth = depth.saturating_sub(1),
            _ if depth == 0 && is(token, "for") => return None,
            TokenTree::Ident(ident) if depth == 0 => name = Some(ident.to_string()),
            _ => {}
        }
        after_dash = is(token, "-");
    }
    name
}
