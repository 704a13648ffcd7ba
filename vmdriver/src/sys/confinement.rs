//! Limits a child that handles a guest's data to its own files (`docs/design/security.md`).
//!
//! The child restricts itself between the fork and the exec. A thread of this process must not do that for it, because
//! Landlock would then let the child trace that thread, and so read the daemon's memory.

#![allow(unsafe_code, reason = "code that runs between fork and exec needs `pre_exec`")]

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, CompatLevel, Compatible, PathBeneath, Ruleset, RulesetAttr,
    RulesetCreated, RulesetCreatedAttr, RulesetError, Scope, make_bitflags,
};
use rustix::fs::{Mode, OFlags};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_no_new_privs};

use super::label::Label;

/// The directories with programs, libraries and firmware, under each of the prefixes.
const PREFIXES: [&str; 3] = ["/", "/usr", "/usr/local"];
const INSTALLED: [&str; 6] = ["bin", "sbin", "lib", "lib64", "libexec", "share"];

/// What any program may read besides. Landlock hides the memory and the descriptors of other processes in `/proc`.
const SYSTEM: [&str; 9] = [
    "/nix/store",
    "/gnu/store",
    "/proc",
    "/sys",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/dev/random",
    "/dev/urandom",
    "/dev/zero",
];

/// The directories to which a network manager may point `resolv.conf` later.
const RESOLVERS: [&str; 3] = ["/run/systemd/resolve", "/run/NetworkManager", "/run/resolvconf"];

/// What a confined program may do with a file, or with all files in a directory.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Right {
    /// It may read and execute them.
    Read,
    /// It may read and write those that exist.
    Write,
    /// It may connect to those that are sockets.
    Connect,
    /// It may also create, rename and remove regular files. It cannot create links that lead elsewhere.
    Own,
}

impl Right {
    fn access(self) -> BitFlags<AccessFs> {
        match self {
            Self::Read => make_bitflags!(AccessFs::{Execute | ReadFile | ReadDir}),
            Self::Write => make_bitflags!(AccessFs::{ReadFile | WriteFile | Truncate | IoctlDev}),
            Self::Connect => AccessFs::ResolveUnix.into(),
            Self::Own => make_bitflags!(AccessFs::{
                ReadFile | WriteFile | Truncate | ResolveUnix | ReadDir | MakeReg | RemoveFile
            }),
        }
    }
}

/// All that one child may reach.
#[derive(Debug)]
pub(crate) struct Confinement {
    rules: Vec<(PathBuf, BitFlags<AccessFs>)>,
    inherited: Vec<OwnedFd>,
    pub(crate) label: Label,
    /// The capabilities that the child keeps, if this process has them.
    pub(crate) kept: CapabilitySet,
    may_connect_tcp: bool,
    pub(crate) has_landlock: bool,
}

fn system_paths() -> impl Iterator<Item = PathBuf> {
    let installed =
        PREFIXES.into_iter().flat_map(|prefix| INSTALLED.map(|name| Path::new(prefix).join(name)));
    installed.chain(SYSTEM.map(PathBuf::from))
}

/// The directory of `resolv.conf`. A rule for the file alone would end when a DHCP client replaces it.
fn resolver_directory() -> PathBuf {
    let mut path = fs::canonicalize("/etc/resolv.conf").unwrap_or_else(|_| "/etc/resolv.conf".into());
    path.pop();
    path
}

/// The file of a program. A bare name is looked up in `PATH`.
pub(crate) fn locate(program: &Path) -> Option<PathBuf> {
    which::which(program).ok()?.canonicalize().ok()
}

fn path_of(descriptor: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_fd().as_raw_fd()).into()
}

impl Confinement {
    /// Allows the system's files, and a program with the libraries of its installation. A bare name is looked up in
    /// `PATH`.
    #[must_use]
    pub(crate) fn of_program(program: impl AsRef<Path>) -> Self {
        let mut confinement = Self {
            rules: system_paths().map(|path| (path, Right::Read.access())).collect(),
            inherited: Vec::new(),
            label: Label::NO_VM,
            // Root may have been given files in another user's directory. Landlock still limits which ones it opens.
            kept: CapabilitySet::DAC_OVERRIDE,
            may_connect_tcp: false,
            has_landlock: true,
        };
        confinement.allow("/dev/null", Right::Write);
        if let Some(found) = locate(program.as_ref()) {
            if let Some(bin) = found.parent().filter(|dir| dir.ends_with("bin")) {
                confinement.allow(bin.with_file_name("lib"), Right::Read);
            }
            confinement.allow(found, Right::Read);
        }
        confinement
    }

    /// Grants a right to what this path names when the child starts. A path that names nothing is ignored.
    pub(crate) fn allow(&mut self, path: impl Into<PathBuf>, right: Right) {
        self.rules.push((path.into(), right.access()));
    }

    /// Lets the child open a file anew that it gets as a standard descriptor. The file must stay open until then.
    pub(crate) fn allow_reopening(&mut self, file: &File) {
        self.rules.push((path_of(file), Right::Read.access() | AccessFs::IoctlDev));
    }

    /// Lets the child find the host's DNS servers and open TCP connections.
    pub(crate) fn allow_network(&mut self) {
        self.may_connect_tcp = true;
        for dir in RESOLVERS.map(PathBuf::from).into_iter().chain([resolver_directory()]) {
            self.rules.push((dir, AccessFs::ReadFile.into()));
        }
    }

    /// Passes an open file to the child, and returns the path by which the child can open it.
    pub(crate) fn pass(&mut self, file: File, right: Right) -> PathBuf {
        let path = path_of(&file);
        self.allow(&path, right);
        self.inherited.push(file.into());
        path
    }

    /// Builds the rules, as far as the kernel has them.
    fn ruleset(&self) -> io::Result<RulesetCreated> {
        let create = || -> Result<RulesetCreated, RulesetError> {
            let mut ruleset =
                Ruleset::default().handle_access(AccessFs::from_all(ABI::V9))?.scope(Scope::Signal)?;
            if !self.may_connect_tcp {
                ruleset = ruleset.handle_access(AccessNet::ConnectTcp)?;
            }
            ruleset.create()
        };
        let mut ruleset = create().map_err(io::Error::other)?;
        for (path, access) in &self.rules {
            let Ok(opened) = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) else {
                continue;
            };
            // The kernel refuses a rule for a memory file, which needs none. A missing rule never grants anything.
            if let Err(error) = (&mut ruleset).add_rule(PathBeneath::new(opened, *access)) {
                tracing::debug!(path = %path.display(), %error, "Landlock takes no rule for this path");
            }
        }
        Ok(ruleset)
    }

    /// Makes the next process that this command starts confine itself before it runs its program.
    ///
    /// # Errors
    /// If the kernel has Landlock, and the rules cannot be created.
    pub(crate) fn apply(self, command: &mut Command) -> io::Result<()> {
        let mut ruleset = if self.has_landlock { Some(self.ruleset()?) } else { None };
        let kept = capabilities(None)?.permitted & self.kept;
        let inheritable = capabilities(None)?.inheritable & kept;
        let own_score = fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
        let raises_score = own_score.trim().parse().is_ok_and(|score: i32| score < 100);
        let restrict = move || {
            // The OOM killer must choose a VM before its node. Landlock keeps the child from writing this later.
            if raises_score {
                let file = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty());
                let _ = file.and_then(|file| rustix::io::write(file, b"100"));
            }
            for descriptor in &self.inherited {
                fcntl_setfd(descriptor, FdFlags::empty())?;
            }
            self.label.adopt()?;
            // Without this, an exec would return all capabilities to root.
            set_no_new_privs(true)?;
            set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })?;
            if let Some(ruleset) = ruleset.take() {
                ruleset.restrict_self().map_err(|_| io::Error::last_os_error())?;
            }
            Ok(())
        };
        // SAFETY: the closure makes system calls only. It takes no lock and allocates no memory.
        unsafe { command.pre_exec(restrict) };
        Ok(())
    }
}

/// What this host cannot keep a confined program from doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gap {
    /// It can open any file of its user, because Landlock is absent or forbidden.
    Files,
    /// It can truncate those files, before Linux 6.2.
    Truncation,
    /// It can open TCP connections, before Linux 6.7.
    Connections,
    /// It can send signals to its user's processes, before Linux 6.12.
    Signals,
    /// It can use the node's Unix sockets, because neither Landlock nor a label prevents that.
    Sockets,
}

/// Lists what the kernel cannot enforce for the children of this process.
#[must_use]
pub fn confinement_gaps() -> Vec<Gap> {
    let strict = || Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    let enforced = [
        (Gap::Files, strict().handle_access(AccessFs::ReadFile).is_ok()),
        (Gap::Truncation, strict().handle_access(AccessFs::Truncate).is_ok()),
        (Gap::Connections, strict().handle_access(AccessNet::ConnectTcp).is_ok()),
        (Gap::Signals, strict().scope(Scope::Signal).is_ok()),
        (Gap::Sockets, Label::is_available() || strict().handle_access(AccessFs::ResolveUnix).is_ok()),
    ];
    enforced.into_iter().filter(|(_, is_enforced)| !is_enforced).map(|(gap, _)| gap).collect()
}

/// Whether a path is in one of the system's directories that a confined QEMU may read.
#[must_use]
pub fn is_readable_when_confined(path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else { return false };
    system_paths().chain([resolver_directory()]).any(|dir| path.starts_with(dir))
}
