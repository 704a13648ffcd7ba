//! A file in the guest, read and written in parts.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::connection::{AgentError, Connection};
use crate::limits::AGENT_PART_BYTES;

/// A file opened by the agent. It stays open until [`GuestFile::close`] or until the agent exits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GuestFile {
    handle: i64,
}

impl GuestFile {
    /// Opens a file; the mode is that of C's `fopen`.
    pub(crate) fn open(
        connection: &mut Connection,
        path: &str,
        mode: &str,
        timeout: Duration,
    ) -> Result<Self, AgentError> {
        let command = "guest-file-open";
        let answer = connection.call(command, &json!({ "path": path, "mode": mode }), timeout)?;
        let handle = answer.as_i64().ok_or(AgentError::Invalid { command, what: "no handle" })?;
        Ok(Self { handle })
    }

    /// Writes all the bytes.
    pub(crate) fn write(
        self,
        connection: &mut Connection,
        mut part: &[u8],
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let command = "guest-file-write";
        while !part.is_empty() {
            let arguments = json!({ "handle": self.handle, "buf-b64": STANDARD.encode(part) });
            let answer = connection.call(command, &arguments, timeout)?;
            let count = answer["count"].as_u64().and_then(|count| usize::try_from(count).ok());
            let written = count.filter(|count| (1..=part.len()).contains(count));
            let written = written.ok_or(AgentError::Invalid { command, what: "invalid byte count" })?;
            part = &part[written..];
        }
        Ok(())
    }

    /// Reads the next part. Returns no bytes at end of file, but the file may still grow.
    pub(crate) fn read(self, connection: &mut Connection, timeout: Duration) -> Result<Vec<u8>, AgentError> {
        let command = "guest-file-read";
        let arguments = json!({ "handle": self.handle, "count": AGENT_PART_BYTES });
        let answer = connection.call(command, &arguments, timeout)?;
        let text = answer["buf-b64"].as_str().unwrap_or_default();
        let bytes = STANDARD.decode(text);
        let bytes = bytes.map_err(|_| AgentError::Invalid { command, what: "invalid base64" })?;
        if bytes.len() > AGENT_PART_BYTES {
            return Err(AgentError::Invalid { command, what: "more bytes than requested" });
        }
        Ok(bytes)
    }

    /// Flushes and closes the file.
    pub(crate) fn close(self, connection: &mut Connection, timeout: Duration) -> Result<(), AgentError> {
        connection.call("guest-file-close", &json!({ "handle": self.handle }), timeout).map(drop)
    }
}

/// Extracts a required number from a response.
pub(super) fn number(answer: &Value, key: &'static str, command: &'static str) -> Result<i64, AgentError> {
    answer[key].as_i64().ok_or(AgentError::Invalid { command, what: "a number is missing" })
}
