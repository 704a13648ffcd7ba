//! A client for qemu-guest-agent.
//!
//! | module | role |
//! |---|---|
//! | `wire` | encoding and parsing |
//! | `connection` | commands, deadlines and resynchronization |
//! | `file`, `shell` | guest files, and short internal scripts |
//! | `run` | user programs with input and output |
//!
//! The agent can capture a program's input and output itself, but it buffers both in memory and truncates output at
//! 16 MiB. Both therefore pass through files in the guest, one bounded part at a time. Pipes would not work: the
//! agent is single-threaded and would block on them.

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

use crate::driver::{GuestAgent, GuestCommand, GuestExit};
use crate::error::GuestError;

/// A shared handle to one VM's agent.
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
    /// Wraps the host end of the port.
    pub(crate) fn new(stream: UnixStream) -> Self {
        let connection = Mutex::new(Connection::new(stream));
        Self(Arc::new(Shared { connection, next: Mutex::default(), program: Mutex::default() }))
    }

    /// Locks the connection.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Connection> {
        let _next = self.0.next.lock().unwrap_or_else(PoisonError::into_inner);
        // A connection abandoned during a command resynchronizes itself.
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
