//! The driver's side of the library that is preloaded into QEMU (the crate in `vmdriver/preload`).
//!
//! The library is embedded in this binary. QEMU's dynamic loader reads it from an inherited memory file, so no
//! executable directory is needed. The library reports over an abstract Unix socket, which has a short name and
//! leaves no file behind. Any process can connect to such a socket, so the peer's process id is verified.

use std::ffi::OsString;
use std::fs::File;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Once;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt};
use rustix::process::getpgid;

use self::message::{REPORT_BYTES, Report, Step, VARIABLE};
use super::Quotas;
use crate::limits::{PRELOAD_REPORT_TIMEOUT, PRELOAD_STRANGERS_MAX};
use crate::sys::confinement::{Confinement, Right};
use crate::sys::memory_file;
use crate::sys::process::command_for_env;

#[path = "../../../preload/src/message.rs"]
mod message;

/// The remedy for a kernel that lacks asynchronous write protection.
const NEWER_KERNEL: &str = "boot Linux 6.7 or newer, as in Debian 13 or in Debian 12's backports";

/// The library, compiled by `build.rs`.
const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libsustain_preload.so"));

/// Why kernel write tracking is unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrackingError {
    /// The library file or the socket cannot be created.
    #[error("cannot pass the tracking library to QEMU: {source}")]
    Setup {
        /// The underlying error.
        source: io::Error,
    },
    /// The library did not connect.
    #[error("QEMU did not load the tracking library")]
    NotLoaded,
    /// The probe's QEMU failed to start.
    #[error("cannot start QEMU for the probe: {reason}")]
    Probe {
        /// The error, with QEMU's last output.
        reason: String,
    },
    /// The library connected from a child of the started process.
    #[error("QEMU is a child of the configured program")]
    Child,
    /// The report is missing or invalid.
    #[error("the tracking library in QEMU sent no report: {source}")]
    NoReport {
        /// The underlying error.
        source: io::Error,
    },
    /// The kernel rejected a setup step.
    #[error("{step}: {source}")]
    Refused {
        /// The step.
        step: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The process's page map cannot be scanned.
    #[error("cannot scan for written pages: {source}")]
    Scan {
        /// The underlying error.
        source: io::Error,
    },
}

impl TrackingError {
    /// How to fix the problem.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Self::Setup { .. } | Self::NotLoaded | Self::NoReport { .. } => {
                "QEMU must be dynamically linked, and have no more privileges than this program"
            }
            Self::Probe { .. } => "fix the error that QEMU reports: it would also prevent VMs from starting",
            Self::Child => "a wrapper script must `exec` QEMU, or QEMU would outlive a killed node",
            Self::Refused { step: OPENING, .. } => {
                "allow userfaultfd in the container's seccomp profile, or give this user access to /dev/userfaultfd"
            }
            Self::Refused { .. } => NEWER_KERNEL,
            Self::Scan { source } => match source.kind() {
                io::ErrorKind::PermissionDenied => {
                    "/proc/PID/pagemap of a child must be readable: run as the same user as QEMU, with no fewer \
                     capabilities"
                }
                _ => NEWER_KERNEL,
            },
        }
    }

    /// Logs a warning, at most once per process.
    pub(crate) fn warn_once(&self) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                reason = %self,
                hint = self.hint(),
                "kernel write tracking is unavailable: each snapshot compares all guest memory, which lengthens \
                 pauses and doubles memory use"
            );
        });
    }
}

const OPENING: &str = "userfaultfd is unavailable";

fn refused(step: Step, errno: i32) -> TrackingError {
    let step = match step {
        Step::Open => OPENING,
        Step::Features => "userfaultfd does not support asynchronous write protection",
        Step::Register => "cannot register guest memory with userfaultfd",
        Step::Protect | Step::Done => "cannot write-protect guest memory with userfaultfd",
    };
    TrackingError::Refused { step, source: io::Error::from_raw_os_error(errno) }
}

/// The library file, and the socket that awaits its report.
#[derive(Debug)]
pub(crate) struct Preload {
    listener: UnixListener,
    library: File,
    pub(crate) quotas: Quotas,
    /// The value of [`VARIABLE`], if the library tracks a file.
    announcement: Option<OsString>,
    bytes: u64,
}

/// The write protection that the library set up.
#[derive(Debug)]
pub(crate) struct Protection {
    /// The userfaultfd. The protection lasts while it is open.
    pub(crate) descriptor: OwnedFd,
    /// The address of guest memory in QEMU.
    pub(crate) address: u64,
    /// Its size.
    pub(crate) bytes: u64,
}

impl Preload {
    /// Prepares the library for a QEMU that is about to start. It tracks the writes to `memory`, if that is given.
    pub(crate) fn new(memory: Option<&File>) -> Result<Self, TrackingError> {
        Self::try_new(memory).map_err(|source| TrackingError::Setup { source })
    }

    fn try_new(memory: Option<&File>) -> io::Result<Self> {
        let mut library = memory_file::create("sustain-preload.so")?;
        library.write_all(LIBRARY)?;
        // A random name avoids collisions. Security relies on the peer's process id, not on the name.
        let number = RandomState::new().build_hasher().finish();
        let name = format!("sustain-{}-{number:016x}", std::process::id());
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        listener.set_nonblocking(true)?;
        let metadata = memory.map(File::metadata).transpose()?;
        let bytes = metadata.as_ref().map_or(0, std::fs::Metadata::len);
        let announcement =
            metadata.map(|file| format!("{bytes}:{}:{}:{name}", file.dev(), file.ino()).into());
        Ok(Self { listener, library, quotas: Quotas::new()?, announcement, bytes })
    }

    pub(crate) const fn is_tracking(&self) -> bool {
        self.announcement.is_some()
    }

    /// Wraps a command line so that the library is loaded into the program but not into its launchers.
    pub(crate) fn wrap(
        &self,
        command_line: Vec<OsString>,
        confinement: &mut Confinement,
    ) -> io::Result<Vec<OsString>> {
        confinement.allow("/dev/userfaultfd", Right::Write);
        let mut library = OsString::from(confinement.pass(self.library.try_clone()?, Right::Read));
        if let Some(others) = std::env::var_os("LD_PRELOAD").filter(|others| !others.is_empty()) {
            library.push(":");
            library.push(others);
        }
        let mut line: Vec<OsString> = vec!["env".into()];
        let quotas = self.quotas.pass(confinement)?;
        let announcement = self.announcement.clone().map(|text| (VARIABLE, text));
        for (name, value) in [("LD_PRELOAD", library), quotas].into_iter().chain(announcement) {
            let mut setting = OsString::from(name);
            setting.push("=");
            setting.push(value);
            line.push(setting);
        }
        line.extend(command_for_env(&command_line));
        Ok(line)
    }

    /// Receives the report from this process, which must have mapped its memory by now.
    pub(crate) fn receive(self, pid: u32) -> Result<Protection, TrackingError> {
        let no_report = |source| TrackingError::NoReport { source };
        let connection = self.accept(pid)?;
        connection.set_read_timeout(Some(PRELOAD_REPORT_TIMEOUT)).map_err(no_report)?;
        let (report, descriptor) = receive_report(&connection).map_err(no_report)?;
        match (report.step, descriptor) {
            (Step::Done, Some(descriptor)) if report.bytes == self.bytes && report.address != 0 => {
                Ok(Protection { descriptor, address: report.address, bytes: report.bytes })
            }
            (Step::Done, _) => Err(no_report(io::ErrorKind::InvalidData.into())),
            (step, _) => Err(refused(step, report.errno)),
        }
    }

    /// Does not block: the library connects when the memory is mapped, or never.
    fn accept(&self, pid: u32) -> Result<UnixStream, TrackingError> {
        let mut error = TrackingError::NotLoaded;
        for _ in 0..PRELOAD_STRANGERS_MAX {
            let Ok((connection, _)) = self.listener.accept() else { break };
            let Ok(peer) = sockopt::socket_peercred(&connection) else { continue };
            if peer.pid.as_raw_nonzero().get().unsigned_abs() == pid {
                connection.set_nonblocking(false).map_err(|source| TrackingError::NoReport { source })?;
                return Ok(connection);
            }
            // The started process leads its own group, which its children inherit.
            if getpgid(Some(peer.pid)).is_ok_and(|group| group.as_raw_nonzero().get().unsigned_abs() == pid) {
                error = TrackingError::Child;
            }
        }
        Err(error)
    }
}

fn receive_report(connection: &UnixStream) -> io::Result<(Report, Option<OwnedFd>)> {
    let mut bytes = [0; REPORT_BYTES];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut slices = [IoSliceMut::new(&mut bytes)];
    let received = recvmsg(connection, &mut slices, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    let mut descriptor = None;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(mut descriptors) = message {
            descriptor = descriptors.next();
        }
    }
    // The report is sent as one message, and is too short for the kernel to split.
    let report = Report::from_bytes(&bytes).filter(|_| received.bytes == REPORT_BYTES);
    let report = report.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    Ok((report, descriptor))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOT_PERMITTED: i32 = 1;
    const INVALID: i32 = 22;

    #[test]
    fn every_error_has_a_reason_and_a_hint() {
        let cases = [
            (
                refused(Step::Open, NOT_PERMITTED),
                "is unavailable: Operation not permitted",
                "/dev/userfaultfd",
            ),
            (refused(Step::Features, INVALID), "does not support asynchronous write protection", "Linux 6.7"),
            (
                TrackingError::Scan { source: io::ErrorKind::PermissionDenied.into() },
                "cannot scan",
                "the same user",
            ),
            (TrackingError::Scan { source: io::Error::from_raw_os_error(25) }, "cannot scan", "Linux 6.7"),
            (TrackingError::NotLoaded, "did not load", "dynamically linked"),
            (TrackingError::Child, "is a child", "`exec`"),
        ];
        for (error, reason, hint) in cases {
            assert!(error.to_string().contains(reason), "{error}");
            assert!(error.hint().contains(hint), "{error}: {}", error.hint());
        }
    }
}
