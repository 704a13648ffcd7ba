//! Labels confined processes, so that the server of a Unix socket can tell which VM a client belongs to.
//!
//! All of them have the daemon's user, and Landlock restricts connections only from version 9 of its interface. The
//! label is therefore stored in two hard resource limits that Linux ignores. Descendants inherit those, and can only
//! lower them. Their sum is constant, so no process can turn its label into another.

#![allow(
    unsafe_code,
    reason = "no safe wrapper reads another process's limits, or a peer without a visible id"
)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const RESOURCES: [Resource; 2] = [Resource::Locks, Resource::Rss];
const LIMITS_SUM: u64 = 1 << 62;

/// Identifies the processes of one VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Label([u64; 2]);

impl Label {
    /// The label of a confined process that belongs to no VM.
    pub(crate) const NO_VM: Self = Self([0, LIMITS_SUM]);

    /// The label of the VM that has this directory.
    pub(crate) fn of_directory(dir: &Path) -> io::Result<Self> {
        let metadata = dir.metadata()?;
        let hash = blake3::hash(&[metadata.dev().to_le_bytes(), metadata.ino().to_le_bytes()].concat());
        let number = u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at])) % LIMITS_SUM;
        Ok(Self([number, LIMITS_SUM - number]))
    }

    /// The label of this process, if it has one.
    pub(crate) fn own() -> Option<Self> {
        let [first, second] = RESOURCES.map(|resource| getrlimit(resource).maximum);
        (first?.checked_add(second?)? == LIMITS_SUM).then_some(Self([first?, second?]))
    }

    /// Whether this process can label its children. It cannot if an administrator has set one of the limits.
    pub(crate) fn is_available() -> bool {
        RESOURCES.into_iter().all(|resource| getrlimit(resource).maximum.is_none())
    }

    /// Gives the calling process this label, if labels are available. The call allocates no memory.
    pub(super) fn adopt(self) -> io::Result<()> {
        if Self::is_available() {
            for (resource, limit) in RESOURCES.into_iter().zip(self.0) {
                setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
            }
        }
        Ok(())
    }

    /// Whether the peer of a socket has this label, or is not confined.
    pub(crate) fn admits(self, socket: impl AsFd) -> bool {
        of_peer(socket).is_ok_and(|theirs| theirs.is_none_or(|theirs| theirs == self))
    }
}

/// Whether the peer of a Unix socket is known not to be QEMU, a disk server or another confined program.
pub fn is_peer_unconfined(socket: impl AsFd) -> bool {
    matches!(of_peer(socket), Ok(None))
}

/// Reads the label of a socket's peer. That fails if the process has exited.
fn of_peer(socket: impl AsFd) -> io::Result<Option<Label>> {
    let pid = peer_id(socket)?;
    // The descendants of the node have ids in its namespace.
    if pid == 0 || (!Label::is_available() && Label::own().is_none()) {
        return Ok(None);
    }
    let mut label = [0; 2];
    for (resource, value) in RESOURCES.into_iter().zip(&mut label) {
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: without a new limit, the kernel only writes to `limit`.
        if unsafe { libc::prlimit(pid, resource as _, std::ptr::null(), &raw mut limit) } != 0 {
            let error = io::Error::last_os_error();
            // Only a process with another user or group denies this, and a confined one can change neither.
            return if error.raw_os_error() == Some(libc::EPERM) { Ok(None) } else { Err(error) };
        }
        *value = limit.rlim_max;
    }
    Ok((!label.contains(&libc::RLIM_INFINITY)).then_some(Label(label)))
}

/// The id of the process that has connected a socket, or 0 if that process is outside this PID namespace.
fn peer_id(socket: impl AsFd) -> io::Result<libc::pid_t> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut bytes = size_of_val(&peer) as libc::socklen_t;
    let descriptor = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel writes at most `bytes` to `peer`.
    let result = unsafe {
        libc::getsockopt(
            descriptor,
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut bytes,
        )
    };
    if result == 0 { Ok(peer.pid) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_server_admits_only_unconfined_clients_and_those_of_its_own_vm() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [own, other] = [0, 1].map(|at| Label::of_directory(dirs[at].path()).unwrap());
        let path = dirs[0].path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let _client = UnixStream::connect(&path).unwrap();
        let plain = listener.accept().unwrap().0;
        assert!(is_peer_unconfined(&plain) && own.admits(&plain));

        let mut command = Command::new("qemu-img");
        command.arg("info").arg(format!("nbd:unix:{}", path.display())).stderr(Stdio::null());
        // SAFETY: the closure only makes system calls.
        let mut child = unsafe { command.pre_exec(move || own.adopt()) }.spawn().unwrap();
        let labelled = listener.accept().unwrap().0;
        assert!(own.admits(&labelled));
        assert!(!other.admits(&labelled) && !is_peer_unconfined(&labelled));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!own.admits(&labelled) && !is_peer_unconfined(&labelled), "an exited peer is unknown");
    }
}
