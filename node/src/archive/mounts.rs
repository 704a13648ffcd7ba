//! Keeps an archive from being created beneath the mount point of an absent disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sustain_archive::{FOLDER_SILENCE_MAX, examine_folder};
use sustain_base::unescape_mount_field;
use tokio_util::sync::CancellationToken;

use crate::exit;
use crate::failure::Failure;

/// How long another path than the new folder may take to answer. If it leads to the same disk, that has just answered.
const OTHER_SILENCE_MAX: Duration = Duration::from_secs(3);

/// Resolves the links and dots in as much of an absolute path as exists.
fn resolved(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent().zip(path.file_name())) {
        (Ok(path), _) => path,
        (Err(_), Some((parent, name))) => resolved(parent).join(name),
        (Err(_), None) => path.to_owned(),
    }
}

/// Whether two paths name one folder, which need not exist. `new` must have answered a moment ago, so a `former`
/// folder that hangs is another one.
pub(super) fn is_same_folder(former: &Path, new: &Path, cancel: &CancellationToken) -> bool {
    let new = new.to_owned();
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    former == new
        || examine_folder(former, OTHER_SILENCE_MAX, cancel, move |former| {
            let has_same_inode = identity(former).is_some_and(|found| Some(found) == identity(&new));
            Ok(has_same_inode || resolved(former) == resolved(&new))
        })
        .unwrap_or(false)
}

/// The mount points in a file with the format of fstab(5).
fn mount_points(table: &str) -> Vec<PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let fields =
        lines.filter_map(|line| line.split_whitespace().nth(1)).filter(|field| field.starts_with('/'));
    fields.map(|field| unescape_mount_field(field.as_bytes()).into()).collect()
}

fn read_mount_points(file: &str) -> Vec<PathBuf> {
    mount_points(&String::from_utf8_lossy(&fs::read(file).unwrap_or_default()))
}

/// Returns the mount point of a folder's file system. Fails if the folder is below `former`, or below a mount point in
/// `/etc/fstab`, and nothing is mounted there.
pub(super) fn check_mounted(
    folder: &Path,
    former: Option<&Path>,
    cancel: &CancellationToken,
) -> Result<Option<PathBuf>, Failure> {
    // Resolving the path also triggers an automatic mount.
    let folder = examine_folder(folder, FOLDER_SILENCE_MAX, cancel, |folder| Ok(resolved(folder)))?;
    let mut mounted = read_mount_points("/proc/self/mounts");
    let mut expected = read_mount_points("/etc/fstab");
    expected.extend(former.map(Path::to_owned));
    // Any other share may hang, and the folder is not on one that does.
    expected.retain(|point| !mounted.contains(point));
    for point in expected {
        let Ok(point) = examine_folder(&point, OTHER_SILENCE_MAX, cancel, |point| Ok(resolved(point))) else {
            continue;
        };
        if point.parent().is_some() && folder.starts_with(&point) && !mounted.contains(&point) {
            return Err(Failure::new(exit::NOT_FOUND, format!("no disk is mounted at {}", point.display()))
                .with_hint("mount the archive's disk, and repeat the command"));
        }
    }
    mounted.retain(|point| folder.starts_with(point));
    Ok(mounted.into_iter().max())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_swap_are_no_mount_points() {
        let table = "# /dev/sdb1 /old ext4\nUUID=1 / ext4\n/swapfile none swap\n\tLABEL=usb  /mnt/off\\040site exfat\n";
        assert_eq!(mount_points(table), ["/", "/mnt/off site"].map(PathBuf::from));
    }

    #[test]
    fn no_spelling_leads_below_an_absent_disk() {
        let top = tempfile::tempdir().unwrap();
        let point = top.path().join("usb");
        let cancel = CancellationToken::new();
        fs::create_dir(&point).unwrap();
        std::os::unix::fs::symlink("usb", top.path().join("link")).unwrap();
        for spelling in ["usb/sustain", "usb//sustain/", "link/sustain/.", "usb/../link/sustain"] {
            let folder = top.path().join(spelling);
            assert!(is_same_folder(&folder, &point.join("sustain"), &cancel), "{spelling}");
            assert_eq!(check_mounted(&folder, Some(&point), &cancel).unwrap_err().exit_code, exit::NOT_FOUND);
        }
        assert!(check_mounted(&top.path().join("other"), Some(&point), &cancel).unwrap().is_some());
    }
}
