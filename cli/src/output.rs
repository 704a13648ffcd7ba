//! Output: data goes to standard output, messages to standard error.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;

use serde::Serialize;
use serde_json::Value;
use sustain_node::operations::Failure;

use crate::exit_codes::BROKEN_PIPE;

/// Converts a local result to JSON, so that it is printed like a daemon's response.
pub(crate) fn to_value(value: &impl Serialize) -> Result<Value, Failure> {
    serde_json::to_value(value).map_err(|error| Failure::new(1, format!("cannot encode JSON: {error}")))
}

/// The only writer to the standard streams.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    json: bool,
}

impl Output {
    /// Creates a printer for JSON or for text.
    pub(crate) const fn new(json: bool) -> Self {
        Self { json }
    }

    /// Whether JSON output was requested.
    pub(crate) const fn is_json(&self) -> bool {
        self.json
    }

    /// Prints a result as one line of JSON, or as the text that `describe` returns.
    pub(crate) fn result<T: Serialize>(
        &self,
        value: &T,
        describe: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        let text = if self.json {
            serde_json::to_string(value)
                .map_err(|error| Failure::new(1, format!("cannot print JSON: {error}")))?
        } else {
            describe(value)
        };
        self.line(&text)
    }

    /// Prints a line of data. A closed pipe (`| head`) ends the command silently.
    pub(crate) fn line(&self, text: &str) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        let written = writeln!(out, "{}", text.trim_end_matches('\n')).and_then(|()| out.flush());
        written.map_err(|error| Self::write_failure(&error))
    }

    /// Standard output as a file, for binary data that must bypass line buffering.
    pub(crate) fn data(&self) -> Result<File, Failure> {
        let copy = io::stdout().as_fd().try_clone_to_owned();
        copy.map(File::from).map_err(|error| Self::write_failure(&error))
    }

    /// Converts a write error to a failure. A closed pipe ends the command silently.
    pub(crate) fn write_failure(error: &io::Error) -> Failure {
        let gone = error.kind() == io::ErrorKind::BrokenPipe;
        Failure::new(if gone { BROKEN_PIPE } else { 1 }, format!("cannot write to standard output: {error}"))
    }

    /// Prints a message to standard error.
    pub(crate) fn message(&self, text: &str) {
        // A failure to write to standard error cannot be reported.
        let _ = writeln!(io::stderr().lock(), "{text}");
    }

    /// Prints a failure to standard error, and also as JSON if requested.
    pub(crate) fn failure(&self, failure: &Failure) {
        if failure.exit_code == BROKEN_PIPE {
            return;
        }
        if self.json {
            if let Ok(text) = serde_json::to_string(failure) {
                let _ = self.line(&text);
            }
        }
        self.report(failure);
    }

    /// Prints a failure to standard error only, for commands that have already printed their data.
    pub(crate) fn report(&self, failure: &Failure) {
        self.message(&format!("error: {}", failure.error));
        if let Some(hint) = &failure.hint {
            self.message(&format!("hint: {hint}"));
        }
    }
}
