//! Mounts through `fusermount3`, the helper for unprivileged users.

use std::io::{IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::error::MountError;

/// The FUSE 3 helper, and the FUSE 2 helper, which uses the same protocol.
const PROGRAMS: [&str; 2] = ["fusermount3", "fusermount"];

/// The environment variable that tells the helper which descriptor is its reply socket.
const SOCKET_VARIABLE: &str = "_FUSE_COMMFD";

/// The helper's name, if it is in `PATH`.
pub(crate) fn find() -> Option<&'static str> {
    PROGRAMS.into_iter().find(|program| which::which(program).is_ok())
}

/// Runs the helper with these mount options and returns the FUSE channel.
pub(crate) fn mount(path: &Path, options: &str) -> Result<OwnedFd, MountError> {
    let program = find().ok_or(MountError::NoHelper)?;
    let failed = |source| MountError::System { doing: "mount on", path: path.to_owned(), source };
    let (theirs, ours) = UnixStream::pair().map_err(failed)?;
    // Standard input is the simplest way to pass a descriptor to a child.
    let mut child = Command::new(program)
        .args(["-o", options, "--"])
        .arg(path)
        .env(SOCKET_VARIABLE, "0")
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let received = receive(&ours);
    drop(ours);
    let message = wait_for_stderr(&mut child);
    received.ok_or(MountError::Helper { program, reason: message })
}

/// Waits for the helper to exit and returns its error output.
fn wait_for_stderr(child: &mut Child) -> String {
    let mut message = String::new();
    if let Some(mut stderr) = child.stderr.take() {
        // Unreadable output is omitted from the error.
        let _ = stderr.read_to_string(&mut message);
    }
    let _ = child.wait();
    message.trim().to_owned()
}

/// Receives a file descriptor; `None` if the helper exits without sending one.
fn receive(socket: &UnixStream) -> Option<OwnedFd> {
    let mut byte = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut into = [IoSliceMut::new(&mut byte)];
    let flags = RecvFlags::CMSG_CLOEXEC;
    rustix::io::retry_on_intr(|| recvmsg(socket.as_fd(), &mut into, &mut ancillary, flags)).ok()?;
    ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    })
}
