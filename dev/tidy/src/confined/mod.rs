//! What has been superseded but must keep working stays in modules named `compat`, `v1` or `direct`. Elsewhere, only
//! tests and re-exports may use the names that `rules.rs` lists.

mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};

use self::rules::{RULES, Rule};
use crate::tokens::{is, is_block, is_cfg_test, item_length, line};
use crate::{Finding, Source};

/// Finds confined names outside their modules, and scopes and exceptions that no longer apply to anything.
#[must_use]
pub fn check_confined(sources: &[Source]) -> Vec<Finding> {
    RULES.iter().flat_map(|rule| rule.check(sources)).collect()
}

impl Rule {
    fn check(&self, sources: &[Source]) -> Vec<Finding> {
        let mut findings: Vec<Finding> = sources.iter().flat_map(|source| self.uses_in(source)).collect();
        let mut stale = Vec::new();
        for (path, reason) in self.exceptions {
            let before = findings.len();
            findings.retain(|finding| !finding.path.starts_with(path));
            if findings.len() == before {
                stale.push(format!("the exception for {path} ({reason}) is not needed"));
            }
        }
        for path in self.scope {
            if !sources.iter().any(|source| source.path.starts_with(path)) {
                stale.push(format!("the scope {path} has no files"));
            }
        }
        let table = Source::new("dev/tidy/src/confined/rules.rs", "");
        findings.extend(stale.into_iter().map(|what| table.finding(None, what)));
        findings
    }

    fn uses_in(&self, source: &Source) -> Vec<Finding> {
        let is_in_scope = self.scope.iter().any(|path| source.path.starts_with(path));
        let is_home = source.path.trim_end_matches(".rs").split('/').any(|module| module == self.home);
        if !source.is_rust() || source.is_test() || !is_in_scope || is_home {
            return Vec::new();
        }
        // Most files can be ruled out without splitting them into tokens.
        if !self.names.iter().any(|name| name.split("::").all(|part| source.text.contains(part))) {
            return Vec::new();
        }
        let Ok(stream) = source.text.parse() else {
            return vec![source.finding(None, "the file is not valid Rust")];
        };
        let mut uses = BTreeSet::new();
        self.scan(stream, "", &mut uses);
        let Self { home, remedy, .. } = self;
        let finding =
            |(line, name)| source.finding(line, format!("`{name}` belongs in a `{home}` module: {remedy}"));
        uses.into_iter().map(finding).collect()
    }

    /// Collects the line and the name of each use. Within the braces of `a::b::{...}`, `prefix` is `::a::b`.
    fn scan(&self, stream: TokenStream, prefix: &str, uses: &mut BTreeSet<(usize, &'static str)>) {
        let tokens: Vec<TokenTree> = stream.into_iter().collect();
        let mut path = String::new();
        let mut at = 0;
        while let Some(token) = tokens.get(at) {
            if let Some(length) = self.exempt_length(&tokens[at..]) {
                at += length;
                continue;
            }
            let continues_path = matches!(&tokens[..at], [.., one, two] if is(one, ":") && is(two, ":"));
            if !continues_path && !is(token, ":") {
                prefix.clone_into(&mut path);
            }
            match token {
                TokenTree::Group(group) => self.scan(group.stream(), &path, uses),
                TokenTree::Ident(ident) => {
                    path = format!("{path}::{ident}");
                    for name in self.names {
                        if path.strip_suffix(name).is_some_and(|start| start.ends_with("::")) {
                            uses.insert((line(token), name));
                        }
                    }
                }
                _ => {}
            }
            at += 1;
        }
    }

    /// The length of the test code, home module or re-export that starts `tokens`, if one does.
    fn exempt_length(&self, tokens: &[TokenTree]) -> Option<usize> {
        match tokens {
            [hash, attribute, item @ ..] if is(hash, "#") && is_cfg_test(attribute) => {
                Some(2 + item_length(item))
            }
            [keyword, name, body, ..] if is(keyword, "mod") && is(name, self.home) && is_block(body) => {
                Some(3)
            }
            [public, TokenTree::Group(_), keyword, ..] | [public, keyword, ..]
                if is(public, "pub") && is(keyword, "use") =>
            {
                // A re-export under another name would hide the uses of that name.
                let item = &tokens[..item_length(tokens)];
                (!item.iter().any(renames)).then_some(item.len())
            }
            _ => None,
        }
    }
}

/// Whether this part of a `use` item contains `as`.
fn renames(token: &TokenTree) -> bool {
    match token {
        TokenTree::Group(group) => group.stream().into_iter().any(|token| renames(&token)),
        _ => is(token, "as"),
    }
}
