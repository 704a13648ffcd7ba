//! The interface to a guest: running programs, the channel, and the result of the post-restore steps.

use std::error::Error;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use serde::Serialize;
use sustain_store::error_chain;

use super::milliseconds;
use crate::error::GuestError;
use crate::limits;

/// Runs programs inside a guest. The handle can be used on any thread, so that snapshots and monitoring continue
/// while a program runs.
pub trait GuestAgent: Send + Sync {
    /// Runs a program in the guest to completion. `input` is read in full before the program starts and becomes its
    /// standard input. Its standard output is streamed to `output`. Concurrent calls run one after the other.
    ///
    /// # Errors
    /// If the program cannot be run to completion. A non-zero exit code is not an error.
    fn run(
        &self,
        command: &GuestCommand,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<GuestExit, GuestError>;
}

/// A program to run inside the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestCommand {
    /// A path, or a name to look up in the guest's standard directories.
    pub program: String,
    /// Its arguments.
    pub arguments: Vec<String>,
    /// Environment variables, in addition to a standard `PATH` and `HOME=/`.
    pub environment: Vec<(String, String)>,
    /// The total timeout, including input and output.
    pub deadline: Duration,
}

impl GuestCommand {
    /// Performs the checks that need no guest.
    pub(crate) fn validate(&self) -> Result<(), GuestError> {
        let invalid = |reason| Err(GuestError::Invalid { reason });
        if self.program.is_empty() {
            return invalid("the program name is empty");
        }
        let variables = self.environment.iter().flat_map(|(name, value)| [name, value]);
        let texts = || std::iter::once(&self.program).chain(&self.arguments).chain(variables.clone());
        if texts().any(|text| text.contains('\0')) {
            return invalid("arguments and variables must not contain NUL");
        }
        if self.environment.iter().any(|(name, _)| name.is_empty() || name.contains('=')) {
            return invalid("a variable name must not be empty or contain =");
        }
        if texts().map(String::len).sum::<usize>() > limits::GUEST_ARGUMENTS_BYTES_MAX {
            return invalid("the arguments and variables are too long");
        }
        Ok(())
    }
}

/// The result of a guest program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestExit {
    /// The exit code, or `None` if a signal terminated the program. The shell returns 126 if the program is not
    /// executable and 127 if it is missing.
    pub code: Option<i32>,
    /// The terminating signal.
    pub signal: Option<i32>,
    /// The end of its standard error.
    pub stderr_tail: String,
    /// Bytes of input.
    pub input_bytes: u64,
    /// Bytes of output.
    pub output_bytes: u64,
}

/// The host end of a VM's channel, not yet in use.
#[derive(Debug)]
pub struct ChannelEnd {
    /// The socket connected to the guest's port.
    pub stream: UnixStream,
    /// The VM was restored, and a guest program had the port open at the snapshot. That program may be waiting for a
    /// response that was lost, and must be told to repeat its request.
    pub waiting: bool,
}

/// The result of the post-restore steps.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct WakeReport {
    /// Announcing the MAC address.
    pub network: WakeStep,
    /// Adding entropy to the guest's random number generator.
    pub entropy: WakeStep,
    /// Whether the guest's kernel reseeded immediately.
    pub entropy_at_once: bool,
    /// Setting the clock.
    pub clock: WakeStep,
    /// Guest time minus host time before the correction, in ms.
    pub clock_before_ms: Option<f64>,
    /// The same offset after the correction.
    pub clock_after_ms: Option<f64>,
    /// Checking the host name.
    pub host_name: WakeStep,
    /// The guest's host name.
    pub host_name_found: Option<String>,
}

/// The outcome of one step.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum WakeStep {
    /// The step succeeded.
    Done {
        /// How long it took.
        ms: f64,
    },
    /// The guest has no agent.
    NoAgent,
    /// The step failed.
    Failed {
        /// The reason.
        reason: String,
    },
}

impl WakeStep {
    pub(crate) fn of(outcome: Result<(), Box<dyn Error + Send + Sync>>, started: Instant) -> Self {
        match outcome {
            Ok(()) => Self::Done { ms: milliseconds(started.elapsed()) },
            Err(error) => Self::Failed { reason: error_chain(&*error) },
        }
    }

    /// Whether the step succeeded.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_commands_are_rejected_without_a_guest() {
        let command = |program: &str, argument: &str, name: &str| GuestCommand {
            program: program.to_owned(),
            arguments: vec![argument.to_owned()],
            environment: vec![(name.to_owned(), "=".to_owned())],
            deadline: Duration::from_secs(1),
        };
        command("a", "", "B").validate().unwrap();
        let long = "x".repeat(limits::GUEST_ARGUMENTS_BYTES_MAX);
        for bad in [
            command("", "", "B"),
            command("a", "\0", "B"),
            command("a", "", "B=C"),
            command("a", "", ""),
            command("a", &long, "B"),
        ] {
            assert!(matches!(bad.validate(), Err(GuestError::Invalid { .. })), "{bad:?}");
        }
    }
}
