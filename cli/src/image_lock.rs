//! Warns of an image that a running VM may write to.

use std::fs::File;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use sustain_vmdriver::check_not_in_use;

/// Returns a warning if a QEMU on this host has the image open for writing. Other checks report unreadable files.
pub(crate) fn warning(path: &Path) -> Option<String> {
    let kind = path.metadata().ok()?.file_type();
    // Opening a pipe could block.
    if !kind.is_file() && !kind.is_block_device() {
        return None;
    }
    let file = File::open(path).ok()?;
    let error = check_not_in_use(&file, path).err()?;
    Some(error.to_string())
}
