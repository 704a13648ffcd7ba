//! Probes whether KVM works, by timing a short loop.
//!
//! Opening `/dev/kvm`, or even executing code, proves little: in some nested environments KVM emulates a booting
//! guest one instruction at a time, thousands of times too slowly. The probe runs a ROM that counts to five million
//! and then makes QEMU exit with a known code. Hardware takes 2 ms; such an environment took over 30 s.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde_json::json;

use crate::error::QmpError;
use crate::limits;
use crate::qmp::Client;
use crate::sys::memory_file;
use crate::sys::process::{Launch, Process};

/// Minimum size of a PC firmware image.
const ROM_BYTES: usize = 64 * 1024;

/// The reset vector: the last 16 bytes of the firmware.
const RESET_OFFSET: usize = ROM_BYTES - 16;

/// The port of QEMU's `isa-debug-exit` device.
const EXIT_PORT: u8 = 0xf4;

/// The value that the ROM writes to that port. QEMU exits with twice the value plus one.
const EXIT_VALUE: u8 = 0x2a;

/// Number of loop iterations.
const LOOPS: u32 = 5_000_000;

/// The ROM's 16-bit code: count down, write to the exit device, halt.
fn program() -> Vec<u8> {
    let mut code = vec![0x66, 0xb9]; // mov ecx, LOOPS
    code.extend(LOOPS.to_le_bytes());
    code.extend([0x66, 0x49]); // dec ecx
    code.extend([0x75, 0xfc]); // jnz back to the dec
    code.extend([0xb0, EXIT_VALUE, 0xe6, EXIT_PORT]); // mov al, EXIT_VALUE; out EXIT_PORT, al
    code.push(0xf4); // hlt
    code
}

/// Probe results per QEMU binary and CPU model, cached for the life of this process.
static FOUND: Mutex<BTreeMap<(PathBuf, String), bool>> = Mutex::new(BTreeMap::new());

/// Whether this QEMU can run this CPU model with KVM. Probes once; concurrent callers wait for the result.
pub(crate) fn works(qemu: &Path, cpu: &str) -> bool {
    let mut found = FOUND.lock();
    let key = (qemu.to_owned(), cpu.to_owned());
    if let Some(known) = found.get(&key) {
        return *known;
    }
    let works = match probe(qemu, "kvm", cpu) {
        Ok(works) => works,
        Err(error) => {
            tracing::debug!(%error, "the KVM probe failed, so KVM is not used");
            false
        }
    };
    tracing::info!(qemu = %qemu.display(), cpu, works, "checked KVM");
    found.insert(key, works);
    works
}

/// Returns whether the ROM finishes in time under this accelerator.
fn probe(qemu: &Path, accel: &str, cpu: &str) -> io::Result<bool> {
    if accel == "kvm" && File::options().read(true).write(true).open("/dev/kvm").is_err() {
        return Ok(false);
    }
    let (ours, theirs) = UnixStream::pair()?;
    let launch = Launch {
        command_line: command_line(qemu, accel, cpu),
        stdin: firmware()?.into(),
        stdout: theirs.into(),
        console: None,
    };
    let process = Process::start(launch)?;
    // QEMU's startup time is irrelevant, so the probe's timeout starts only after it.
    let begun = Client::connect(ours, limits::QEMU_START_TIMEOUT)
        .and_then(|mut qmp| qmp.execute("cont", json!({}), limits::KVM_PROBE_TIMEOUT).map(|_| qmp));
    match &begun {
        Ok(_) | Err(QmpError::Closed) => {}
        Err(error) => return Err(io::Error::other(error.to_string())),
    }
    let report = process.wait(limits::KVM_PROBE_TIMEOUT);
    Ok(report.is_some_and(|report| report.code == Some(i32::from(EXIT_VALUE) * 2 + 1)))
}

fn firmware() -> io::Result<File> {
    let mut rom = vec![0_u8; ROM_BYTES];
    let code = program();
    rom[RESET_OFFSET..RESET_OFFSET + code.len()].copy_from_slice(&code);
    let mut file = memory_file::create("sustain-probe")?;
    file.write_all(&rom)?;
    Ok(file)
}

fn command_line(qemu: &Path, accel: &str, cpu: &str) -> Vec<OsString> {
    let arguments = [
        ["-name", "sustain:probe"].as_slice(),
        &["-nodefaults", "-no-user-config", "-S"],
        &["-display", "none"],
        &["-machine", "q35"],
        &["-accel", accel],
        &["-cpu", cpu],
        &["-m", "16M"],
        &["-bios", "/proc/self/fd/0"],
        &["-device", "isa-debug-exit,iobase=0xf4,iosize=1"],
        &["-chardev", "socket,id=control0,fd=1"],
        &["-mon", "chardev=control0,mode=control"],
    ];
    let program = std::iter::once(qemu.as_os_str().to_owned());
    program.chain(arguments.concat().into_iter().map(OsString::from)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_fits_before_the_end_of_the_rom() {
        assert!(RESET_OFFSET + program().len() <= ROM_BYTES);
    }

    #[test]
    fn the_probe_succeeds_only_with_a_working_accelerator() {
        let qemu = Path::new("qemu-system-x86_64");
        assert!(probe(qemu, "tcg", "qemu64").unwrap(), "is QEMU installed? run `make setup`");
        assert!(!probe(qemu, "no-such-accelerator", "qemu64").unwrap());
        assert!(!probe(Path::new("/bin/true"), "tcg", "qemu64").unwrap());
    }
}
