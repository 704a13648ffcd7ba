//! Runs a program and streams its output, which may be of any size.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use super::job::{Call, pipe};
use super::output::Output;
use crate::error::{ExitReport, ProgramError};
use crate::limits::{self, COMMAND_PART_BYTES};

/// The result of a streamed program.
#[derive(Debug)]
pub(super) struct Streamed {
    pub(super) report: ExitReport,
    pub(super) output_bytes: u64,
    /// The last lines of standard error.
    pub(super) stderr: String,
}

/// Why streaming failed.
#[derive(Debug)]
pub(super) enum StreamError {
    /// The program could not start, or timed out.
    Program(ProgramError),
    /// The output could not be written.
    Output(io::Error),
}

impl Call {
    /// Runs the program to completion, whatever its exit code, and copies its standard output to `output`. A slow
    /// writer blocks the program. The process group is always killed afterwards.
    pub(super) fn stream(&self, timeout: Duration, output: &mut dyn Write) -> Result<Streamed, StreamError> {
        let failed =
            |source| StreamError::Program(ProgramError::Start { path: self.program.clone(), source });
        let deadline = Instant::now() + timeout;
        let (pipe, theirs) = pipe().map_err(failed)?;
        let mut pipe = Output::new(pipe).map_err(failed)?;
        let job = self.launch(theirs, true).map_err(failed)?;
        let mut output_bytes = 0;
        let report = loop {
            let copied = copy_part(&mut pipe, limits::COMMAND_LOOK_INTERVAL, output)?;
            output_bytes += copied.unwrap_or_default() as u64;
            let at_end = copied.is_none();
            let left = deadline.saturating_duration_since(Instant::now());
            let ended = if at_end { job.wait(left) } else { job.exited() };
            match ended {
                Some(report) => break report,
                None if Instant::now() < deadline => {}
                None => {
                    let path = self.program.clone();
                    return Err(StreamError::Program(ProgramError::TimedOut { path, patience: timeout }));
                }
            }
        };
        let stderr = job.tail();
        // Kills group members that still hold the pipe open.
        drop(job);
        let mut failure = None;
        self.drain(&mut |timeout| match copy_part(&mut pipe, timeout, output) {
            Ok(copied) => {
                output_bytes += copied.unwrap_or_default() as u64;
                copied
            }
            Err(error) => {
                failure = Some(error);
                None
            }
        });
        failure.map_or(Ok(Streamed { report, output_bytes, stderr }), Err)
    }
}

/// Copies one read from the pipe. Returns the number of bytes, or `None` at end of file.
fn copy_part(
    pipe: &mut Output,
    timeout: Duration,
    output: &mut dyn Write,
) -> Result<Option<usize>, StreamError> {
    let mut part = vec![0; COMMAND_PART_BYTES];
    // Treat a read error as end of file.
    let Some(bytes) = pipe.read(&mut part, timeout).ok().flatten() else { return Ok(None) };
    output.write_all(&part[..bytes]).map_err(StreamError::Output)?;
    Ok(Some(bytes))
}
