//! A client for qemu-guest-agent.
//!
//! | module | role |
//! |---|---|
//! | `wire` | encoding and parsing |
//! | `connection` | commands, deadlines and resynchronization |
//! | `file`, `shell` | guest files, and short internal scripts |
//! | `freeze` | writes the guest's cache back without a program |
//! | `run` | user programs whose input is complete before they start |
//! | `stream` | the same, with their data on the data port |
//! | `program` | user programs with connected streams |
//!
//! The agent can capture a program's input and output itself, but it buffers both in memory and truncates output at
//! 16 MiB. Without the data port, both therefore pass through files in the guest, one bounded part at a time. The
//! agent cannot read or write a pipe itself: it discards a partial transfer.

mod connection;
mod file;
mod freeze;
mod program;
mod run;
mod shell;
mod stream;
#[cfg(test)]
mod tests;
mod wire;

use std::io::{Read, Take, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{FairMutex, FairMutexGuard, Mutex};

pub(crate) use connection::{AgentError, Connection};
pub(crate) use file::GuestFile;
pub(crate) use shell::shell;

use crate::driver::{GuestAgent, GuestCommand, GuestExit, GuestProgram};
use crate::error::GuestError;
use crate::guest::read_gate::ReadGate;
use crate::limits::AGENT_ANSWER_TIMEOUT;

/// A shared handle to one VM's agent.
#[derive(Debug, Clone)]
pub(crate) struct Agent(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Fair, so that a thread that releases the connection cannot overtake a waiter.
    connection: FairMutex<Connection>,
    /// Held while a program runs. The connection is locked per command, so the clock can be corrected meanwhile.
    program: Mutex<()>,
    /// The host end of the data port, if the VM has one.
    data: OnceLock<UnixStream>,
    /// Every read from the agent's port or the data port passes this gate.
    gate: Arc<ReadGate>,
    /// Distinguishes this handle's programs from those that the guest was restored with.
    owner: String,
    /// Set from before the guest's file systems are frozen until after they are thawed.
    is_freezing: AtomicBool,
}

impl Agent {
    /// Wraps the host end of the port.
    pub(crate) fn new(stream: UnixStream) -> Self {
        let gate = Arc::default();
        let connection = FairMutex::new(Connection::new(stream, Arc::clone(&gate)));
        let owner = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_string();
        Self(Arc::new(Shared {
            connection,
            program: Mutex::default(),
            data: OnceLock::new(),
            gate,
            owner,
            is_freezing: AtomicBool::new(false),
        }))
    }

    pub(crate) fn read_gate(&self) -> &ReadGate {
        &self.0.gate
    }

    /// Adds the host end of the data port.
    pub(crate) fn set_data_port(&self, stream: UnixStream) {
        self.0.data.get_or_init(|| stream);
    }

    /// Kills the program that [`GuestAgent::stream`] was running when the guest was saved. It would wait forever for
    /// the rest of its input.
    pub(crate) fn end_streamed_orphan(&self) {
        // Preparing a run does it. If a run is under way, it has been done.
        let Some(_program) = self.0.program.try_lock() else { return };
        if let Err(error) = run::in_directory(self, AGENT_ANSWER_TIMEOUT, |_| Ok(())) {
            tracing::debug!(%error, "cannot kill an orphaned guest program");
        }
    }

    /// Terminates the programs that [`GuestAgent::spawn`] started before the guest was restored. Nothing reads their
    /// output any more, so they would block forever, with any locks that they hold.
    pub(crate) fn end_orphans(&self) {
        program::end_orphans(self);
    }

    /// Thaws a guest that was saved during [`GuestAgent::flush`].
    pub(crate) fn end_freeze(&self) {
        // The failure has been logged.
        let _ = self.thaw(&mut self.lock());
    }

    /// Thaws the guest's file systems. After a failure they still count as frozen, so that a restore tries again.
    fn thaw(&self, connection: &mut Connection) -> Result<(), AgentError> {
        freeze::thaw(connection)
            .inspect_err(|error| tracing::warn!(%error, "cannot thaw the guest's file systems"))?;
        self.set_freezing(false);
        Ok(())
    }

    pub(crate) fn is_freezing(&self) -> bool {
        self.0.is_freezing.load(Ordering::SeqCst)
    }

    pub(crate) fn set_freezing(&self, is_freezing: bool) {
        self.0.is_freezing.store(is_freezing, Ordering::SeqCst);
    }

    /// Locks the connection.
    pub(crate) fn lock(&self) -> FairMutexGuard<'_, Connection> {
        // A connection abandoned during a command resynchronizes itself.
        self.0.connection.lock()
    }
}

impl GuestAgent for Agent {
    fn run(
        &self,
        command: &GuestCommand,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError> {
        command.validate()?;
        let _program = self.0.program.lock();
        run::in_directory(self, command.deadline, |run| run.through_files(command, input, output))
    }

    fn stream(
        &self,
        command: &GuestCommand,
        mut input: Take<&mut dyn Read>,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError> {
        command.validate()?;
        let _program = self.0.program.lock();
        run::in_directory(self, command.deadline, |run| {
            if let Some(socket) = self.0.data.get() {
                if let Some(device) = stream::free_port(run)? {
                    return stream::stream(run, (socket, &device), command, input, output);
                }
                tracing::info!("the guest cannot use its data port, so the data passes through its agent");
            }
            run.through_files(command, &mut input, output)
        })
    }

    fn spawn(&self, command: &GuestCommand) -> Result<Box<dyn GuestProgram>, GuestError> {
        command.validate()?;
        Ok(Box::new(program::Program::start(self, command)?))
    }

    fn flush(&self) -> Result<(), GuestError> {
        let mut connection = self.lock();
        let flushed = freeze::check(&mut connection).and_then(|()| {
            self.set_freezing(true);
            let frozen = freeze::freeze(&mut connection);
            self.thaw(&mut connection).and(frozen)
        });
        flushed
            .map_err(|error| GuestError::Failed { doing: "freezing the file systems", source: error.into() })
    }
}
