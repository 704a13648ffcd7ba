//! Checks the host's requirements for a VM: a QEMU binary, its version, the guest's files and free memory.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sustain_proto::human::Size;

use crate::error::CheckError;
use crate::limits;
use crate::spec::MachineSpec;
use crate::sys::host::memory_available;
use crate::sys::process::run_for_output;

/// The default program, looked up in `PATH`.
const QEMU_DEFAULT: &str = "qemu-system-x86_64";

/// The oldest supported QEMU version.
const QEMU_OLDEST: (u64, u64) = (7, 2);
pub(crate) const QEMU_OLDEST_TEXT: &str = "7.2";

/// The oldest version that has been tested with a thread for each emulated CPU. If a guest changes its code while
/// another thread translates it, QEMU 7.2 can keep the old translation, and Linux then hangs.
const QEMU_OLDEST_PARALLEL: (u64, u64) = (10, 0);

/// Resolves the spec's QEMU to an executable path.
pub(crate) fn find_qemu(spec: &MachineSpec) -> Result<PathBuf, CheckError> {
    let wanted = spec.qemu.clone().unwrap_or_else(|| QEMU_DEFAULT.into());
    // QEMU could emulate the guest on another architecture, but write tracking assumes the page size of x86.
    if !cfg!(target_arch = "x86_64") {
        let why = format!("VMs need an x86-64 machine, and this one is {}", std::env::consts::ARCH);
        let source = io::Error::new(io::ErrorKind::Unsupported, why);
        return Err(CheckError::Qemu { path: wanted, source });
    }
    // Absolute, because QEMU runs in the VM's directory.
    let found = find_program(&wanted)
        .and_then(std::path::absolute)
        .map_err(|source| CheckError::Qemu { path: wanted, source })?;
    // A process whose executable is unreadable cannot open its own descriptors through /proc, as guest memory
    // requires.
    fs::File::open(&found).map_err(|error| {
        let source =
            io::Error::new(error.kind(), "this user needs read permission as well as execute permission");
        CheckError::Qemu { path: found.clone(), source }
    })?;
    Ok(found)
}

/// Looks up a bare name in the search path. Any other value is used as a path.
fn find_program(wanted: &Path) -> io::Result<PathBuf> {
    let is_bare = wanted.components().count() == 1 && !wanted.has_root();
    let place = if is_bare { "no such program in PATH" } else { "no such program" };
    which::which(wanted).map_err(|_| io::Error::new(io::ErrorKind::NotFound, place))
}

/// Whether this QEMU version is supported.
pub(crate) fn is_recent(major: u64, minor: u64) -> bool {
    (major, minor) >= QEMU_OLDEST
}

/// Whether a QEMU with this result of [`qemu_version`] can safely emulate several CPUs at the same time.
pub(super) fn has_parallel_emulation(version: &str) -> bool {
    parse_version(version).is_some_and(|version| version >= QEMU_OLDEST_PARALLEL)
}

/// Asks QEMU for its version and checks it.
pub(crate) fn qemu_version(path: &Path) -> Result<String, CheckError> {
    let command_line = [path.as_os_str().to_owned(), OsString::from("--version")];
    let failed = |source| CheckError::Qemu { path: path.to_owned(), source };
    let output = run_for_output(&command_line, limits::VERSION_TIMEOUT).map_err(failed)?;
    let first = output.lines().next().unwrap_or_default().to_owned();
    match parse_version(&first) {
        Some((major, minor)) if is_recent(major, minor) => Ok(first),
        _ => Err(CheckError::QemuVersion { path: path.to_owned(), found: first, oldest: QEMU_OLDEST_TEXT }),
    }
}

/// `QEMU emulator version 7.2.22 (Debian …)` → (7, 2).
fn parse_version(line: &str) -> Option<(u64, u64)> {
    let rest = line.strip_prefix("QEMU emulator version ")?;
    let mut numbers = rest.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Checks that the guest's boot files can be opened. The disk image is needed only for booting, because a restore
/// takes the disk from the snapshot.
pub(crate) fn check_guest_files(spec: &MachineSpec, boots: bool) -> Result<(), CheckError> {
    let disk = if boots { spec.disk.as_ref().map(|disk| &disk.image) } else { None };
    let files = [("kernel", spec.kernel.as_ref()), ("initramfs", spec.initramfs.as_ref()), ("disk", disk)];
    for (what, path) in files.into_iter().filter_map(|(what, path)| Some((what, path?))) {
        check_file(what, path, 0..=u64::MAX)?;
    }
    Ok(())
}

/// Checks that a path is a readable, regular file with a size in this range.
pub(crate) fn check_file(
    what: &'static str,
    path: &Path,
    sizes: RangeInclusive<u64>,
) -> Result<(), CheckError> {
    // Opening a FIFO would block, so the type is checked first.
    let checked = fs::metadata(path).and_then(|metadata| match metadata.len() {
        _ if !metadata.is_file() => Err(io::Error::other("not a regular file")),
        bytes if bytes < *sizes.start() => Err(io::Error::other("it is empty")),
        bytes if bytes > *sizes.end() => {
            Err(io::Error::other(format!("it is larger than {}", Size(*sizes.end()))))
        }
        _ => fs::File::open(path).map(drop),
    });
    checked.map_err(|source| CheckError::GuestFile { what, path: path.to_owned(), source })
}

/// The memory for a VM, its QEMU, and `copy_bytes` for snapshots.
pub(crate) const fn memory_needed(spec: &MachineSpec, copy_bytes: u64) -> u64 {
    spec.memory_bytes.saturating_add(limits::QEMU_OVERHEAD_BYTES).saturating_add(copy_bytes)
}

/// Checks that the host has enough memory for the VM plus `copy_bytes` for snapshots, and returns the available
/// amount. Guest memory is allocated on demand, so a later shortage would kill the guest.
pub(crate) fn check_memory(spec: &MachineSpec, copy_bytes: u64) -> Result<u64, CheckError> {
    let available_bytes = memory_available()?;
    let needed_bytes = memory_needed(spec, copy_bytes);
    if available_bytes < needed_bytes {
        return Err(CheckError::Memory { service: spec.service.clone(), needed_bytes, available_bytes });
    }
    Ok(available_bytes)
}

#[cfg(test)]
mod tests {
    use sustain_proto::ServiceName;

    use super::*;
    use crate::spec::MachineSpec;

    #[test]
    fn versions_are_parsed_and_other_output_is_rejected() {
        assert_eq!(parse_version("QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)"), Some((7, 2)));
        assert_eq!(parse_version("QEMU emulator version 10.0.2 (Debian)"), Some((10, 0)));
        for other in ["", "QEMU emulator version ", "QEMU emulator version x.y", "bash, version 5.2"] {
            assert_eq!(parse_version(other), None, "{other:?}");
        }
        assert!(!is_recent(7, 1) && is_recent(7, 2) && is_recent(10, 0));
        assert_eq!(QEMU_OLDEST_TEXT, format!("{}.{}", QEMU_OLDEST.0, QEMU_OLDEST.1));
    }

    #[test]
    fn a_vm_larger_than_the_host_is_refused() {
        let mut spec = MachineSpec::new(ServiceName::new("mail").unwrap());
        spec.kernel = Some("/nowhere/vmlinuz".into());
        assert!(check_memory(&spec, 0).is_ok(), "the test host must have 256 MiB free");
        spec.memory_bytes = 1 << 50;
        let error = check_memory(&spec, 0).unwrap_err();
        assert!(
            matches!(error, CheckError::Memory { needed_bytes, .. } if needed_bytes > 1 << 50),
            "{error}"
        );
        assert_eq!(error.kind(), crate::ErrorKind::NoMemory);
    }

    #[test]
    fn programs_are_found_by_name_or_by_path() {
        assert!(find_program(Path::new("sh")).unwrap().ends_with("bin/sh"));
        assert_eq!(find_program(Path::new("/bin/sh")).unwrap(), Path::new("/bin/sh"));
        for missing in ["no-such-program", "/nowhere/sh", "/bin", "/etc/passwd", ""] {
            assert!(find_program(Path::new(missing)).is_err(), "{missing:?}");
        }
    }

    #[test]
    fn missing_files_and_programs_are_named() {
        let mut spec = MachineSpec::new(ServiceName::new("mail").unwrap());
        spec.kernel = Some("/nowhere/vmlinuz".into());
        assert!(check_guest_files(&spec, true).unwrap_err().to_string().contains("kernel /nowhere/vmlinuz"));
        spec.kernel = Some("/".into());
        assert!(check_guest_files(&spec, true).is_err(), "a directory is not a kernel");
        let error = qemu_version(Path::new("/nowhere/qemu")).unwrap_err();
        assert!(error.to_string().contains("/nowhere/qemu"), "{error}");
        let error = qemu_version(Path::new("/bin/true")).unwrap_err();
        assert!(matches!(error, CheckError::QemuVersion { .. }), "{error}");
    }
}
