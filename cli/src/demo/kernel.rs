//! Finds an installed Linux kernel that can boot the demo's guest.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The drivers of the guest's network card.
const DRIVERS: [&str; 2] = ["virtio_pci", "virtio_net"];

/// A kernel image and the modules that the guest needs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Kernel {
    pub(super) image: PathBuf,
    /// Each module follows its dependencies.
    pub(super) modules: Vec<PathBuf>,
}

impl Kernel {
    /// Searches the system in `root`, and prefers the version `running`.
    pub(super) fn find(root: &Path, running: &str) -> Option<Self> {
        let versions = fs::read_dir(root.join("lib/modules")).ok()?.flatten();
        let mut versions: Vec<_> =
            versions.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        versions.sort_by_key(|version| (version != running, std::cmp::Reverse(version.clone())));
        versions.iter().find_map(|version| Self::of_version(root, version))
    }

    fn of_version(root: &Path, version: &str) -> Option<Self> {
        let directory = root.join("lib/modules").join(version);
        let images = [root.join(format!("boot/vmlinuz-{version}")), directory.join("vmlinuz")];
        let image = images.into_iter().find(|path| File::open(path).is_ok())?;
        let read = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
        let (loadable, built_in) = (read("modules.dep"), read("modules.builtin"));
        let mut modules = Vec::new();
        for driver in DRIVERS.iter().filter(|driver| !built_in.lines().any(|path| is_module(path, driver))) {
            // modules.dep(5): `MODULE: DEPENDENCY...`, to be loaded from right to left.
            let mut lines = loadable.lines().filter_map(|line| line.split_once(':'));
            let (module, dependencies) = lines.find(|(path, _)| is_module(path, driver))?;
            for path in dependencies.split_whitespace().rev().chain([module]).map(|path| directory.join(path))
            {
                if !modules.contains(&path) {
                    modules.push(path);
                }
            }
        }
        Some(Self { image, modules })
    }
}

fn is_module(path: &str, name: &str) -> bool {
    path.rsplit('/').next().and_then(|file| file.split('.').next()) == Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn install(root: &Path, version: &str, loadable: &str, built_in: &str) {
        let directory = root.join("lib/modules").join(version);
        fs::create_dir_all(&directory).unwrap();
        fs::create_dir_all(root.join("boot")).unwrap();
        fs::write(root.join(format!("boot/vmlinuz-{version}")), "").unwrap();
        fs::write(directory.join("modules.dep"), loadable).unwrap();
        fs::write(directory.join("modules.builtin"), built_in).unwrap();
    }

    #[test]
    fn a_kernel_is_chosen_only_if_it_has_the_drivers_and_they_follow_their_dependencies() {
        let root = tempfile::tempdir().unwrap();
        let found = |running| {
            let kernel = Kernel::find(root.path(), running)?;
            let name = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().to_owned();
            Some([&kernel.image].into_iter().chain(&kernel.modules).map(name).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(found("1"), None);
        install(root.path(), "1", "k/virtio_pci.ko:\nk/virtio_net_other.ko:\n", "");
        assert_eq!(found("1"), None);
        let net = "k/virtio_net.ko.xz: k/net_failover.ko.xz k/failover.ko.xz k/virtio.ko.xz\n";
        install(root.path(), "2", &format!("{net}k/virtio_pci.ko.xz: k/virtio.ko.xz\n"), "");
        let all =
            "vmlinuz-2 virtio.ko.xz virtio_pci.ko.xz failover.ko.xz net_failover.ko.xz virtio_net.ko.xz";
        assert_eq!(found("1").unwrap(), all);
        install(root.path(), "3", "", "k/virtio_pci.ko\nk/virtio_net.ko\n");
        assert_eq!(found("1").unwrap(), "vmlinuz-3");
        assert_eq!(found("2").unwrap(), all);
    }
}
