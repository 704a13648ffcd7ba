//! Carries connections to a port of the guest, each through a program that its agent runs.
//!
//! If the guest cannot run that program, the relay answers in its place. A probe then fails, but without the silence
//! for which a guest is rebooted.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::driver::{GuestAgent, GuestCommand, GuestProgram};
use crate::error::GuestError;
use crate::guest::agent::Agent;
use crate::guest::clock::Clock;
use crate::guest::handle::Guest;
use crate::limits::AGENT_ANSWER_TIMEOUT;

const CONNECT: &str = include_str!("connect.sh");

/// The connections that are carried at once. Further ones wait.
const CONNECTIONS_MAX: usize = 8;

/// The time between two polls of a quiet program.
const PAUSE: Duration = Duration::from_millis(100);

const PART_BYTES: usize = 16 << 10;

/// A port that is served until this is dropped.
#[derive(Debug)]
pub(super) struct ProgramRelay(TcpListener);

impl Drop for ProgramRelay {
    fn drop(&mut self) {
        // This ends the thread that accepts. The others end with their connections, or with QEMU.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}

impl ProgramRelay {
    pub(super) fn start(listener: TcpListener, guest: &Guest, port: u16) -> io::Result<Self> {
        let relay = Self(listener.try_clone()?);
        let way = Way { agent: guest.agent.clone(), clock: Arc::clone(&guest.clock), port };
        thread::Builder::new().name("guest-relay".to_owned()).spawn(move || way.accept(&listener))?;
        Ok(relay)
    }
}

#[derive(Clone)]
struct Way {
    agent: Agent,
    clock: Arc<Clock>,
    port: u16,
}

impl Way {
    fn accept(&self, listener: &TcpListener) {
        let mut threads: Vec<JoinHandle<()>> = Vec::new();
        loop {
            threads.retain(|thread| !thread.is_finished());
            if threads.len() >= CONNECTIONS_MAX {
                thread::sleep(PAUSE);
                continue;
            }
            match listener.accept() {
                Ok((stream, _)) => {
                    let way = self.clone();
                    // The other end notices any failure by itself.
                    threads.extend(thread::Builder::new().spawn(move || drop(way.serve(stream))).ok());
                }
                Err(error) if error.kind() == ErrorKind::InvalidInput => return,
                Err(_) => thread::sleep(PAUSE),
            }
        }
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(PAUSE))?;
        stream.set_write_timeout(Some(AGENT_ANSWER_TIMEOUT))?;
        match self.connect().and_then(|mut program| carry(&mut stream, &mut *program)) {
            Ok(()) | Err(GuestError::Silent { .. } | GuestError::Lost { .. }) => {}
            Err(GuestError::Absent) => stream.write_all(b"(no agent)")?,
            Err(_) => stream.write_all(b"(agent fails)")?,
        }
        // Closing a socket with unread input would reset it.
        stream.shutdown(Shutdown::Write)?;
        io::copy(&mut stream.take(PART_BYTES as u64), &mut io::sink()).map(drop)
    }

    fn connect(&self) -> Result<Box<dyn GuestProgram>, GuestError> {
        if !self.clock.has_agent() {
            return Err(GuestError::Absent);
        }
        self.agent.spawn(&GuestCommand {
            program: "/bin/sh".to_owned(),
            arguments: vec!["-c".to_owned(), CONNECT.to_owned(), "sh".to_owned(), self.port.to_string()],
            environment: Vec::new(),
            deadline: Duration::MAX,
        })
    }
}

/// Passes bytes both ways until either side ends.
fn carry(stream: &mut TcpStream, program: &mut dyn GuestProgram) -> Result<(), GuestError> {
    let mut buffer = vec![0; PART_BYTES];
    let mut unsent = 0..0;
    loop {
        if unsent.is_empty() {
            match stream.read(&mut buffer) {
                Ok(count @ 1..) => unsent = 0..count,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                _ => return Ok(()),
            }
        } else {
            thread::sleep(PAUSE);
        }
        if !unsent.is_empty() {
            unsent.start += program.write(&buffer[unsent.clone()])?;
        }
        let output = program.read()?;
        if stream.write_all(&output.stdout).is_err() || output.exit.is_some() {
            return Ok(());
        }
    }
}
