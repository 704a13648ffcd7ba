//! Recognises a path that leads through a symbolic link into a disk that is not mounted.

use std::io;
use std::path::Path;

/// Checks the links in a path that need not exist. The system reports a broken link as a missing file to a program
/// that opens it, and as an existing file to one that creates it.
///
/// # Errors
/// If the target of a link does not exist.
pub fn check_links(path: &Path) -> io::Result<()> {
    for ancestor in path.ancestors() {
        // With a trailing slash, the link would be followed.
        let link = ancestor.components().as_path();
        let Ok(target) = link.read_link() else { continue };
        if matches!(link.try_exists(), Ok(false)) {
            return Err(io::Error::other(format!(
                "{} is a link to {}, which does not exist; its disk may not be mounted",
                link.display(),
                target.display()
            )));
        }
    }
    Ok(())
}
