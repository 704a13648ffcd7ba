//! Probes a QEMU binary for its firmware, the confinement that it supports, and the safety of its parallel emulation.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::host;
use crate::error::CheckError;
use crate::limits;
use crate::qemu::command_line::{NAMED_THREADS, QemuFeatures, SANDBOX};
use crate::stamp::FileVersion;
use crate::sys::confinement::{Confinement, Right, locate};
use crate::sys::memory_file;
use crate::sys::process::{run_for_output, run_with_input};

/// SeaBIOS, in the size used by all machine types since QEMU 1.7.
const FIRMWARE: &str = "bios-256k.bin";

/// Probe results for each version of a program.
static FOUND: Mutex<BTreeMap<FileVersion, QemuFeatures>> = Mutex::new(BTreeMap::new());

/// Returns the features of this QEMU. The first call takes about 50 ms.
pub(crate) fn of(qemu: &Path) -> Result<QemuFeatures, CheckError> {
    let mut found = FOUND.lock();
    let program = FileVersion::of(qemu);
    if let Some(known) = found.get(&program) {
        return Ok(known.clone());
    }
    let failed = |source| CheckError::Qemu { path: qemu.to_owned(), source };
    let features = find(qemu, limits::VERSION_TIMEOUT).map_err(failed)?;
    if !features.sandbox {
        tracing::warn!(qemu = %qemu.display(), "this QEMU has no seccomp sandbox: VMs run without it");
    }
    found.insert(program, features.clone());
    Ok(features)
}

fn find(qemu: &Path, timeout: Duration) -> io::Result<QemuFeatures> {
    let list = |options: &[&str]| {
        let mut line = vec![qemu.as_os_str().to_owned()];
        line.extend(options.iter().chain(&["-L", "help"]).map(OsString::from));
        run_for_output(&line, timeout)
    };
    let (dirs, sandbox) = match list(&["-sandbox", SANDBOX]) {
        Ok(dirs) => (dirs, true),
        // A busy host must not run VMs without the sandbox for as long as the result is cached.
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
        Err(_) => (list(&[])?, false),
    };
    let names_threads = match list(&["-name", NAMED_THREADS]) {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
        listed => listed.is_ok(),
    };
    let firmware = dirs.lines().map(|dir| Path::new(dir).join(FIRMWARE)).find(|path| path.is_file());
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("its firmware {FIRMWARE} is missing"));
    let firmware = std::path::absolute(firmware.ok_or_else(missing)?)?;
    // Other checks report a QEMU that does not state a supported version.
    let has_parallel_emulation =
        host::qemu_version(qemu).is_ok_and(|version| host::has_parallel_emulation(&version));
    let data_dirs = dirs.lines().map(PathBuf::from).collect();
    let mut features = QemuFeatures {
        firmware,
        data_dirs,
        tolerates_landlock: true,
        sandbox,
        has_parallel_emulation,
        names_threads,
    };
    // The distribution's QEMU is always confined, so that no passing failure can lift its confinement.
    if locate(qemu).is_some_and(|path| !path.starts_with("/usr/bin")) {
        match start_and_quit(qemu, Some(confinement(qemu, &features)), timeout) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
            Err(error) if start_and_quit(qemu, None, timeout).is_ok() => {
                let qemu = qemu.display();
                tracing::warn!(%qemu, %error, "this QEMU fails under Landlock, so its VMs can reach the node's files");
                features.tolerates_landlock = false;
            }
            _ => {}
        }
    }
    Ok(features)
}

/// Lets QEMU build a machine without running it.
fn start_and_quit(qemu: &Path, confinement: Option<Confinement>, timeout: Duration) -> io::Result<()> {
    let options = "-nodefaults -no-user-config -S -display none -machine q35 -accel tcg,tb-size=16 -m 16 \
                   -monitor stdio";
    let mut line = vec![qemu.as_os_str().to_owned()];
    line.extend(options.split(' ').map(OsString::from));
    let input = memory_file::create("sustain-probe")?;
    input.write_all_at(b"quit\n", 0)?;
    run_with_input(&line, input, confinement, timeout).map(drop)
}

/// Allows the files that this QEMU needs for any VM.
pub(crate) fn confinement(qemu: &Path, features: &QemuFeatures) -> Confinement {
    let mut confinement = Confinement::of_program(qemu);
    confinement.has_landlock = features.tolerates_landlock;
    for path in features.data_dirs.iter().chain([&features.firmware]) {
        confinement.allow(path, Right::Read);
    }
    confinement
}

/// Whether VMs of this QEMU run without Landlock, because it needs files outside the system's directories.
#[must_use]
pub fn is_exempt_from_landlock(qemu: &Path) -> bool {
    of(qemu).is_ok_and(|features| !features.tolerates_landlock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_qemu_has_a_firmware_and_other_programs_have_none() {
        let found = find(Path::new("qemu-system-x86_64"), limits::VERSION_TIMEOUT)
            .expect("is QEMU installed? run `make setup`");
        assert_eq!(found.firmware.metadata().unwrap().len(), 256 << 10);
        assert!(
            find(Path::new("/bin/true"), limits::VERSION_TIMEOUT).unwrap_err().to_string().contains(FIRMWARE)
        );
    }

    #[test]
    fn a_slow_probe_does_not_turn_the_sandbox_off() {
        let dir = tempfile::tempdir().unwrap();
        let qemu = dir.path().join("qemu");
        std::fs::write(&qemu, "#!/bin/sh\n[ \"$1\" != -sandbox ] || exec sleep 60\n").unwrap();
        std::fs::set_permissions(&qemu, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        assert_eq!(find(&qemu, Duration::from_millis(500)).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
