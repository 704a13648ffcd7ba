//! Running child processes.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A command whose process is killed when the thread that starts it exits, for whatever reason.
pub fn bound(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// Runs a command to completion and returns its standard output. An error includes its standard error.
pub fn output(command: &mut Command) -> io::Result<String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| cannot_run(command, &error))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{command:?}: {}: {}", output.status, stderr.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Keeps the user's settings from reaching `snapctl`.
pub fn set_environment(command: &mut Command) {
    command.env_remove("SUSTAIN_CONFIG").env("HOME", "/nonexistent").env("SUSTAIN_LOG", "warn");
}

/// A command that runs `program` without the user's settings.
pub fn run_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    set_environment(&mut command);
    command
}

fn cannot_run(command: &Command, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot run {command:?}: {error}"))
}

/// A process that is killed on drop.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts the process.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(Self).map_err(|error| cannot_run(command, &error))
    }

    /// Starts the process with its output appended to a file.
    pub fn start_logged(command: &mut Command, log: &Path) -> io::Result<Self> {
        let log = std::fs::File::options().create(true).append(true).open(log)?;
        Self::start(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
    }

    /// The process ID.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
