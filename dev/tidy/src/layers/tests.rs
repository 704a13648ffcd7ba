//! Tests of the layering rules, on a crate with the layers `low`, `middle` and `high`.

use super::check_layers;
use crate::Source;

const MANIFEST: &str = r#"
[package.metadata.layers]
"src" = ["low", "middle", "high"]
"src/middle" = ["first", "second"]
"#;

/// The findings when one file is added or replaced.
fn findings(path: &str, text: &str) -> Vec<String> {
    let files = [
        ("low.rs", "pub struct Low;"),
        ("middle/first.rs", ""),
        ("middle/second.rs", ""),
        ("high/mod.rs", ""),
    ];
    let files = files.into_iter().filter(|(other, _)| *other != path).chain([(path, text)]);
    let sources: Vec<Source> = files.map(|(path, text)| Source::new(format!("a/src/{path}"), text)).collect();
    check_layers(&Source::new("a/Cargo.toml", MANIFEST), &sources).iter().map(ToString::to_string).collect()
}

#[test]
fn downward_imports_are_accepted() {
    for text in [
        "use crate::low::{self, Low};",
        "use crate::{low::Low, middle::first};",
        "use super::first::A;",
        "mod inner { use super::*; }",
        "pub(in crate::high) fn a() {}",
        "/// [`crate::high::A`]\nconst A: &str = \"crate::high\";",
        "#[cfg(test)]\nmod tests { use crate::high::A; }",
        "#[cfg(test)]\nfn a() -> Result<A, crate::high::B> { crate::high::b() }",
        "impl From<A> for Low {}",
        "fn a(b: impl Low) -> impl Low {}",
    ] {
        assert_eq!(findings("middle/second.rs", text), [""; 0], "{text}");
    }
    assert_eq!(findings("middle/tests.rs", "use crate::high::A;"), [""; 0]);
    assert_eq!(findings("lib.rs", "pub use crate::high::A;"), [""; 0]);
}

#[test]
fn upward_imports_are_found_in_every_form() {
    for text in [
        "use crate::high::A;",
        "use crate::{low::Low, high::{self}};",
        "use super::super::high::A;",
        "use super::second::A;",
        "mod inner { use super::super::second; }",
        "fn a() { warn!(b = crate::high::b()); }",
        "#[cfg(test)]\nuse a::B;\nuse crate::high::A;",
        "struct A { #[cfg(test)] a: u8, b: crate::high::B }",
    ] {
        let findings = findings("middle/first.rs", text);
        assert!(matches!(&findings[..], [one] if one.contains("higher layer")), "{text}: {findings:?}");
    }
}

#[test]
fn imports_through_the_parent_are_found() {
    for text in ["use crate::High;", "use crate::*;", "use super::Second;"] {
        let findings = findings("middle/first.rs", text);
        assert!(matches!(&findings[..], [one] if one.contains("in no layer")), "{text}: {findings:?}");
    }
}

#[test]
fn methods_on_a_type_of_another_layer_are_found() {
    for text in ["impl Low {}", "use a::B;\nimpl<F: Fn() -> u8> crate::low::Low<F> where F: Send {}"] {
        let findings = findings("high/mod.rs", text);
        assert!(matches!(&findings[..], [one] if one.contains("adds methods")), "{text}: {findings:?}");
    }
    assert_eq!(findings("high/mod.rs", "struct Low;\nimpl Low {}"), [""; 0]);
}

#[test]
fn the_declaration_must_match_the_tree() {
    assert_eq!(findings("stray.rs", "").len(), 1);
    assert_eq!(check_layers(&Source::new("a/Cargo.toml", MANIFEST), &[]).len(), 5);
    assert_eq!(check_layers(&Source::new("store/Cargo.toml", ""), &[]).len(), 1);
    assert_eq!(check_layers(&Source::new("a/Cargo.toml", "package.metadata.layers.src = 1"), &[]).len(), 1);
}
