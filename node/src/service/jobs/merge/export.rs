//! Exports the changes of another branch: its head is restored in an isolated VM, where the service's helper writes
//! them to an archive.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sustain_proto::SnapshotId;
use sustain_proto::human::Size;
use sustain_vmdriver::{
    ErrorKind, GuestAgent, GuestCommand, GuestError, GuestExit, Power, RestoreMode, StartError, Vm,
    nameless_file, remove_left_behind,
};

use crate::limits;
use crate::service::types::VmSettings;
use crate::service::vm::{PrepareError, Restorer};

/// Set for `export`: `available` if it may request the running service's inventory, `stdin` if it is given that.
const INVENTORY_VARIABLE: &str = "SUSTAIN_INVENTORY";

/// The exit code with which `export` requests the inventory. Other helpers are never called with `inventory`.
const NEEDS_INVENTORY: i32 = 90;

/// The service's merge program, in its VM or beside it. It exports the changes of one branch and imports them into
/// another.
#[derive(Debug, Clone)]
pub(crate) struct Helper {
    pub(crate) program: String,
    /// The timeout of each invocation.
    pub(crate) deadline: Duration,
}

/// Why a branch could not be merged.
#[derive(Debug, thiserror::Error)]
pub(super) enum MergeError {
    #[error("its snapshot cannot be restored")]
    Fill(#[from] PrepareError),
    #[error("it does not start")]
    Start(#[from] StartError),
    #[error("the helper cannot be run")]
    Guest(#[from] GuestError),
    #[error("`{program} {verb}` failed: {}", describe_exit(exit))]
    Helper { program: String, verb: &'static str, exit: GuestExit },
    #[error("cannot store the export")]
    Archive(#[from] io::Error),
    #[error("the service has stopped on this node")]
    Stopped,
}

fn describe_exit(exit: &GuestExit) -> String {
    let how = match (exit.code, exit.signal) {
        (Some(code), _) => format!("exit code {code}"),
        (None, signal) => format!("signal {}", signal.unwrap_or_default()),
    };
    let stderr = exit.stderr_tail.trim();
    if stderr.is_empty() { how } else { format!("{how}; stderr: {stderr}") }
}

impl Helper {
    /// Exports from `branch` what `primary` lacks, into a file in `directory`. `since_ms` is in the branch's guest
    /// time.
    fn export(
        &self,
        branch: &dyn GuestAgent,
        primary: &dyn GuestAgent,
        since_ms: u64,
        directory: &Path,
    ) -> Result<File, MergeError> {
        let since = format!("{}.{:03}", since_ms / 1_000, since_ms % 1_000);
        let export = |inventory: &str, input: Option<&mut File>| {
            let environment = vec![(INVENTORY_VARIABLE.to_owned(), inventory.to_owned())];
            Archive::capture(directory, |output| {
                self.run(branch, "export", vec![since.clone()], environment, input, output)
            })
        };
        match export("available", None) {
            Err(MergeError::Helper { exit, .. }) if exit.code == Some(NEEDS_INVENTORY) => {
                let mut inventory = Archive::capture(directory, |output| {
                    self.run(primary, "inventory", Vec::new(), Vec::new(), None, output)
                })?;
                export("stdin", Some(&mut inventory))
            }
            outcome => outcome,
        }
    }

    /// Imports an archive into the running service.
    pub(super) fn import(&self, agent: &dyn GuestAgent, archive: &mut File) -> Result<(), MergeError> {
        self.run(agent, "import", Vec::new(), Vec::new(), Some(archive), &mut io::sink())
    }

    fn run(
        &self,
        agent: &dyn GuestAgent,
        verb: &'static str,
        more: Vec<String>,
        environment: Vec<(String, String)>,
        input: Option<&mut File>,
        output: &mut dyn Write,
    ) -> Result<(), MergeError> {
        let command = GuestCommand {
            program: self.program.clone(),
            arguments: [vec![verb.to_owned()], more].concat(),
            environment,
            deadline: self.deadline,
        };
        let (length, input): (u64, &mut dyn Read) = match input {
            Some(file) => (file.metadata()?.len(), file),
            None => (0, &mut io::empty()),
        };
        let exit = agent.stream(&command, Read::take(input, length), output)?;
        if exit.code == Some(0) {
            return Ok(());
        }
        Err(MergeError::Helper { program: self.program.clone(), verb, exit })
    }
}

/// The export of one head.
pub(super) struct Export {
    /// The service's settings, isolated in a separate directory.
    pub(super) settings: VmSettings,
    pub(super) helper: Helper,
    pub(super) snapshot: SnapshotId,
    /// In host time; 0 if unknown.
    pub(super) since_ms: u64,
}

impl Export {
    /// Restores the head, which must be complete in the store, runs the export, and stops the VM. Blocks, and the VM
    /// dies with the calling thread. The archive is positioned at its start.
    pub(super) fn run(&self, primary: &dyn GuestAgent, cancelled: &AtomicBool) -> Result<File, MergeError> {
        let directory = &self.settings.run;
        remove_left_behind(directory)?;
        let restorer = Restorer { settings: &self.settings, cancelled, mode: RestoreMode::AsSaved };
        let prepared = restorer.prepare_or_repair(self.snapshot, None, |what| tracing::warn!("{what}"))?;
        let mut vm = prepared.vm.resume()?;
        // The other primary's guest may have been stopped.
        if vm.power() == Power::Off {
            vm.power_on(&self.settings.spec)?;
        }
        let archive = wait_for_agent(&mut *vm, cancelled).and_then(|branch| {
            let since_ms = if self.since_ms == 0 { 0 } else { vm.guest_time_ms(self.since_ms)? };
            tracing::info!(host_since_ms = self.since_ms, guest_since_ms = since_ms, "exporting a branch");
            self.helper.export(&*branch, primary, since_ms, directory)
        });
        if let Err(error) = vm.stop() {
            tracing::warn!(%error, "cannot stop the VM of an exported branch");
        }
        archive
    }
}

/// Waits for the agent of a guest that has just been restored.
fn wait_for_agent(vm: &mut dyn Vm, cancelled: &AtomicBool) -> Result<Arc<dyn GuestAgent>, MergeError> {
    let deadline = Instant::now() + limits::MERGE_AGENT_PATIENCE;
    loop {
        match vm.guest_agent() {
            Ok(agent) => return Ok(agent),
            Err(_) if cancelled.load(Ordering::Acquire) => return Err(MergeError::Stopped),
            Err(error) if error.kind() == ErrorKind::Unsupported || Instant::now() >= deadline => {
                return Err(error.into());
            }
            Err(_) => std::thread::sleep(limits::VM_WATCH),
        }
    }
}

/// A helper's output, limited in size.
struct Archive {
    file: File,
    left: u64,
}

impl Archive {
    /// Collects output in a temporary file, positioned at its start.
    fn capture(
        directory: &Path,
        write: impl FnOnce(&mut Self) -> Result<(), MergeError>,
    ) -> Result<File, MergeError> {
        let mut archive = Self { file: nameless_file(directory)?, left: limits::MERGE_BYTES_MAX };
        write(&mut archive)?;
        archive.file.rewind()?;
        Ok(archive.file)
    }
}

impl Write for Archive {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let left = self.left.checked_sub(bytes.len() as u64).ok_or_else(|| {
            let most = Size(limits::MERGE_BYTES_MAX);
            io::Error::new(io::ErrorKind::FileTooLarge, format!("an export is limited to {most}"))
        })?;
        self.file.write_all(bytes)?;
        self.left = left;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
