//! Tests of the public API: mounting, `cat`, `diff`, `ls` and `cp`.
//!
//! Mount tests need /dev/fuse and permission to mount; otherwise they print `skipped` and the reason.

#![expect(clippy::unwrap_used, reason = "a test's helpers fail by panicking, too")]

mod bytes;
mod differences;
mod ext4;
mod files;
mod files_damaged;
mod images;
mod mounted;
mod partitions;
mod reading;
mod support;

/// The tests of an unlisted file would never run.
#[test]
fn every_file_of_the_suite_is_a_module_of_it() {
    let listed = include_str!("main.rs");
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/suite")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let module = name.strip_suffix(".rs").unwrap();
        assert!(module == "main" || listed.contains(&format!("mod {module};")), "{name} is not listed");
    }
}
