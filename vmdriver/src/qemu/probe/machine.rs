//! Probes whether QEMU can build a machine, by starting it without running the guest.
//!
//! Only QEMU knows which machine types, CPU models, flags and kernels it accepts, and in which combinations.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::host_cpu;
use crate::error::{CheckError, QmpError};
use crate::guest::DEVICES;
use crate::limits::{MACHINE_PROBES_MAX, QEMU_START_TIMEOUT, QMP_COMMAND_TIMEOUT};
use crate::qmp::{Client, exit_report};
use crate::spec::{Accel, MachineSpec};
use crate::stamp::Stamp;
use crate::sys::process::{Launch, Process};

/// The versioned machine type, or the reason for QEMU's refusal.
type Verdict = Result<String, String>;

/// Verdicts by command line and by the versions of the files in it. A node repeats its checks all the time.
static FOUND: Mutex<BTreeMap<Vec<OsString>, Verdict>> = Mutex::new(BTreeMap::new());

/// Checks the machine type and the CPUs. Returns the versioned name of the type: an alias such as `q35` means another
/// machine in each QEMU release.
pub(crate) fn check(qemu: &Path, spec: &MachineSpec, accel: Accel) -> Result<String, CheckError> {
    probe(qemu, command_line(qemu, spec, accel, 16 << 20)?, &[qemu])?.map_err(|reason| CheckError::Machine {
        machine: spec.machine.clone(),
        cpu: spec.cpu.clone(),
        reason,
    })
}

/// Checks that QEMU can load the spec's kernel and initramfs, if it has any.
pub(crate) fn check_kernel(qemu: &Path, spec: &MachineSpec, accel: Accel) -> Result<(), CheckError> {
    let Some(kernel) = &spec.kernel else { return Ok(()) };
    // The initramfs must fit into the memory below 2 GiB.
    let mut line = command_line(qemu, spec, accel, spec.memory_bytes.min(2 << 30))?;
    let mut files = vec![qemu];
    for (option, path) in [("-kernel", Some(kernel)), ("-initrd", spec.initramfs.as_ref())] {
        if let Some(path) = path {
            line.extend([option.into(), path.into()]);
            files.push(path);
        }
    }
    line.extend(["-append".into(), spec.kernel_args.as_str().into()]);
    probe(qemu, line, &files)?.map(drop).map_err(|reason| CheckError::Kernel { path: kernel.clone(), reason })
}

fn probe(qemu: &Path, command_line: Vec<OsString>, files: &[&Path]) -> Result<Verdict, CheckError> {
    let stamps = files.iter().filter_map(|path| fs::metadata(path).ok()).map(|file| Stamp::of(&file).text());
    let key: Vec<OsString> = command_line.iter().cloned().chain(stamps.map(OsString::from)).collect();
    if let Some(known) = FOUND.lock().get(&key) {
        return Ok(known.clone());
    }
    let verdict = run(command_line).map_err(|source| CheckError::Qemu { path: qemu.to_owned(), source })?;
    // A refusal is not kept, because it may be due to a shortage that passes.
    if verdict.is_ok() {
        let mut found = FOUND.lock();
        if found.len() >= MACHINE_PROBES_MAX {
            found.clear();
        }
        found.insert(key, verdict.clone());
    }
    Ok(verdict)
}

fn run(command_line: Vec<OsString>) -> io::Result<Verdict> {
    let (ours, theirs) = UnixStream::pair()?;
    let stdin = File::open("/dev/null")?.into();
    let process = Process::start(Launch { command_line, stdin, stdout: theirs.into(), console: None })?;
    ask(ours).or_else(|error| match exit_report(&process, &error) {
        Some(report) if report.signal.is_none() && !report.output_tail.is_empty() => {
            Ok(Err(report.output_tail))
        }
        Some(report) => Err(io::Error::other(report.to_string())),
        None => Err(io::Error::other(error)),
    })
}

fn ask(control: UnixStream) -> Result<Verdict, QmpError> {
    let mut qmp = Client::connect(control, QEMU_START_TIMEOUT)?;
    let migration = qmp.execute("query-migrate", json!({}), QMP_COMMAND_TIMEOUT)?;
    if let Some(reason) = migration.pointer("/blocked-reasons/0").and_then(Value::as_str) {
        return Ok(Err(format!("its state cannot be saved: {reason}")));
    }
    let class =
        qmp.execute("qom-get", json!({ "path": "/machine", "property": "type" }), QMP_COMMAND_TIMEOUT)?;
    let name = class.as_str().and_then(|class| class.strip_suffix("-machine"));
    Ok(Ok(name.ok_or(QmpError::Protocol { what: "an invalid machine type" })?.to_owned()))
}

fn command_line(
    qemu: &Path,
    spec: &MachineSpec,
    accel: Accel,
    memory_bytes: u64,
) -> Result<Vec<OsString>, CheckError> {
    let cpu = host_cpu::argument(qemu, &spec.cpu, accel)?;
    let cpus = spec.cpus.to_string();
    let memory = format!("{}M", memory_bytes >> 20);
    let mut arguments = [
        ["-name", "sustain:probe"].as_slice(),
        &["-nodefaults", "-no-user-config", "-S"],
        &["-display", "none"],
        &["-machine", &spec.machine],
        &["-accel", if accel == Accel::Kvm { "kvm" } else { "tcg,thread=multi,tb-size=16" }],
        &["-cpu", &cpu],
        &["-smp", &cpus],
        &["-m", &memory],
        &["-chardev", "socket,id=control0,fd=1"],
        &["-qmp", "chardev:control0"],
    ]
    .concat();
    arguments.extend(DEVICES.into_iter().flat_map(|device| ["-device", device]));
    Ok(std::iter::once(qemu.as_os_str().to_owned())
        .chain(arguments.into_iter().map(OsString::from))
        .collect())
}
