//! Locates a service's programs and builds their environments.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::{fs, io};

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use sustain_proto::ServiceName;

use super::CommandSettings;
use super::job::{Call, minimal_call};
use crate::error::ProgramError;
use crate::spec::PortForward;
use crate::sys::host;

/// Version of the contract in `docs/reference/command-driver.md`.
const CONTRACT_VERSION: &str = "1";

/// The role of a program, which is also its file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verb {
    /// Checks whether the service can start on this host.
    Check,
    /// Runs the service, in the foreground.
    Start,
    /// Checks whether the service responds.
    Alive,
    /// Saves the service's state to files.
    Snapshot,
    /// Restores the service's state from files.
    Restore,
    /// Stops the service cleanly.
    Stop,
    /// Runs a program next to or inside the service.
    RunInGuest,
}

impl Verb {
    /// All verbs.
    pub const ALL: [Self; 7] =
        [Self::Check, Self::Start, Self::Alive, Self::Snapshot, Self::Restore, Self::Stop, Self::RunInGuest];

    /// The program's name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Start => "start",
            Self::Alive => "alive",
            Self::Snapshot => "snapshot",
            Self::Restore => "restore",
            Self::Stop => "stop",
            Self::RunInGuest => "run-in-guest",
        }
    }

    /// Whether the program is required.
    #[must_use]
    pub const fn is_needed(self) -> bool {
        matches!(self, Self::Start | Self::Snapshot | Self::Restore)
    }
}

/// The programs of one service.
#[derive(Debug, Clone)]
pub(crate) struct Programs {
    pub(super) settings: CommandSettings,
    pub(super) service: ServiceName,
    dirs: Option<Arc<Dirs>>,
    pub(super) forwards: Vec<PortForward>,
    /// See [`Call`].
    output_held: Arc<AtomicBool>,
}

/// The directories of one run of a service. Dropping this removes the state and snapshot directories.
#[derive(Debug)]
struct Dirs {
    run: PathBuf,
    state: PathBuf,
    snapshot: PathBuf,
}

impl Dirs {
    fn new(run: PathBuf) -> Self {
        Self { state: run.join("state"), snapshot: run.join("snapshot"), run }
    }

    fn remove_state(&self) -> std::io::Result<()> {
        remove(&self.state).and(remove(&self.snapshot))
    }
}

impl Drop for Dirs {
    fn drop(&mut self) {
        if let Err(error) = self.remove_state() {
            tracing::warn!(dir = %self.run.display(), %error, "cannot remove the service's state");
        }
    }
}

/// Removes the service state that a killed node left in `run_dir`.
pub(crate) fn remove_left_behind(run_dir: &Path) -> std::io::Result<()> {
    // Dropping would also remove it, but would not return the error.
    Dirs::new(run_dir.to_owned()).remove_state()
}

impl Programs {
    /// Checks that the required programs exist.
    pub(super) fn find(settings: &CommandSettings, service: &ServiceName) -> Result<Self, ProgramError> {
        for verb in Verb::ALL.into_iter().filter(|verb| verb.is_needed()) {
            let path = settings.folder.join(verb.as_str());
            if !host::is_program(&path) {
                return Err(ProgramError::Missing { path });
            }
        }
        let (settings, service) = (settings.clone(), service.clone());
        Ok(Self { settings, service, dirs: None, forwards: Vec::new(), output_held: Arc::default() })
    }

    /// Recreates the directories, empty and private to this user. State from an earlier run is discarded: a service
    /// starts either from scratch or from a snapshot.
    pub(super) fn with_dirs(mut self, run_dir: &Path) -> Result<Self, ProgramError> {
        let failed = |doing, path: &Path| {
            let path = path.to_owned();
            move |source| ProgramError::Folder { doing, path, source }
        };
        let run = std::path::absolute(run_dir).map_err(failed("resolve", run_dir))?;
        let dirs = Dirs::new(run);
        fs::create_dir_all(&dirs.run).map_err(failed("create", &dirs.run))?;
        for dir in [&dirs.state, &dirs.snapshot] {
            empty(dir).map_err(failed("empty", dir))?;
        }
        self.dirs = Some(Arc::new(dirs));
        Ok(self)
    }

    /// Picks a free port for each forward with port 0. Another program could take the port before the service binds
    /// it; the start then fails and is retried elsewhere.
    pub(super) fn with_ports(mut self, wanted: &[PortForward]) -> Result<Self, ProgramError> {
        // Hold the sockets until all ports are picked, so that the ports are distinct.
        let mut held = Vec::new();
        self.forwards.clear();
        for forward in wanted {
            let failed = |source| ProgramError::Port { guest_port: forward.guest_port, source };
            let mut found = *forward;
            if found.host.port() == 0 {
                let socket = reserve_port(found.host).map_err(failed)?;
                found.host = socket.local_addr().map_err(failed)?;
                held.push(socket);
            }
            self.forwards.push(found);
        }
        Ok(self)
    }

    /// The directory for snapshot files.
    pub(super) fn snapshot_dir(&self) -> Result<&Path, ProgramError> {
        self.dirs.as_ref().map(|dirs| dirs.snapshot.as_path()).ok_or(ProgramError::Incomplete)
    }

    /// Empties the snapshot directory.
    pub(super) fn empty_snapshot_dir(&self) -> Result<(), ProgramError> {
        let path = self.snapshot_dir()?;
        let failed = |source| ProgramError::Folder { doing: "empty", path: path.to_owned(), source };
        empty(path).map_err(failed)
    }

    /// Empties the directory of the live state.
    pub(super) fn empty_state_dir(&self) -> Result<(), ProgramError> {
        let path = &self.dirs.as_ref().ok_or(ProgramError::Incomplete)?.state;
        empty(path).map_err(|source| ProgramError::Folder { doing: "empty", path: path.clone(), source })
    }

    /// Recreates the snapshot directory if a program removed it or replaced it with a symlink.
    pub(super) fn ensure_snapshot_dir(&self) -> Result<(), ProgramError> {
        let is_dir = fs::symlink_metadata(self.snapshot_dir()?).is_ok_and(|found| found.is_dir());
        if is_dir { Ok(()) } else { self.empty_snapshot_dir() }
    }

    /// Builds the call for a verb. Returns `None` if the program is absent.
    pub(super) fn call(&self, verb: Verb) -> Option<Call> {
        let program = self.settings.folder.join(verb.as_str());
        if !host::is_program(&program) {
            return None;
        }
        let mut call = minimal_call(&program, self.dirs.as_ref().map_or(&self.settings.folder, |it| &it.run))
            .with("SUSTAIN_CONTRACT", CONTRACT_VERSION)
            .with("SUSTAIN_SERVICE", self.service.as_str());
        call.output_held = Arc::clone(&self.output_held);
        if let Some(dirs) = &self.dirs {
            call = call.with("SUSTAIN_RUN", &dirs.run).with("SUSTAIN_STATE", &dirs.state);
            if matches!(verb, Verb::Snapshot | Verb::Restore) {
                call = call.with("SUSTAIN_SNAPSHOT", &dirs.snapshot);
            }
            call.log = Some((dirs.run.clone(), format!("{}.log", verb.as_str())));
        }
        for (position, forward) in self.forwards.iter().enumerate() {
            if position == 0 {
                call = call.with("SUSTAIN_LISTEN", forward.host.to_string());
            }
            call = call.with(&format!("SUSTAIN_LISTEN_{}", forward.guest_port), forward.host.to_string());
        }
        Some(call)
    }
}

/// Replaces whatever is at the path with an empty directory of mode 0700.
fn empty(dir: &Path) -> std::io::Result<()> {
    remove(dir)?;
    fs::DirBuilder::new().mode(0o700).create(dir)
}

/// Removes whatever is at the path, without following a symlink.
fn remove(dir: &Path) -> std::io::Result<()> {
    match fs::symlink_metadata(dir) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(dir),
        Ok(_) => fs::remove_file(dir),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Binds a socket without listening. A child that another thread is starting may hold a copy of it for a moment after
/// it is closed, and a listening one would keep the service from binding the port.
fn reserve_port(address: SocketAddr) -> io::Result<TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_can_listen_while_a_copy_of_the_reserving_socket_is_open() {
        let copy = reserve_port("127.0.0.1:0".parse().unwrap()).unwrap();
        TcpListener::bind(copy.local_addr().unwrap()).unwrap();
    }
}
