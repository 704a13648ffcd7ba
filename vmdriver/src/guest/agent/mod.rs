//! The client of qemu-guest-agent.
//!
//! ```text
//! wire ... bytes and values (pure)        connection ... one command at a time, each with a deadline
//! file ... files in the guest, in parts   run .......... a program, its input and its output
//! shell .. short scripts of ours
//! ```
//!
//! The agent itself can carry a program's input and output, but only whole: it holds both in memory, and
//! stops at 16 MiB of output. So both go through files in the guest, in parts of bounded size, with no more
//! than one part in anybody's memory. Not through pipes: the agent does one thing at a time, and a pipe on which it
//! waits would stop it.

mod connection;
mod file;
mod run;
mod shell;
#[cfg(test)]
mod tests;
mod wire;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(crate) use connection::{AgentError, Connection};
pub(crate) use file::GuestFile;
pub(crate) use shell::shell;

use super::command::{GuestAgent, GuestCommand, GuestError, GuestExit};

/// The agent of one VM, shared by whoever wants something of it.
#[derive(Debug, Clone)]
pub(crate) struct Agent(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    connection: Mutex<Connection>,
    /// Held while waiting for the connection, so that a thread that releases it cannot overtake the waiter.
    next: Mutex<()>,
    /// Held while a program runs. The connection is locked per command, so the clock can be corrected meanwhile.
    program: Mutex<()>,
}

impl Agent {
    /// Over our end of the port.
    pub(crate) fn new(stream: UnixStream) -> Self {
        let connection = Mutex::new(Connection::new(stream));
        Self(Arc::new(Shared { connection, next: Mutex::default(), program: Mutex::default() }))
    }

    /// The connection, once nobody else uses it.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Connection> {
        let _next = self.0.next.lock().unwrap_or_else(PoisonError::into_inner);
        // A connection that somebody left in the middle of a command finds its step by itself.
        self.0.connection.lock().unwrap_or_else(PoisonError::into_inner)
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
        let _program = self.0.program.lock().unwrap_or_else(PoisonError::into_inner);
        run::run(self, command, input, output)
    }
}
