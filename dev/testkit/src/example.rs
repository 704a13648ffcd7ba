//! The service in `testdata/command-example`, compiled once and copied for each test.

use std::path::Path;
use std::process::Command;

/// Compiles the example, under a lock, if its sources have changed. A separate process copies the programs: if this
/// process forked while it held one of them open for writing, executing it would fail with `ETXTBSY`.
const COPY: &str = r#"
set -eu
source=$1 built=$2 to=$3
exec 9> "$built.lock"
flock 9
if [ ! -e "$built" ] || [ -n "$(find "$source" -newer "$built")" ]; then
    rm -rf "$built" "$built.new"
    "$source/build" "$built.new"
    mv "$built.new" "$built"
fi
mkdir -p "$to"
cp "$built"/* "$to"
"#;

/// Installs the example's programs in `to`. The build is kept in `cache`: pass `env!("CARGO_TARGET_TMPDIR")`.
pub fn copy_example(cache: impl AsRef<Path>, to: &Path) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/command-example");
    let built = cache.as_ref().join("command-example");
    let copied = Command::new("sh").args(["-c", COPY, "sh", source]).arg(built).arg(to).status().unwrap();
    assert!(copied.success(), "cannot build the example");
}
