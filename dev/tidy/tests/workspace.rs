//! All checks over the whole repository.

#![allow(clippy::unwrap_used, reason = "a test may panic, its helpers too")]

use shlex as _;
use sustain_tidy::{
    Finding, Source, check_arrows, check_header, check_layers, check_length, check_links, check_logic,
    check_skips, check_unsafety, check_words, is_logic, read_sources, root,
};

/// Runs a check over every file and reports all findings.
fn run(check: impl Fn(&Source) -> Vec<Finding>) {
    let findings: Vec<Finding> = read_sources(&root()).unwrap().iter().flat_map(check).collect();
    report(&findings);
}

fn report(findings: &[Finding]) {
    let list: Vec<String> = findings.iter().map(Finding::to_string).collect();
    assert!(findings.is_empty(), "{} places to tidy:\n{}\n", list.len(), list.join("\n"));
}

/// A walk that finds no files would pass every check.
#[test]
fn the_repository_is_found() {
    let sources = read_sources(&root()).unwrap();
    for path in ["Cargo.toml", "clippy.toml", "proto/src/lib.rs", "dev/tidy/tests/workspace.rs", "README.md"]
    {
        assert!(sources.iter().any(|source| source.path == path), "{path} is missing");
    }
    let crates = sources.iter().filter(|source| source.path.ends_with("/Cargo.toml")).count();
    assert!(crates >= 7, "{crates} crates");
    let logic =
        |folder: &str| sources.iter().any(|source| source.path.starts_with(folder) && is_logic(source));
    assert!(logic("proto/") && logic("failover/") && logic("gossip/"), "logic is where it is expected");
}

#[test]
fn arrows_between_crates_go_one_way() {
    run(check_arrows);
}

#[test]
fn modules_form_layers() {
    let sources = read_sources(&root()).unwrap();
    run(|source| check_layers(source, &sources));
}

#[test]
fn every_file_has_a_description() {
    run(check_header);
}

#[test]
fn lines_are_short() {
    run(check_length);
}

#[test]
fn no_work_is_marked_unfinished() {
    run(check_words);
}

#[test]
fn tests_skip_only_through_host_probes() {
    run(check_skips);
}

#[test]
fn logic_is_pure() {
    run(check_logic);
}

#[test]
fn unsafe_code_is_confined() {
    run(check_unsafety);
}

#[test]
fn links_between_documents_resolve() {
    let root = root();
    run(|source| check_links(source, |path| root.join(path).exists()));
}
