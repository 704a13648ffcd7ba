//! Decompresses a file with the format's own program, which keeps the parsing of untrusted data out of this process.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::net::UnixStream;
use std::time::Instant;

use super::error::ImportError;
use super::scratch::Budget;
use crate::disk::image::convert::WATCH_INTERVAL;
use crate::disk::image::kind::FileKind;
use crate::limits::CONVERT_SILENCE_MAX;
use crate::sys::process::{Launch, Process};
use crate::sys::tool::tool_confinement;

/// The exit code of `env` for a missing program.
const NOT_FOUND: i32 = 127;

/// The output of a decompression program. It ends only if the program succeeds, and dropping it kills the program.
pub(super) struct Decompressor<'a> {
    process: Process,
    output: UnixStream,
    /// Shares its position with the program's input.
    input: &'a File,
    compression: FileKind,
    budget: &'a Budget<'a>,
}

impl<'a> Decompressor<'a> {
    pub(super) fn start(
        mut input: &'a File,
        compression: FileKind,
        budget: &'a Budget<'a>,
    ) -> io::Result<Self> {
        // The presets of xz and zstd need at most 128 MiB. gzip and bzip2 have small, fixed windows.
        let memory_limit = match compression {
            FileKind::Xz => Some("--memlimit-decompress=1GiB"),
            FileKind::Zstd => Some("--memory=1024MiB"),
            _ => None,
        };
        let words = [compression.name(), "-dc"].into_iter().chain(memory_limit);
        let command_line = words.map(OsString::from).collect();
        input.rewind()?;
        let (output, theirs) = UnixStream::pair()?;
        output.set_read_timeout(Some(WATCH_INTERVAL))?;
        let stdin = input.try_clone()?.into();
        let launch = Launch { command_line, stdin, stdout: theirs.into(), console: None };
        let process = Process::start_confined(launch, tool_confinement(compression.name()))?;
        Ok(Self { process, output, input, compression, budget })
    }

    /// Compressed bytes consumed so far.
    pub(super) fn consumed(&mut self) -> u64 {
        self.input.stream_position().unwrap_or(0)
    }

    fn finish(&self) -> io::Result<()> {
        let report = self.process.wait(CONVERT_SILENCE_MAX).ok_or(io::ErrorKind::TimedOut)?;
        let (path, compression) = (self.budget.name.to_owned(), self.compression);
        Err(match report.code {
            Some(0) => return Ok(()),
            Some(NOT_FOUND) => io::Error::other(ImportError::MissingProgram { path, compression }),
            Some(_) => {
                io::Error::other(ImportError::Damaged { path, reason: format!("{compression}: {report}") })
            }
            None => io::Error::other(format!("{compression}: {report}")),
        })
    }
}

impl Read for Decompressor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let started = Instant::now();
        while started.elapsed() < CONVERT_SILENCE_MAX {
            match self.output.read(buffer) {
                Ok(0) if !buffer.is_empty() => return self.finish().map(|()| 0),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.budget.check(0).map_err(io::Error::other)?;
                }
                result => return result,
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}
