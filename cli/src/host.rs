//! Runs Compose, skopeo and tar on this machine, and holds their temporary files.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sustain_node::exit;
use sustain_node::operations::Failure;
use tempfile::TempDir;

use crate::interrupt::Interrupt;
use crate::output::Output;

/// The time allowed for a program that only reads settings, and for one that copies data.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);

/// The most that is read of a program's output.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The capacity of a pipe.
const PIPE_BYTES: usize = 64 << 10;

pub(crate) struct Host {
    scratch: TempDir,
    /// The caller's home directory, also under sudo.
    pub(crate) home: PathBuf,
    pub(crate) interrupt: Interrupt,
    pub(crate) output: Output,
}

/// What a successful program has printed.
pub(crate) struct Printed {
    pub(crate) data: String,
    pub(crate) messages: String,
}

/// Returns a function that describes an error with a file or program.
pub(crate) fn cannot(verb: &str, path: &Path) -> impl Fn(io::Error) -> Failure + use<> {
    let what = format!("cannot {verb} {}", path.display());
    move |error| Failure::new(exit::FAILURE, format!("{what}: {error}"))
}

/// Returns a command for tar that does not depend on the user's settings.
pub(crate) fn tar() -> Command {
    let mut command = Command::new("tar");
    command.env_remove("TAR_OPTIONS").env("LC_ALL", "C");
    command
}

impl Host {
    pub(crate) fn new(interrupt: Interrupt, output: Output) -> Result<Self, Failure> {
        // Images are large, and /tmp is often in memory.
        let parent = PathBuf::from(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()));
        let private = Permissions::from_mode(0o700);
        let scratch = tempfile::Builder::new().prefix("sustain-").permissions(private).tempdir_in(&parent);
        let scratch = scratch.map_err(cannot("create a directory in", &parent))?;
        let home =
            sudo_home().or_else(|| Some(std::env::var_os("HOME")?.into())).unwrap_or_else(|| "/".into());
        Ok(Self { scratch, home, interrupt, output })
    }

    /// The path of a temporary file.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, contents: &str) -> Result<PathBuf, Failure> {
        let path = self.path(name);
        std::fs::write(&path, contents).map_err(cannot("write", &path))?;
        Ok(path)
    }

    pub(crate) fn check_interrupt(&self) -> Result<(), Failure> {
        if self.interrupt.is_set() { Err(Failure::new(exit::INTERRUPTED, "interrupted")) } else { Ok(()) }
    }

    /// Announces a step.
    pub(crate) fn say(&self, text: &str) {
        if !self.output.is_json() {
            self.output.message(text);
        }
    }

    /// Runs a program. If it fails, the error is `what`, followed by the program's own message.
    pub(crate) fn run(
        &self,
        command: &mut Command,
        timeout: Duration,
        what: &str,
    ) -> Result<Printed, Failure> {
        let mut data = Bounded::default();
        let messages = self.pipe(command, String::new(), &mut data, timeout, what)?;
        Ok(Printed { data: String::from_utf8_lossy(&data.0).into_owned(), messages })
    }

    /// Like [`Self::run`], with an input and a receiver for the output. Returns the program's messages.
    ///
    /// All streams are pipes, because a program in a snap may not use our temporary files, even if they are open.
    pub(crate) fn pipe(
        &self,
        command: &mut Command,
        input: String,
        output: &mut dyn Write,
        timeout: Duration,
        what: &str,
    ) -> Result<String, Failure> {
        let outcome = self.capture(command, input, output, timeout);
        self.check_interrupt()?;
        outcome.map_err(|error| Failure::new(exit::FAILURE, format!("{what}: {error}")))
    }

    fn capture(
        &self,
        command: &mut Command,
        input: String,
        output: &mut dyn Write,
        timeout: Duration,
    ) -> io::Result<String> {
        let program = command.get_program().to_string_lossy().into_owned();
        command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
        let started = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child =
            started.map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
        let mut messages = Bounded::default();
        let ended = self.attend(&mut child, input, [output, &mut messages], timeout);
        if !matches!(ended, Ok(Some(_))) {
            child.kill()?;
            child.wait()?;
        }
        let Some(status) = ended? else {
            return Err(io::Error::other(format!("{program} did not finish within {} s", timeout.as_secs())));
        };
        let messages = String::from_utf8_lossy(&messages.0);
        let messages = Vec::from_iter(messages.trim().lines().map(without_log_fields)).join("\n");
        if status.success() {
            Ok(messages)
        } else if messages.is_empty() {
            Err(io::Error::other(format!("{program}: {status}")))
        } else {
            Err(io::Error::other(messages))
        }
    }

    /// Passes a program's two outputs on until it ends. Returns none after the timeout or an interruption.
    fn attend(
        &self,
        child: &mut Child,
        input: String,
        sinks: [&mut dyn Write; 2],
        timeout: Duration,
    ) -> io::Result<Option<ExitStatus>> {
        if let Some(mut stdin) = child.stdin.take() {
            // The write fails when the program ends, whose status tells whether it has needed the rest.
            std::thread::Builder::new().spawn(move || stdin.write_all(input.as_bytes()))?;
        }
        let ends = [child.stdout.take().map(OwnedFd::from), child.stderr.take().map(OwnedFd::from)];
        let mut pipes = Vec::from_iter(ends.into_iter().flatten().map(File::from).zip(sinks));
        let mut buffer = vec![0; PIPE_BYTES];
        let began = Instant::now();
        while !self.interrupt.is_set() && began.elapsed() <= timeout {
            // A process that the program has left behind may keep the pipes open.
            let status = child.try_wait()?;
            let wait = Timespec::try_from(if status.is_some() { Duration::ZERO } else { POLL_INTERVAL }).ok();
            let mut polled = Vec::from_iter(pipes.iter().map(|(pipe, _)| PollFd::new(pipe, PollFlags::IN)));
            match poll(&mut polled, wait.as_ref()) {
                Ok(0) if status.is_some() => return Ok(status),
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let Some(ready) = polled.iter().rposition(|pipe| !pipe.revents().is_empty()) else { continue };
            let (pipe, sink) = &mut pipes[ready];
            match pipe.read(&mut buffer)? {
                0 => drop(pipes.remove(ready)),
                count => sink.write_all(&buffer[..count])?,
            }
        }
        Ok(None)
    }
}

/// Keeps the beginning of a program's output.
#[derive(Default)]
struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = OUTPUT_BYTES_MAX as usize - self.0.len();
        self.0.extend_from_slice(&bytes[..bytes.len().min(room)]);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a file from its start, up to a bound.
pub(crate) fn read(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Without a terminal, Compose and skopeo wrap a message in `time="..." level=... msg="..."`.
fn without_log_fields(line: &str) -> String {
    let message = line.split_once(" msg=").and_then(|(_, quoted)| serde_json::from_str(quoted).ok());
    message.unwrap_or_else(|| line.to_owned())
}

fn sudo_home() -> Option<PathBuf> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let entry =
        Command::new("getent").args(["passwd", "--"]).arg(std::env::var_os("SUDO_USER")?).output().ok()?;
    Some(String::from_utf8(entry.stdout).ok()?.split(':').nth(5)?.into())
}
