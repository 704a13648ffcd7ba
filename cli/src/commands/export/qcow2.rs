//! Converts a raw image to qcow2 with `qemu-img`, and checks the result.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_store::Progress;
use sustain_vmdriver::{Right, tool_confinement};

use crate::progress::Bar;

const PROGRAM: &str = "qemu-img";

/// Interval between checks for Ctrl-C.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// Bytes of `qemu-img`'s error message that are shown.
const MESSAGE_BYTES_MAX: u64 = 1_024;

fn cannot_run(error: &io::Error) -> Failure {
    Failure::new(exit::FAILURE, format!("cannot run {PROGRAM}, which writes qcow2 images: {error}"))
        .with_hint("install it with `sudo apt install qemu-utils`, or export with --format raw")
}

/// Fails if `qemu-img` is not installed.
pub(super) fn require() -> Result<(), Failure> {
    Command::new(PROGRAM).arg("--version").output().map(drop).map_err(|error| cannot_run(&error))
}

/// Writes `qcow2`, and compares it with `raw`. Both files must exist. The bar counts to `data_bytes`.
pub(super) fn convert(raw: &Path, qcow2: &Path, bar: &Bar, data_bytes: u64) -> Result<(), Failure> {
    for (phase, format_flag) in [("convert", "-O"), ("compare", "-F")] {
        let options = [phase, "-p", "-f", "raw", format_flag, "qcow2"].map(OsStr::new);
        let mut command = confined(&options, raw, qcow2).map_err(|error| cannot_run(&error))?;
        let show = |percent: f64| bar.show(phase, (data_bytes as f64 * percent / 100.0) as u64, data_bytes);
        let outcome = run(&mut command, bar, show).map_err(|error| cannot_run(&error))?;
        if bar.cancelled() {
            return Err(super::interrupted());
        }
        outcome.map_err(|why| {
            Failure::new(exit::FAILURE, format!("`{PROGRAM} {phase}` failed, and nothing was written: {why}"))
        })?;
    }
    Ok(())
}

/// A `qemu-img` that can only read `raw` and write `qcow2`, which follow its options.
fn confined(options: &[&OsStr], raw: &Path, qcow2: &Path) -> io::Result<Command> {
    let mut confinement = tool_confinement(PROGRAM);
    let mut command = Command::new(PROGRAM);
    command.args(options).arg(confinement.pass(File::open(raw)?, Right::Read));
    command.arg(confinement.pass(File::open(qcow2)?, Right::Write));
    confinement.apply(&mut command)?;
    Ok(command)
}

/// Kills the process when it is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail only if the process has already been reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `qemu-img` until it exits or the bar is cancelled. The inner error is its message.
fn run(command: &mut Command, bar: &Bar, show: impl Fn(f64)) -> io::Result<Result<(), String>> {
    let mut errors = File::from(rustix::fs::memfd_create("errors", rustix::fs::MemfdFlags::CLOEXEC)?);
    let mut process =
        Running(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors.try_clone()?).spawn()?);
    let mut progress = process.0.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut buffer = [0; 256];
    loop {
        if bar.cancelled() {
            return Ok(Ok(()));
        }
        if poll(&mut [PollFd::new(&progress, PollFlags::IN)], Some(&POLL_INTERVAL)).unwrap_or(0) == 0 {
            continue;
        }
        match progress.read(&mut buffer)? {
            0 => break,
            bytes => last_percentage(&String::from_utf8_lossy(&buffer[..bytes])).into_iter().for_each(&show),
        }
    }
    let status = process.0.wait()?;
    let mut message = Vec::new();
    errors.rewind()?;
    errors.take(MESSAGE_BYTES_MAX).read_to_end(&mut message)?;
    let message = String::from_utf8_lossy(&message);
    Ok(if status.success() { Ok(()) } else { Err(format!("{} ({status})", message.trim())) })
}

/// The last progress report in the text, such as `    (12.34/100%)`.
fn last_percentage(text: &str) -> Option<f64> {
    text.rsplit_once("/100%")?.0.rsplit_once('(')?.1.parse().ok()
}
