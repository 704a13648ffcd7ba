//! Unlinked files on disk, for private data that is too large for memory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Creates an empty file in a directory and unlinks it, so that it disappears when closed.
///
/// # Errors
/// If the file cannot be created or unlinked.
pub fn nameless_file(dir: &Path) -> io::Result<File> {
    static FILES: AtomicU64 = AtomicU64::new(0);
    let number = FILES.fetch_add(1, Ordering::Relaxed);
    let path = dir.join(format!("nameless.{}.{number}", std::process::id()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
