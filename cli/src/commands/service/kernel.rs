//! Recognises bootable kernel images.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Offset of the magic number in an x86 kernel image: `header` in Linux's `Documentation/arch/x86/boot.rst`.
const MAGIC_OFFSET: u64 = 0x202;
const MAGIC: &[u8; 4] = b"HdrS";

/// An uncompressed kernel, which QEMU can also boot if it has a suitable entry point.
const ELF_MAGIC: &[u8; 4] = b"\x7fELF";

/// Returns a problem if the file is not a kernel. Other checks report unreadable files.
pub(super) fn check_kernel(path: &Path) -> Option<String> {
    let file = File::open(path).ok().filter(|file| file.metadata().is_ok_and(|found| found.is_file()))?;
    let has = |magic: &[u8; 4], at: u64| {
        let mut found = [0; 4];
        file.read_exact_at(&mut found, at).is_ok() && found == *magic
    };
    if has(MAGIC, MAGIC_OFFSET) || has(ELF_MAGIC, 0) {
        return None;
    }
    Some(format!("{} is not a Linux kernel for x86 (no `HdrS` at 0x202)", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: `service check` accepted an empty file and a text file.
    #[test]
    fn only_kernel_images_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kernel");
        let check = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            check_kernel(&path)
        };
        assert!(check(b"").unwrap().contains("not a Linux kernel"));
        assert!(check(&[b'x'; 4_096]).is_some());
        let mut image = vec![0; 0x206];
        image[0x202..].copy_from_slice(b"HdrS");
        assert_eq!(check(&image), None);
        assert!(check(&image[..0x205]).is_some(), "truncated");
        assert_eq!(check(b"\x7fELF and so on"), None);
        assert_eq!(check_kernel(Path::new("/nowhere/vmlinuz")), None, "another check reports missing files");
    }
}
