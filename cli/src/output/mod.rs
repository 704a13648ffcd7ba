//! Output: data goes to standard output, messages to standard error.
//!
//! Text may contain names and messages from files, guests and other nodes. Everything except [`Output::data`] is
//! therefore escaped here, whether or not the stream is a terminal: a pipe often ends at one.

mod arguments;
mod log;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;

use serde::Serialize;
use serde_json::Value;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::{escaped_json, escaped_lines};

pub(crate) use self::arguments::parse_arguments;
pub(crate) use self::log::EscapedFields;

/// Converts a local result to JSON, so that it is printed like a daemon's response.
pub(crate) fn to_value(value: &impl Serialize) -> Result<Value, Failure> {
    serde_json::to_value(value)
        .map_err(|error| Failure::new(exit::FAILURE, format!("cannot encode JSON: {error}")))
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
                .map_err(|error| Failure::new(exit::FAILURE, format!("cannot print JSON: {error}")))?
        } else {
            describe(value)
        };
        self.line(&text)
    }

    /// Prints a line of data. A closed pipe (`| head`) ends the command silently.
    pub(crate) fn line(&self, text: &str) -> Result<(), Failure> {
        let text = text.trim_end_matches('\n');
        let text = if self.json { escaped_json(text) } else { text.into() };
        let mut out = io::stdout().lock();
        let written = writeln!(out, "{}", escaped_lines(&text)).and_then(|()| out.flush());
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
        let code = if gone { exit::BROKEN_PIPE } else { exit::FAILURE };
        Failure::new(code, format!("cannot write to standard output: {error}"))
    }

    /// Prints a message to standard error.
    pub(crate) fn message(&self, text: &str) {
        // A failure to write to standard error cannot be reported.
        let _ = writeln!(io::stderr().lock(), "{}", escaped_lines(text));
    }

    /// Prints a failure to standard error, and also as JSON if requested.
    pub(crate) fn failure(&self, failure: &Failure) {
        if failure.exit_code == exit::BROKEN_PIPE {
            return;
        }
        if self.json
            && let Ok(text) = serde_json::to_string(failure)
        {
            let _ = self.line(&text);
        }
        self.report(failure);
    }

    /// Prints a failure to standard error only, for commands that have already printed their data.
    pub(crate) fn report(&self, failure: &Failure) {
        self.message(&format!("error: {}", indented(&failure.error)));
        if let Some(hint) = &failure.hint {
            self.message(&format!("hint: {}", indented(hint)));
        }
    }
}

/// Indents further lines, so that a line feed in a name cannot start a false `error:` or `hint:` line.
fn indented(text: &str) -> String {
    text.trim_end_matches('\n').replace('\n', "\n  ")
}
