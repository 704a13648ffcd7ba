//! Probes whether KVM works, by running a short loop.
//!
//! Opening `/dev/kvm`, or even executing code, proves little: in some nested environments KVM emulates a booting
//! guest one instruction at a time, thousands of times too slowly. The probe runs a ROM that counts to five million
//! and then makes QEMU exit with a known code. Hardware takes 2 ms; such an environment took over 30 s.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;

use crate::error::ExitReport;
use crate::limits::KVM_PROBE_TIMEOUT;
use crate::stamp::FileVersion;
use crate::sys::memory_file;
use crate::sys::process::{Launch, Process};

const DEVICE: &str = "/dev/kvm";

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

/// Whether a QEMU can use KVM on this host, or why not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KvmState {
    /// It can.
    Works,
    /// The CPU offers neither VT-x nor AMD-V.
    NoHardware,
    /// `/dev/kvm` does not exist.
    NoDevice,
    /// This user may not open `/dev/kvm`.
    Denied,
    /// Opening the device or running QEMU failed, with this message.
    Failed(String),
    /// The probe did not finish in time. That may be due to load, so it is no reason to choose emulation.
    Undecided,
}

impl fmt::Display for KvmState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Works => f.write_str("KVM works"),
            Self::NoHardware => f.write_str("the CPU offers no hardware virtualization (VT-x or AMD-V)"),
            Self::NoDevice => write!(f, "{DEVICE} does not exist"),
            Self::Denied => write!(f, "this user may not open {DEVICE}"),
            Self::Failed(why) => write!(f, "KVM failed: {why}"),
            Self::Undecided => {
                write!(f, "the KVM probe did not finish within {} s", KVM_PROBE_TIMEOUT.as_secs())
            }
        }
    }
}

/// Probe results per QEMU binary and CPU model.
struct Results(BTreeMap<(FileVersion, String), KvmState>);

impl Results {
    /// Probes unless there is a result already. An undecided probe is repeated next time.
    fn get(&mut self, qemu: &Path, cpu: &str, probe: impl FnOnce() -> KvmState) -> KvmState {
        let key = (FileVersion::of(qemu), cpu.to_owned());
        if let Some(known) = self.0.get(&key) {
            return known.clone();
        }
        let state = probe();
        tracing::info!(qemu = %qemu.display(), cpu, %state, "checked KVM");
        if state != KvmState::Undecided {
            self.0.insert(key, state.clone());
        }
        state
    }
}

/// Whether this QEMU can run this CPU model with KVM. The result is cached until the program changes, unless it is
/// [`KvmState::Undecided`]. Concurrent callers wait for one probe.
pub fn kvm_state(qemu: &Path, cpu: &str) -> KvmState {
    static RESULTS: Mutex<Results> = Mutex::new(Results(BTreeMap::new()));
    RESULTS.lock().get(qemu, cpu, || obstacle().unwrap_or_else(|| probe(qemu, "kvm", cpu, KVM_PROBE_TIMEOUT)))
}

/// What rules KVM out without a probe.
fn obstacle() -> Option<KvmState> {
    if std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|text| !has_virtualization(&text)) {
        return Some(KvmState::NoHardware);
    }
    File::options().read(true).write(true).open(DEVICE).err().map(|error| match error.kind() {
        io::ErrorKind::NotFound => KvmState::NoDevice,
        io::ErrorKind::PermissionDenied => KvmState::Denied,
        _ => KvmState::Failed(format!("cannot open {DEVICE}: {error}")),
    })
}

fn has_virtualization(cpuinfo: &str) -> bool {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    flags.split_whitespace().any(|flag| matches!(flag, "vmx" | "svm"))
}

/// Runs the ROM under this accelerator.
fn probe(qemu: &Path, accel: &str, cpu: &str, timeout: Duration) -> KvmState {
    match run(qemu, accel, cpu, timeout) {
        Ok(Some(exit)) if exit.code == Some(i32::from(EXIT_VALUE) * 2 + 1) => KvmState::Works,
        Ok(Some(exit)) => KvmState::Failed(exit.to_string()),
        Ok(None) => KvmState::Undecided,
        Err(error) => KvmState::Failed(error.to_string()),
    }
}

/// Returns how QEMU exited, or `None` if it still runs after the timeout.
fn run(qemu: &Path, accel: &str, cpu: &str, timeout: Duration) -> io::Result<Option<ExitReport>> {
    let launch = Launch {
        command_line: command_line(qemu, accel, cpu),
        stdin: firmware()?.into(),
        stdout: File::create("/dev/null")?.into(),
        console: None,
    };
    Ok(Process::start(launch)?.wait(timeout))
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
        &["-nodefaults", "-no-user-config"],
        &["-display", "none"],
        &["-machine", "q35"],
        &["-accel", accel],
        &["-cpu", cpu],
        &["-m", "16M"],
        &["-bios", "/proc/self/fd/0"],
        &["-device", "isa-debug-exit,iobase=0xf4,iosize=1"],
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
        let (qemu, timeout) = (Path::new("qemu-system-x86_64"), KVM_PROBE_TIMEOUT);
        assert_eq!(
            probe(qemu, "tcg", "qemu64", timeout),
            KvmState::Works,
            "is QEMU installed? run `make setup`"
        );
        let state = probe(qemu, "no-such-accelerator", "qemu64", timeout);
        assert!(matches!(&state, KvmState::Failed(why) if why.contains("no-such-accelerator")), "{state}");
        assert!(matches!(probe(Path::new("/bin/true"), "tcg", "qemu64", timeout), KvmState::Failed(_)));
    }

    /// Regression: on a busy host the probe timed out, and the node used emulation until it was restarted.
    #[test]
    fn a_slow_probe_decides_nothing_and_is_repeated() {
        let (qemu, mut results) = (Path::new("qemu-system-x86_64"), Results(BTreeMap::new()));
        let mut within = |timeout| results.get(qemu, "qemu64", || probe(qemu, "tcg", "qemu64", timeout));
        assert_eq!(within(Duration::ZERO), KvmState::Undecided);
        assert_eq!(within(KVM_PROBE_TIMEOUT), KvmState::Works);
        assert_eq!(within(Duration::ZERO), KvmState::Works);
    }

    #[test]
    fn only_the_cpu_flags_show_virtualization() {
        assert!(has_virtualization("model name\t: x\nflags\t\t: fpu vmx sse\nvmx flags\t: ept\n"));
        assert!(has_virtualization("flags\t\t: fpu svm\n"));
        assert!(!has_virtualization("model name\t: svm\nflags\t\t: fpu svm_lock hypervisor\n"));
        assert!(!has_virtualization("Features\t: fp asimd\n"));
    }
}
