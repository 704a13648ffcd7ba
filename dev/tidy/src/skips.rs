//! Tests are skipped only through `sustain_testkit::host`, which lets CI refuse unexpected skips.

use crate::{Finding, Source};

/// Lines of test files that announce a skip of their own.
#[must_use]
pub fn check_skips(source: &Source) -> Vec<Finding> {
    let is_test = source.is_rust() && (source.path.contains("/tests/") || source.path.ends_with("tests.rs"));
    let skips = source.lines().filter(|(_, line)| is_test && line.contains("\"skipped:"));
    skips
        .map(|(number, _)| source.finding(number, "skip a test with `sustain_testkit::host::lacks`"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_are_checked() {
        let count = |path: &str| check_skips(&Source::new(path, r#"println!("skipped: no root");"#)).len();
        assert_eq!(["a/tests/b.rs", "a/src/b/tests.rs", "a/examples/b.rs"].map(count), [1, 1, 0]);
    }
}
