//! Asks QEMU which CPU features it can give a guest on this host.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::error::CheckError;
use crate::limits::{QEMU_START_TIMEOUT, QMP_COMMAND_TIMEOUT};
use crate::qemu::cpu;
use crate::qmp::{Client, exit_report};
use crate::spec::Accel;
use crate::spec::common_cpu::{CommonCpu, Identity, Vendor};
use crate::stamp::FileVersion;
use crate::sys::process::{Launch, Process};

/// The identity of an emulated CPU, and of one from another vendor: Haswell, the first with AVX2.
const GENERIC: Identity = Identity { vendor: Vendor::Intel, family: 6, model: 60, stepping: 4 };

/// The CPU of this QEMU with an accelerator. The result is cached until the program changes.
pub(crate) fn of(qemu: &Path, accel: Accel) -> Result<CommonCpu, CheckError> {
    static FOUND: Mutex<BTreeMap<(FileVersion, &str), CommonCpu>> = Mutex::new(BTreeMap::new());
    let key = (FileVersion::of(qemu), accel.as_str());
    if let Some(known) = FOUND.lock().get(&key) {
        return Ok(*known);
    }
    let properties = ask(qemu, accel).map_err(|source| CheckError::Qemu { path: qemu.to_owned(), source })?;
    let identity = if accel == Accel::Kvm { identity(&properties).unwrap_or(GENERIC) } else { GENERIC };
    let cpu = CommonCpu::new(identity, |name| properties[name] == true);
    FOUND.lock().insert(key, cpu);
    Ok(cpu)
}

/// The value of QEMU's `-cpu` for a model on this host. The model may be followed by flags.
pub(crate) fn argument(qemu: &Path, model: &str, accel: Accel) -> Result<String, CheckError> {
    let Some(common) = CommonCpu::parse(model) else { return Ok(cpu::argument(model, accel)) };
    let flags = model.find(',').map_or("", |at| &model[at..]);
    Ok(common.argument(of(qemu, accel)?) + flags)
}

/// Checks that this host has all features of a common model.
pub(crate) fn check(qemu: &Path, model: &str, accel: Accel) -> Result<(), CheckError> {
    let Some(common) = CommonCpu::parse(model) else { return Ok(()) };
    let missing = common.missing_on(of(qemu, accel)?);
    if missing.is_empty() { Ok(()) } else { Err(CheckError::CpuFeatures { missing: missing.join(", ") }) }
}

fn identity(properties: &Value) -> Option<Identity> {
    let vendor = match properties["vendor"].as_str()? {
        "GenuineIntel" => Vendor::Intel,
        "AuthenticAMD" => Vendor::Amd,
        _ => return None,
    };
    let number = |name: &str| u8::try_from(properties[name].as_u64()?).ok();
    Some(Identity {
        vendor,
        family: number("family")?,
        model: number("model")?,
        stepping: number("stepping")?,
    })
}

/// Returns the properties of the model `max`, which has all features whose state QEMU can save.
fn ask(qemu: &Path, accel: Accel) -> io::Result<Value> {
    let options = "-name sustain:probe -nodefaults -no-user-config -S -display none -machine none \
                   -chardev socket,id=control0,fd=1 -qmp chardev:control0 -accel";
    let mut command_line = vec![qemu.as_os_str().to_owned()];
    command_line.extend(options.split(' ').chain([accel.as_str()]).map(OsString::from));
    let (ours, theirs) = UnixStream::pair()?;
    let stdin = File::open("/dev/null")?.into();
    let process = Process::start(Launch { command_line, stdin, stdout: theirs.into(), console: None })?;
    let arguments = json!({ "type": "full", "model": { "name": "max" } });
    let answer = Client::connect(ours, QEMU_START_TIMEOUT)
        .and_then(|mut qmp| qmp.execute("query-cpu-model-expansion", arguments, QMP_COMMAND_TIMEOUT));
    let answer = answer.map_err(|error| match exit_report(&process, &error) {
        Some(report) => io::Error::other(report.to_string()),
        None => io::Error::other(error),
    })?;
    answer.pointer("/model/props").cloned().ok_or_else(|| io::Error::other("it lists no CPU features"))
}
