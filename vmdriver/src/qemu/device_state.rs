//! Saves and loads CPU and device state, without guest memory.
//!
//! `xen-save-devices-state` saves about 200 KB in 1.3 to 2 ms, whereas a migration without memory takes 4 to 7 ms. Its
//! output is a migration stream without the configuration and description sections, so the QEMU that loads it with
//! `migrate-incoming` is told to expect neither (see [`super::command_line`]). `live: false` is required: otherwise
//! QEMU releases the disks and needs 20 to 35 ms to reacquire them.
//!
//! The stream omits read-only memory, and a QEMU that waits for a state does not load its firmware file, so a
//! restored guest could not reboot. The firmware is therefore a flash device, which reads its own file.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::thread;

use rustix::net::{SendFlags, send};
use serde_json::{Value, json};

use super::device_header::{FeatureWord, MachineDescription};
use crate::error::{QmpError, SnapshotError};
use crate::limits::{self, QMP_COMMAND_TIMEOUT};
use crate::qmp::{Client, Event, Pending};
use crate::sys::memory_file;

/// The descriptor's name inside QEMU.
const DESCRIPTOR: &str = "sustain-device";

/// QEMU's fdset for the state file.
const DESCRIPTOR_SET: u64 = 1;

/// The size of the parts in which a state is sent to QEMU.
const SEND_BYTES: usize = 64 << 10;

/// Excludes shared memory from migrations, and enables migration events.
pub(crate) fn configure(qmp: &mut Client) -> Result<(), QmpError> {
    let capabilities = json!([
        { "capability": "x-ignore-shared", "state": true },
        { "capability": "events", "state": true },
    ]);
    let arguments = json!({ "capabilities": capabilities });
    qmp.execute("migrate-set-capabilities", arguments, QMP_COMMAND_TIMEOUT).map(drop)
}

/// The file that QEMU saves device state to. It is passed to QEMU once.
#[derive(Debug)]
pub(crate) struct StateFile {
    /// For reading.
    file: File,
    /// The descriptor shared with QEMU, including its file position.
    writing: File,
}

impl StateFile {
    /// Creates the file.
    pub(crate) fn create() -> io::Result<Self> {
        let file = memory_file::create(DESCRIPTOR)?;
        // QEMU accepts only a write-only descriptor for writing.
        let writing = File::options().write(true).open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(Self { file, writing })
    }

    /// Passes the file to QEMU.
    pub(crate) fn send_to(&self, qmp: &mut Client) -> Result<(), QmpError> {
        let arguments = json!({ "fdset-id": DESCRIPTOR_SET });
        qmp.execute_with("add-fd", arguments, self.writing.as_fd(), QMP_COMMAND_TIMEOUT).map(drop)
    }

    /// Truncates the file for the next save. Called before the pause.
    pub(crate) fn rewind(&mut self) -> Result<(), SnapshotError> {
        let rewound = self.writing.set_len(0).and_then(|()| self.writing.seek(SeekFrom::Start(0)));
        let doing = "reset the device state file";
        rewound.map(drop).map_err(|source| SnapshotError::MemoryFile { doing, source })
    }

    /// Returns the header followed by the saved state.
    pub(crate) fn region(&self, machine: &MachineDescription) -> Result<Vec<u8>, SnapshotError> {
        let failed = |source| SnapshotError::MemoryFile { doing: "read the saved device state", source };
        let bytes = self.file.metadata().map_err(failed)?.len();
        let mut region =
            machine.to_header().map_err(|error| SnapshotError::Save { reason: error.to_string() })?;
        let bytes_max = limits::DEVICE_BYTES_MAX - region.len() as u64;
        if bytes == 0 || bytes > bytes_max {
            return Err(SnapshotError::DeviceSize { bytes, bytes_max });
        }
        let start = region.len();
        region.resize(start + usize::try_from(bytes).unwrap_or(usize::MAX), 0);
        self.file.read_exact_at(&mut region[start..], 0).map_err(failed)?;
        Ok(region)
    }
}

/// Starts saving the state. The VM must be paused by the time QEMU executes the command.
pub(crate) fn begin_save(qmp: &mut Client) -> Result<Pending, QmpError> {
    let arguments = json!({ "filename": format!("/dev/fdset/{DESCRIPTOR_SET}"), "live": false });
    qmp.begin("xen-save-devices-state", &arguments, limits::DEVICE_SAVE_TIMEOUT)
}

/// Queries a property of the guest's first CPU.
fn cpu_property(qmp: &mut Client, property: &str) -> Result<Value, QmpError> {
    let cpus = qmp.execute("query-cpus-fast", json!({}), QMP_COMMAND_TIMEOUT)?;
    let path = cpus.pointer("/0/qom-path").ok_or(QmpError::Protocol { what: "invalid list of CPUs" })?;
    qmp.execute("qom-get", json!({ "path": path, "property": property }), QMP_COMMAND_TIMEOUT)
}

/// Queries the width of the guest's physical addresses.
pub(crate) fn address_bits(qmp: &mut Client) -> Result<u32, QmpError> {
    serde_json::from_value(cpu_property(qmp, "phys-bits")?)
        .map_err(|_| QmpError::Protocol { what: "invalid physical address width" })
}

/// Queries the features of the guest's first CPU.
pub(crate) fn features(qmp: &mut Client) -> Result<Vec<FeatureWord>, QmpError> {
    const WRONG: QmpError = QmpError::Protocol { what: "invalid CPU features" };
    let words = cpu_property(qmp, "feature-words")?;
    let number = |word: &Value, name: &str| u32::try_from(word.get(name)?.as_u64()?).ok();
    let read = |word: &Value| {
        Some(FeatureWord {
            eax: number(word, "cpuid-input-eax")?,
            ecx: number(word, "cpuid-input-ecx"),
            register: word.get("cpuid-register")?.as_str()?.to_owned(),
            bits: number(word, "features")?,
        })
    };
    let words = words.as_array().ok_or(WRONG)?;
    if words.len() > limits::FEATURE_WORDS_MAX {
        return Err(WRONG);
    }
    let mut features = words.iter().map(read).collect::<Option<Vec<_>>>().ok_or(WRONG)?;
    // Earlier releases demand every recorded bit of the next host.
    features.iter_mut().for_each(|word| word.bits = word.required_bits());
    // Most of the twenty or so registers are empty, and empty ones need no comparison.
    features.retain(|word| word.bits != 0);
    Ok(features)
}

/// Why a load failed.
pub(crate) enum LoadFailure {
    /// QEMU rejected the state, with this reason.
    Refused(String),
    /// QEMU exited or did not respond. It exits when it cannot parse a state.
    Qmp(QmpError),
}

impl From<QmpError> for LoadFailure {
    fn from(error: QmpError) -> Self {
        Self::Qmp(error)
    }
}

/// Loads the state at offset `start` into a waiting QEMU. The VM remains paused.
///
/// The state passes through a socket, because QEMU 11 refuses a file as `fd:` and QEMU 7.2 has no `file:`.
pub(crate) fn load(qmp: &mut Client, file: &File, start: u64) -> Result<(), LoadFailure> {
    let (ours, theirs) = UnixStream::pair().map_err(QmpError::io)?;
    qmp.execute_with("getfd", json!({ "fdname": DESCRIPTOR }), theirs.as_fd(), QMP_COMMAND_TIMEOUT)?;
    drop(theirs);
    thread::scope(|scope| {
        let send_all = || {
            // QEMU reports a state that ends early.
            let _ = send_state(&ours, file, start);
            let _ = ours.shutdown(Shutdown::Write);
        };
        let sender = thread::Builder::new().name("device-state".to_owned());
        sender.spawn_scoped(scope, send_all).map_err(QmpError::io)?;
        let outcome = receive_state(qmp);
        // This ends a sender whose state QEMU has stopped reading.
        let _ = ours.shutdown(Shutdown::Both);
        outcome
    })
}

fn send_state(socket: &UnixStream, file: &File, mut offset: u64) -> io::Result<()> {
    let mut buffer = vec![0; SEND_BYTES];
    loop {
        let bytes = file.read_at(&mut buffer, offset)?;
        if bytes == 0 {
            return Ok(());
        }
        offset += rustix::io::retry_on_intr(|| send(socket, &buffer[..bytes], SendFlags::NOSIGNAL))? as u64;
    }
}

/// Makes QEMU read a state from the descriptor that it was given, and waits for the outcome.
fn receive_state(qmp: &mut Client) -> Result<(), LoadFailure> {
    let address = json!({ "uri": format!("fd:{DESCRIPTOR}") });
    qmp.execute("migrate-incoming", address, QMP_COMMAND_TIMEOUT)?;
    let event = qmp.wait_for_event("device state loaded", limits::DEVICE_LOAD_TIMEOUT, is_end)?;
    if event.text("status") == Some("completed") {
        return Ok(());
    }
    Err(LoadFailure::Refused(migration_error(qmp)))
}

fn is_end(event: &Event) -> bool {
    event.name == "MIGRATION" && matches!(event.text("status"), Some("completed" | "failed" | "cancelled"))
}

/// QEMU's description of the failed migration.
fn migration_error(qmp: &mut Client) -> String {
    let answer = qmp.execute("query-migrate", json!({}), QMP_COMMAND_TIMEOUT);
    let text = answer.ok().and_then(|info| Some(info.get("error-desc")?.as_str()?.to_owned()));
    // QEMU 7.2 only logs the reason.
    text.unwrap_or_else(|| "see QEMU's log for the reason".to_owned())
}
