//! Checks that a path in an admin request names the same file for the daemon as for the caller.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Failure;
use crate::exit;

/// The number of symbolic links that Linux follows in one path: path_resolution(7).
const LINKS_MAX: usize = 40;

/// Paths that the kernel resolves differently for each process. `/dev/stdin` and `/dev/fd` link into the first.
const PER_PROCESS: [&str; 3] = ["/proc/self", "/proc/thread-self", "/dev/tty"];

/// Whether the meaning of an absolute path depends on the process that opens it, as that of `/dev/stdin` does.
#[must_use]
pub fn is_process_relative(path: &Path) -> bool {
    let mut path = path.to_owned();
    'links: for _ in 0..=LINKS_MAX {
        let (mut prefix, mut rest) = (PathBuf::new(), path.iter());
        while let Some(name) = rest.next() {
            if name == ".." {
                prefix.pop();
                continue;
            }
            let next = prefix.join(name);
            if PER_PROCESS.iter().any(|special| next == Path::new(special)) {
                return true;
            }
            if let Ok(target) = next.read_link() {
                path = prefix.join(target).join(rest.as_path());
                continue 'links;
            }
            prefix = next;
        }
        break;
    }
    false
}

/// The query string by which a push or gather request states which files its paths name for the caller. A path that
/// does not exist yet is identified by its nearest existing ancestor. Daemons that predate the check ignore the query.
#[must_use]
pub fn identity_query<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> String {
    format!("identities={}", CallerView::of(paths).identities.unwrap_or_default())
}

/// Identifies the path and each ancestor, as far as they exist, by distance from the path and by inode.
fn identities(path: &Path) -> impl Iterator<Item = String> {
    path.ancestors().enumerate().filter_map(|(distance, path)| {
        let found = path.metadata().ok()?;
        // A container has its own inode for the same device.
        let is_device = found.file_type().is_block_device();
        let (device, inode) = if is_device { (found.rdev(), 0) } else { (found.dev(), found.ino()) };
        Some(format!("{distance}-{device}-{inode}"))
    })
}

/// The query that [`identity_query`] describes.
#[derive(Debug, Serialize, Deserialize)]
pub struct CallerView {
    /// The identity of each path, separated by commas.
    pub identities: Option<String>,
}

impl CallerView {
    /// Identifies the files that these paths name for this process.
    #[must_use]
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Self {
        let nearest = |path: &PathBuf| identities(path).next().unwrap_or_default();
        Self { identities: Some(paths.into_iter().map(nearest).collect::<Vec<_>>().join(",")) }
    }

    /// Refuses any path that would lead the daemon to a different file than the caller.
    pub(crate) fn check<'a>(&self, paths: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), Failure> {
        let mut stated = self.identities.iter().flat_map(|list| list.split(','));
        for path in paths {
            let refused = |reason: &str| Failure::new(exit::USAGE, format!("{} {reason}", path.display()));
            if !path.is_absolute() {
                return Err(refused("is not an absolute path"));
            }
            if is_process_relative(path) {
                return Err(refused(
                    "names a different file in each process, and the daemon would open its own",
                )
                .with_hint("give the file's real path"));
            }
            if stated.next().is_some_and(|stated| identities(path).all(|own| own != stated)) {
                let reason = match path.metadata() {
                    Ok(_) => "is a different file for the daemon than for this command".to_owned(),
                    Err(error) => format!("is not accessible to the daemon: {error}"),
                };
                return Err(refused(&reason).with_hint(
                    "use a path that both can access: the daemon may run as another user, in a container or with a \
                     private /tmp",
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn process_relative_paths_are_refused_however_they_are_spelled() {
        let directory = tempfile::tempdir().unwrap();
        for (name, target) in
            [("input", "/dev/stdin"), ("chain", "./input"), ("p", "/proc"), ("loop", "loop")]
        {
            symlink(target, directory.path().join(name)).unwrap();
        }
        let check = |path: &str| CallerView { identities: None }.check([&directory.path().join(path)]);
        for path in ["/dev/fd/63", "/dev/tty", "//proc/./thread-self/cwd/x", "chain", "p/../proc/self/fd/0"] {
            assert!(check(path).unwrap_err().error.contains("in each process"), "{path}");
        }
        for path in ["/dev/null", "loop", "proc/self", &format!("/proc/{}/cwd", std::process::id())] {
            assert!(check(path).is_ok(), "{path}");
        }
    }

    #[test]
    fn a_directory_created_after_the_request_still_matches() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/out");
        let view = CallerView { identities: identities(&path).next() };
        std::fs::create_dir_all(&path).unwrap();
        assert!(view.check([&path]).is_ok());
        assert!(view.check([&path.join("deeper")]).is_err());
    }
}
