//! Tests of the check of confined names.

use super::*;

const RULE: Rule = Rule {
    names: &["Old", "logic::Event"],
    scope: &["a/"],
    home: "compat",
    remedy: "use `New`",
    exceptions: &[],
};

fn count(path: &str, text: &str) -> usize {
    RULE.uses_in(&Source::new(path, text)).len()
}

#[test]
fn a_name_is_found_however_it_is_written() {
    for text in [
        "fn f(old: &Old) {}",
        "fn f() { g!(\"http://a\", b::Old::new()) }",
        "use b::Old as Other;",
        "pub use b::{Old as Other};",
        "pub use b::New; pub type Other = Old;",
        "fn f(event: crate::logic::Event) {}",
        "use crate::{logic::{\n    inner::Input,\n    Event,\n}};",
        "#[cfg(test)]\nmod tests {}\nimpl Old {}",
        "mod compat;\nmod v1 { use b::Old; }",
        "fn unbalanced(old: Old {",
    ] {
        assert_eq!(count("a/src/b.rs", text), 1, "{text}");
    }
}

#[test]
fn other_names_comments_tests_and_re_exports_are_fine() {
    for text in [
        "fn f(a: Older, b: NotOld, logic: Event, c: other_logic::Event) {}",
        "use crate::{logic::Input, events::Event, Event};",
        "/// [`Old`]\nconst A: &str = \"Old\"; // Old",
        "#[cfg(test)]\nmod tests { use b::Old; }",
        "pub use b::{\n    Old,\n};\npub(crate) use logic::Event;",
        "pub mod compat { use b::Old; }",
    ] {
        assert_eq!(count("a/src/b.rs", text), 0, "{text}");
    }
}

#[test]
fn only_the_rules_own_home_is_exempt_within_its_scope() {
    for path in ["a/src/compat.rs", "a/src/compat/b.rs", "a/tests/b.rs", "a/b.md", "b/src/b.rs"] {
        assert_eq!(count(path, "use b::Old;"), 0, "{path}");
    }
    for path in ["a/src/compatible.rs", "a/src/v1/b.rs"] {
        assert_eq!(count(path, "use b::Old;"), 1, "{path}");
    }
}

#[test]
fn an_exception_covers_only_its_files_and_stale_entries_are_reported() {
    let rule = Rule { scope: &["a/", "gone/"], exceptions: &[("a/b.rs", "one"), ("a/d.rs", "two")], ..RULE };
    let sources = ["a/b.rs", "a/c.rs"].map(|path| Source::new(path, "\nuse b::Old;"));
    let findings: Vec<String> = rule.check(&sources).iter().map(Finding::to_string).collect();
    assert_eq!(
        findings,
        [
            "a/c.rs:2: `Old` belongs in a `compat` module: use `New`",
            "dev/tidy/src/confined/rules.rs: the exception for a/d.rs (two) is not needed",
            "dev/tidy/src/confined/rules.rs: the scope gone/ has no files",
        ]
    );
}

#[test]
fn every_name_in_the_table_is_found() {
    for rule in RULES {
        for name in rule.names {
            let source = Source::new(format!("{}a.rs", rule.scope[0]), format!("use b::{name};"));
            assert!(!rule.uses_in(&source).is_empty(), "{name}");
        }
    }
}
