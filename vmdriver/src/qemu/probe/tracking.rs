//! Probes whether kernel write tracking works on this host, by trying it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::Path;

use parking_lot::Mutex;

use crate::limits;
use crate::memory::page_set::{CHUNK_BYTES, PageSet};
use crate::memory::tracking::{KernelTracker, Preload, TrackingError};
use crate::qemu::command_line::{QemuFeatures, SANDBOX};
use crate::qmp::{Client, exit_report};
use crate::stamp::FileVersion;
use crate::sys::memory_file;
use crate::sys::process::{Launch, Process};

/// Size of the probe's memory.
const BYTES: u64 = 16 * CHUNK_BYTES;

/// The reason why tracking is unavailable, and a hint.
type Finding = Option<(String, String)>;

/// Probe results for each version of a program.
static FOUND: Mutex<BTreeMap<FileVersion, Finding>> = Mutex::new(BTreeMap::new());

/// Returns why the kernel cannot track this QEMU's writes, or `None` if it can. The first call starts a QEMU without
/// a machine, which takes 0.1 s.
pub(crate) fn obstacle(qemu: &Path, features: &QemuFeatures) -> Finding {
    let mut found = FOUND.lock();
    let program = FileVersion::of(qemu);
    if let Some(known) = found.get(&program) {
        return known.clone();
    }
    let finding = match try_tracking(qemu, features) {
        Ok(_) => None,
        Err(obstacle) => {
            obstacle.warn_once();
            Some((obstacle.to_string(), obstacle.hint().to_owned()))
        }
    };
    found.insert(program, finding.clone());
    finding
}

fn try_tracking(qemu: &Path, features: &QemuFeatures) -> Result<KernelTracker, TrackingError> {
    let failed = |source| TrackingError::Setup { source };
    let memory = memory_file::create_sized("sustain-probe", BYTES).map_err(failed)?;
    let preload = Preload::new(Some(&memory))?;
    let (ours, theirs) = UnixStream::pair().map_err(failed)?;
    let mut confinement = super::features::confinement(qemu, features);
    let launch = Launch {
        command_line: preload.wrap(command_line(qemu, features), &mut confinement).map_err(failed)?,
        stdin: memory.try_clone().map_err(failed)?.into(),
        stdout: theirs.into(),
        console: None,
    };
    let process = Process::start_confined(launch, confinement).map_err(failed)?;
    let _qmp = Client::connect(ours, limits::QEMU_START_TIMEOUT).map_err(|error| {
        let ended = exit_report(&process, &error).map(|report| report.to_string());
        TrackingError::Probe { reason: ended.unwrap_or_else(|| error.to_string()) }
    })?;
    KernelTracker::new(preload, process.pid(), &memory, &mut PageSet::empty(BYTES))
}

fn command_line(qemu: &Path, features: &QemuFeatures) -> Vec<OsString> {
    let sandbox = ["-sandbox", SANDBOX];
    let memory = format!("memory-backend-file,id=ram0,size={BYTES},share=on,mem-path=/proc/self/fd/0");
    let arguments = [
        ["-name", "sustain:probe"].as_slice(),
        if features.sandbox { &sandbox } else { &[] },
        &["-nodefaults", "-no-user-config", "-S"],
        &["-display", "none"],
        &["-machine", "none"],
        &["-object", &memory],
        &["-chardev", "socket,id=control0,fd=1"],
        &["-qmp", "chardev:control0"],
    ];
    let program = std::iter::once(qemu.as_os_str().to_owned());
    program.chain(arguments.concat().into_iter().map(OsString::from)).collect()
}
