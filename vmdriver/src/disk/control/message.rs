//! Logic: control messages between the node and the disk server.
//!
//! A message is a length (u32, little endian) followed by JSON. Each request is answered before the next is read. All
//! requests are idempotent, so they can be repeated if the server dies before replying.

use std::ops::{Not, Range};

use serde::{Deserialize, Serialize};

use crate::limits::CONTROL_MESSAGE_BYTES_MAX;

/// Incremented when the meaning of a message changes.
pub(crate) const CONTROL_VERSION: u32 = 1;

/// A request from the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Request {
    /// The first message, which checks the protocol version.
    Hello {
        version: u32,
    },
    Status,
    /// Freeze this layer, and with `streams` send the node the writes to the next one. It is the active layer unless
    /// the request is a repeat.
    Freeze {
        layer: u64,
        #[serde(default, skip_serializing_if = "Not::not")]
        streams: bool,
    },
    /// Like `Freeze`, unless nothing has been written to the layer.
    FreezeWritten {
        layer: u64,
        #[serde(default, skip_serializing_if = "Not::not")]
        streams: bool,
    },
    /// Allow folding of all frozen layers up to this one.
    Fold {
        layer: u64,
    },
    /// Like `Fold`, but evict these ascending ranges of whole chunks of that layer instead of copying them.
    FoldEvicting {
        layer: u64,
        ranges: Vec<Range<u64>>,
    },
    /// Start fetching missing chunks in the background.
    Prefetch,
    /// Read these ranges of whole chunks from the node's source instead of the lowest layer and the base, and free
    /// their space.
    Evict {
        ranges: Vec<Range<u64>>,
    },
    /// The VM is about to pause: shorten the read timeout until the next freeze.
    Hurry,
    /// Like `Hurry`, but reads first get some seconds to complete.
    Drain,
    /// Admit large reads until they add up to this size, or without one all, and pace trims.
    LimitReads {
        bytes: Option<u64>,
    },
    /// List the reads since the last such request. A repeat may lose the list, which is only a hint.
    TakeReads,
    /// Shut down cleanly.
    Stop,
}

/// The disk server's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Reply {
    Done,
    Status(DiskStatus),
    Frozen {
        active: u64,
        /// The position at which the frozen layer's stream ends, if all of its writes were sent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stream_end: Option<u64>,
    },
    Limited(Traffic),
    Reads(Vec<Range<u64>>),
    /// The layer is empty and remains active.
    Unwritten,
    /// Too many frozen layers are waiting to be folded.
    Busy,
    Refused {
        reason: String,
    },
}

/// What the guest has done with its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Traffic {
    /// Bytes written or zeroed since the last freeze, less one portion of trims, which costs the link nearly nothing.
    pub(crate) dirty_bytes: u64,
    /// The size of the reads that `TakeReads` would list.
    pub(crate) read_bytes: u64,
    /// Whether a read was waiting for a quota.
    pub(crate) wants_reads: bool,
    /// Whether trims are queued.
    #[serde(default)]
    pub(crate) has_trims: bool,
    /// The size of the chunks that queued trims have changed since the server started.
    #[serde(default)]
    pub(crate) trimmed_bytes: u64,
}

/// The status of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskStatus {
    /// The layer that receives writes. Each freeze increments it.
    pub active: u64,
    /// Frozen layers that are not folded yet, oldest first.
    pub frozen: Vec<u64>,
    /// Bytes written or zeroed since the last freeze, rounded up to blocks.
    pub dirty_bytes: u64,
    /// Bytes in the layer that the frozen ones are folded into.
    pub lower_bytes: u64,
    /// Chunks of a restored disk that are cached on this host; 0 if the disk was not restored.
    pub chunks_here: u64,
    /// Total chunks of a restored disk; 0 if the disk was not restored.
    pub chunks: u64,
    /// How long the oldest pending read has waited for a chunk, in ms; `None` if no read is waiting.
    pub waiting_ms: Option<u64>,
    /// The error of an operation that is being retried.
    pub trouble: Option<String>,
}

/// Encodes a message. Returns `None` if it is too long.
pub(crate) fn encode<T: Serialize>(message: &T) -> Option<Vec<u8>> {
    let text = serde_json::to_vec(message).ok()?;
    let length = u32::try_from(text.len()).ok().filter(|length| *length <= CONTROL_MESSAGE_BYTES_MAX)?;
    Some([&length.to_le_bytes(), text.as_slice()].concat())
}

/// Decodes a length prefix. Returns `None` if it exceeds the limit.
pub(crate) fn length(head: [u8; 4]) -> Option<usize> {
    let length = u32::from_le_bytes(head);
    (length <= CONTROL_MESSAGE_BYTES_MAX).then_some(length as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_are_fixed() {
        let text = |message: &Request| String::from_utf8(encode(message).unwrap()[4..].to_vec()).unwrap();
        assert_eq!(text(&Request::Hello { version: 1 }), r#"{"hello":{"version":1}}"#);
        assert_eq!(text(&Request::Freeze { layer: 7, streams: false }), r#"{"freeze":{"layer":7}}"#);
        assert_eq!(text(&Request::Fold { layer: 7 }), r#"{"fold":{"layer":7}}"#);
        assert_eq!(text(&Request::Status), r#""status""#);
        assert_eq!(text(&Request::Prefetch), r#""prefetch""#);
        assert_eq!(text(&Request::Hurry), r#""hurry""#);
        let reply = encode(&Reply::Frozen { active: 8, stream_end: None }).unwrap();
        assert_eq!(reply, b"\x17\0\0\0{\"frozen\":{\"active\":8}}");
        assert_eq!(length([0x17, 0, 0, 0]), Some(0x17));
    }

    #[test]
    fn oversized_messages_are_rejected_by_both_sides() {
        assert_eq!(encode(&Reply::Refused { reason: "x".repeat(1 << 20) }), None);
        assert_eq!(length([0xff; 4]), None);
        assert!(serde_json::from_slice::<Request>(br#"{"unheard-of":1}"#).is_err());
    }
}
