//! Finds OVMF, the UEFI firmware.

use std::path::{Path, PathBuf};

use crate::error::CheckError;

/// Builds without Secure Boot, as the directory and the suffix of `OVMF_CODE` and `OVMF_VARS`. Builds of 4 MiB come
/// first, because they have more room for variables.
const PLACES: [(&str, &str); 6] = [
    // Debian and Ubuntu.
    ("/usr/share/OVMF", "_4M.fd"),
    // Proxmox VE.
    ("/usr/share/pve-edk2-firmware", "_4M.fd"),
    // Arch.
    ("/usr/share/edk2/x64", ".4m.fd"),
    // Fedora.
    ("/usr/share/edk2/ovmf", ".fd"),
    // Older Debian and Arch.
    ("/usr/share/OVMF", ".fd"),
    ("/usr/share/edk2/x64", ".fd"),
];

/// The files of an OVMF build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ovmf {
    /// The firmware.
    pub code: PathBuf,
    /// The initial content of the variable store.
    pub variables: PathBuf,
}

/// Finds the UEFI firmware that a first boot uses.
///
/// # Errors
/// [`CheckError::NoOvmf`] if none is installed.
pub fn find_ovmf() -> Result<Ovmf, CheckError> {
    find_below(Path::new("/"))
}

fn find_below(root: &Path) -> Result<Ovmf, CheckError> {
    let builds = PLACES.into_iter().map(|(dir, suffix)| {
        let dir = root.join(dir.trim_start_matches('/'));
        Ovmf {
            code: dir.join(format!("OVMF_CODE{suffix}")),
            variables: dir.join(format!("OVMF_VARS{suffix}")),
        }
    });
    builds
        .into_iter()
        .find(|build| build.code.is_file() && build.variables.is_file())
        .ok_or(CheckError::NoOvmf)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_and_variables_come_from_one_build() {
        let root = tempfile::tempdir().unwrap();
        let install = |name: &str| {
            let path = root.path().join("usr/share").join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, "").unwrap();
            path
        };
        install("OVMF/OVMF_CODE_4M.fd");
        install("OVMF/OVMF_VARS.fd");
        assert!(find_below(root.path()).unwrap_err().to_string().contains("install"));
        let (code, variables) = (install("edk2/ovmf/OVMF_CODE.fd"), install("edk2/ovmf/OVMF_VARS.fd"));
        assert_eq!(find_below(root.path()).unwrap(), Ovmf { code, variables });
        let (code, variables) = (install("edk2/x64/OVMF_CODE.4m.fd"), install("edk2/x64/OVMF_VARS.4m.fd"));
        assert_eq!(find_below(root.path()).unwrap(), Ovmf { code, variables });
    }
}
