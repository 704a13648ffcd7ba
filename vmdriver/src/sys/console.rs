//! Captures a child's output in a log file of bounded size, and keeps the last lines for error messages.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::limits::{CONSOLE_FILE_BYTES_MAX, OUTPUT_TAIL_BYTES_MAX};

/// The name of the console log in a VM's directory. A full log is rotated to `console.log.1`.
pub const CONSOLE_FILE: &str = "console.log";

/// A shared buffer with the last bytes of an output.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tail(Arc<Mutex<VecDeque<u8>>>);

/// Maximum lines of output in an error message.
const TAIL_LINES_MAX: usize = 6;

impl Tail {
    fn push(&self, bytes: &[u8]) {
        let mut kept = self.0.lock();
        kept.extend(bytes);
        let excess = kept.len().saturating_sub(OUTPUT_TAIL_BYTES_MAX);
        kept.drain(..excess);
    }

    /// Joins the last lines. Control characters are stripped, so that a guest cannot control the user's terminal.
    pub(crate) fn text(&self) -> String {
        let kept: Vec<u8> = self.0.lock().iter().copied().collect();
        let text = String::from_utf8_lossy(&kept);
        let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        let last = &lines[lines.len().saturating_sub(TAIL_LINES_MAX)..];
        last.join(" | ").chars().filter(|c| !c.is_control()).collect()
    }
}

/// A log file that is rotated when full. Clones write to the same log.
#[derive(Debug, Clone)]
pub(crate) struct ConsoleFile(Arc<Mutex<Log>>);

#[derive(Debug)]
struct Log {
    path: PathBuf,
    file: File,
    bytes: u64,
}

impl ConsoleFile {
    /// Starts a new console log, creating the directory if necessary.
    pub(crate) fn create(run_dir: &Path) -> io::Result<Self> {
        Self::create_named(run_dir, CONSOLE_FILE)
    }

    /// Starts a new log with this file name.
    pub(crate) fn create_named(run_dir: &Path, name: &str) -> io::Result<Self> {
        fs::create_dir_all(run_dir)?;
        let path = run_dir.join(name);
        let file = File::create(&path)?;
        Ok(Self(Arc::new(Mutex::new(Log { path, file, bytes: 0 }))))
    }
}

impl Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes + bytes.len() as u64 > CONSOLE_FILE_BYTES_MAX {
            fs::rename(&self.path, self.path.with_extension("log.1"))?;
            self.file = File::create(&self.path)?;
            self.bytes = 0;
        }
        self.file.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }
}

/// Copies an output to the log and the tail until end of file. Reading continues if the log cannot be written, for
/// example on a full disk, because the guest's serial port would otherwise block.
pub(crate) fn pump(mut output: impl Read, mut console: Option<ConsoleFile>, tail: &Tail) {
    let mut buffer = [0_u8; 8 * 1024];
    loop {
        let bytes = match output.read(&mut buffer) {
            Ok(0) => return,
            Ok(bytes) => &buffer[..bytes],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                tracing::warn!(%error, "cannot read a child process's output");
                return;
            }
        };
        tail.push(bytes);
        console = console.filter(|file| {
            let mut log = file.0.lock();
            let Err(error) = log.write(bytes) else { return true };
            tracing::warn!(%error, path = %log.path.display(), "cannot write the console log; logging stops");
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_stays_bounded_and_the_tail_is_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let console = ConsoleFile::create(dir.path()).unwrap();
        let tail = Tail::default();
        let mut text = Vec::new();
        for number in 0..300_000 {
            writeln!(text, "line {number}").unwrap();
        }
        assert!(text.len() as u64 > 3 * CONSOLE_FILE_BYTES_MAX);
        pump(text.as_slice(), Some(console), &tail);
        let new = fs::read(dir.path().join("console.log")).unwrap();
        let old = fs::read(dir.path().join("console.log.1")).unwrap();
        assert!(new.len() as u64 <= CONSOLE_FILE_BYTES_MAX && old.len() as u64 <= CONSOLE_FILE_BYTES_MAX);
        assert!(text.ends_with(&[old, new].concat()), "the two files are the end of the output");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        assert!(tail.text().ends_with("line 299998 | line 299999"), "{}", tail.text());
    }

    #[test]
    fn a_tail_is_one_printable_line() {
        let tail = Tail::default();
        tail.push(b"one\r\n\n\x1b[31mtwo\x07\xff\n");
        assert_eq!(tail.text(), "one | [31mtwo\u{fffd}");
    }
}
