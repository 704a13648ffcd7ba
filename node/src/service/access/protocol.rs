//! Logic: the requests of `snapctl console` and `snapctl exec`, and their replies. Both hops use JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::failure::Failure;
pub use crate::service::types::data::Data;

/// The most stream data in one request or reply. Encoded, it fits the control path's limit.
pub const ACCESS_PART_BYTES: usize = 42 << 10;

/// The most bytes in one raw part of an upload.
pub const RAW_PART_BYTES: usize = 1 << 20;

/// A program is terminated if no request names its session for this long.
pub const SESSION_LEASE: Duration = Duration::from_secs(30);

/// How long a request to start a program may wait for the VM. It is not started later than that.
pub(crate) const START_WAIT: Duration = Duration::from_secs(30);

/// A request to a service's primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum AccessRequest {
    /// Reads the console. The reply is [`AccessReply::Console`].
    ReadConsole {
        /// The [`ConsolePart::console`] of the previous reply. For any other console, the history is read from its
        /// start.
        console: Option<u64>,
        /// Where the previous reply ended.
        offset: u64,
    },
    /// Types on a console. The reply is [`AccessReply::Accepted`], with the number of bytes.
    Type {
        /// Its [`ConsolePart::console`].
        console: u64,
        /// The keystrokes.
        bytes: Data,
    },
    /// Starts a program in the guest. The reply is [`AccessReply::Done`].
    Start {
        /// A random number that names the session.
        session: u64,
        /// The program and its arguments.
        command: Vec<String>,
        /// Additional environment variables.
        environment: Vec<(String, String)>,
        /// The time after which it is terminated.
        timeout_ms: Option<u64>,
    },
    /// Supplies standard input. The reply is [`AccessReply::Accepted`], with the offset to continue at.
    Input {
        /// The session.
        session: u64,
        /// The offset of the bytes in the stream.
        offset: u64,
        /// The bytes; none to only renew the [`SESSION_LEASE`].
        bytes: Data,
        /// Whether the stream ends after them.
        is_last: bool,
    },
    /// Reads a program's output. The reply is [`AccessReply::Output`].
    Output {
        /// The session.
        session: u64,
        /// The bytes of standard output and of standard error that were received.
        offsets: [u64; 2],
    },
    /// Terminates the program if it still runs, and ends the session. The reply is [`AccessReply::Done`].
    End {
        /// The session.
        session: u64,
    },
    /// Starts a program whose input has a known length, and can therefore take the guest's fast data port. Its
    /// standard error is truncated, and arrives at the end. The reply is [`AccessReply::Done`].
    Upload {
        /// A random number that names the session.
        session: u64,
        /// The program and its arguments.
        command: Vec<String>,
        /// The length of the input.
        input_bytes: u64,
    },
    /// Asks for the ticket with which a session's input can be sent as raw bytes. The reply is
    /// [`AccessReply::Ticket`].
    Ticket {
        /// The session.
        session: u64,
    },
}

/// The primary's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AccessReply {
    /// Output of the console, possibly none.
    Console(ConsolePart),
    /// How much input was accepted.
    Accepted(u64),
    /// Output of a program, possibly none.
    Output(ExecOutput),
    /// The request was carried out.
    Done,
    /// This primary does not know the session or console: the service has failed over or moved, or the lease expired.
    Unknown,
    /// The random number that entitles its holder to supply a session's input.
    Ticket(u64),
}

/// A part of a console's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsolePart {
    /// Identifies the console. It changes when the VM is restored, on any node.
    pub console: u64,
    /// The name of the primary.
    pub node: String,
    /// The offset of the bytes. It is greater than the requested one if output has left the history.
    pub offset: u64,
    /// The output, unfiltered.
    pub bytes: Data,
    /// Whether the VM is powered off.
    pub is_off: bool,
}

/// The output of a program from the requested offsets on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecOutput {
    /// Standard output.
    pub stdout: Data,
    /// Standard error.
    pub stderr: Data,
    /// If no output follows: the program's exit status as a shell reports it, or why there is none.
    pub outcome: Option<Result<u8, Failure>>,
}
