//! Runs Compose, skopeo and tar on this machine, and holds their temporary files.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use sustain_node::internal::exit;
use sustain_node::operations::Failure;
use tempfile::TempDir;

use crate::interrupt::Interrupt;
use crate::output::Output;

/// The time allowed for a program that only reads settings, and for one that copies data.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);

/// The most that is read of a program's output.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Host {
    scratch: TempDir,
    /// The caller's home directory, also under sudo.
    pub(super) home: PathBuf,
    pub(super) interrupt: Interrupt,
    pub(crate) output: Output,
}

/// What a successful program has printed.
pub(super) struct Printed {
    pub(super) data: String,
    pub(super) messages: String,
}

/// Returns a function that describes an error with a file or program.
pub(crate) fn cannot(verb: &str, path: &Path) -> impl Fn(io::Error) -> Failure + use<> {
    let what = format!("cannot {verb} {}", path.display());
    move |error| Failure::new(exit::FAILURE, format!("{what}: {error}"))
}

/// Returns a command for tar that does not depend on the user's settings.
pub(super) fn tar() -> Command {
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

    pub(super) fn check_interrupt(&self) -> Result<(), Failure> {
        if self.interrupt.is_set() { Err(Failure::new(exit::INTERRUPTED, "interrupted")) } else { Ok(()) }
    }

    /// Announces a step.
    pub(crate) fn say(&self, text: &str) {
        if !self.output.is_json() {
            self.output.message(text);
        }
    }

    /// Runs a program. If it fails, the error is `what`, followed by the program's own message.
    pub(super) fn run(
        &self,
        command: &mut Command,
        timeout: Duration,
        what: &str,
    ) -> Result<Printed, Failure> {
        let outcome = self.capture(command, timeout);
        self.check_interrupt()?;
        outcome.map_err(|error| Failure::new(exit::FAILURE, format!("{what}: {error}")))
    }

    fn capture(&self, command: &mut Command, timeout: Duration) -> io::Result<Printed> {
        let program = command.get_program().to_string_lossy().into_owned();
        let stdout = tempfile::tempfile_in(&self.scratch)?;
        let stderr = tempfile::tempfile_in(&self.scratch)?;
        command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        let mut child =
            command.spawn().map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
        let began = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if self.interrupt.is_set() || began.elapsed() > timeout {
                child.kill()?;
                child.wait()?;
                return Err(io::Error::other(format!(
                    "{program} did not finish within {} s",
                    timeout.as_secs()
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let messages = Vec::from_iter(read(stderr)?.trim().lines().map(without_log_fields)).join("\n");
        if status.success() {
            Ok(Printed { data: read(stdout)?, messages })
        } else if messages.is_empty() {
            Err(io::Error::other(format!("{program}: {status}")))
        } else {
            Err(io::Error::other(messages))
        }
    }
}

/// Reads a file from its start, up to a bound.
pub(super) fn read(mut file: File) -> io::Result<String> {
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
