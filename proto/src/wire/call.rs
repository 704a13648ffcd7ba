//! Requests and answers added since wire version 5. [`Request`] and `Response` are exhaustive and cannot grow.

use std::net::SocketAddr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::capability::CapabilityReport;
use super::{BranchReport, Cursor, Lane, Request, Resolution, View};
use crate::codec::ENVELOPE_BYTES;
use crate::{FrameError, Held, ServiceName, Term, decode_frame, encode_frame};

/// The first byte of a call, in the place of a [`Request`]'s variant number.
const CALL_TAG: u8 = 127;

/// The first byte of a request about service definitions.
const DEFINITIONS_TAG: u8 = 126;

/// A request about one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Asks for the node's view, with the records that changed since the cursor.
    View(Cursor),
    /// Asks a primary to decide between its branch and the sender's.
    Arbitrate(BranchReport),
    /// Asks the primary to continue from the branch of a snapshot, and to pin the other branches.
    Resolve {
        /// The snapshot.
        keep: Held,
        /// Proceed without a majority, and without snapshots that are unavailable.
        force: bool,
    },
    /// As [`Request::Connect`], and answered like it, for a health probe: its bytes are not client traffic.
    Probe {
        /// The port inside the guest.
        guest_port: NonZeroU16,
    },
    /// An operator's request, authenticated under the service's key. The node defines its encoding.
    Control(#[serde(deserialize_with = "control_bytes")] Vec<u8>),
    /// Asks for the node's clock and version. The service is ignored.
    Describe,
    /// Tells the format of the sender's store, which the node adopts if it is newer. The service is ignored.
    StoreFormat(crate::StoreFormat),
    /// Opens a stream to the replica of the checkpoint log, and is answered like [`Request::Connect`]. The log defines
    /// the messages that follow.
    Log,
    /// Opens a tunnel to the VM's gateway, and is answered like [`Request::Connect`]. The gateway defines the messages
    /// that follow.
    Tunnel {
        /// Changes when the sender has lost its clients' connections.
        id: u64,
    },
    /// As [`Request::Connect`], and answered like it, with the client's address.
    Client {
        /// The port inside the guest.
        guest_port: NonZeroU16,
        /// The client's address.
        address: SocketAddr,
    },
    /// No longer sent. It keeps the numbers of the variants that follow.
    LogFormat(u16),
    /// Lists the sender's capabilities. The node enables those that the sender has enabled. The service is ignored.
    Capabilities(CapabilityReport),
    /// Asks for the CPU that the node can give a guest. The service is ignored.
    CpuModel {
        /// Whether the guest is emulated, instead of using KVM.
        is_emulated: bool,
    },
    /// Asks about the node's memory and disk, or drains it. The node defines the encoding, and ignores the service.
    Hosting(#[serde(deserialize_with = "control_bytes")] Vec<u8>),
    /// As `View`, and asks for what a view has no fields for.
    AnnotatedView(Cursor),
    /// Opens a stream for a part of an upload into the guest, and is answered like [`Request::Connect`].
    Input(InputPart),
    /// Announces that the sender is shutting down, and asks whether it may go. The reply is `Busy` while a service on
    /// the node needs the sender's vote. The service is ignored.
    Leaving,
}

/// Announces a part of an upload. Its bytes follow, and the primary answers with the offset at which to continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputPart {
    /// The random number that the primary has given to a holder of the service's key.
    pub ticket: u64,
    /// The position of the part in the upload.
    pub offset: u64,
    /// The length of the part.
    pub bytes: u32,
}

impl Call {
    /// The first supported wire version that has the call. It is not sent to older peers.
    #[must_use]
    pub const fn since(&self) -> u16 {
        match self {
            Self::Leaving => 9,
            _ => super::WIRE_VERSION_MIN,
        }
    }
}

fn control_bytes<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    crate::bounded::list::<D, u8, { crate::limits::CONTROL_FRAME_BYTES_MAX }>(deserializer)
}

/// The answer to a [`Call`] on the control lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The node's configuration has no such service.
    NoService,
    /// The call is refused, for this reason.
    Refused(String),
    /// The call may succeed later; this is what it waits for.
    Busy(String),
    /// To `View`.
    View(Box<View>),
    /// To `Arbitrate`: the term whose branch continues; none if the node cannot decide now.
    Verdict(Option<Term>),
    /// To `Resolve`.
    Resolved(Box<Resolution>),
    /// To `Control`.
    Control(#[serde(deserialize_with = "control_bytes")] Vec<u8>),
    /// To `Describe`.
    Description {
        /// The node's clock, in milliseconds since 1970.
        wall_ms: u64,
        /// The version of its software.
        version: String,
    },
    /// To `StoreFormat`: the format of the node's store afterwards.
    StoreFormat(crate::StoreFormat),
    /// To `StoreFormat`: the node's store has format 1, but only until all members are known to be new as well.
    NewStore,
    /// No longer sent. It keeps the numbers of the variants that follow.
    LogFormat(u16),
    /// To `Capabilities`: the node's capabilities afterwards.
    Capabilities(CapabilityReport),
    /// To `CpuModel`: the name of the model with all of the node's features.
    CpuModel(String),
    /// To `Hosting`.
    Hosting(#[serde(deserialize_with = "control_bytes")] Vec<u8>),
    /// To `AnnotatedView`: the view, and annotations whose encoding the node defines.
    AnnotatedView(Box<View>, #[serde(deserialize_with = "control_bytes")] Vec<u8>),
    /// To `AnnotatedView`, in place of `NoService` if the node has a replica of the service's checkpoint log: the term
    /// and the index at which that ends.
    LogEnd(Term, u64),
}

/// The first frame of a bidirectional stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyRequest {
    /// A request of wire version 4 or earlier.
    Request(Request),
    /// A call.
    Call(ServiceName, Call),
    /// A request about service definitions, answered by `Option<Vec<u8>>`. The node defines the encoding of both.
    Definitions(Vec<u8>),
}

impl From<Request> for AnyRequest {
    fn from(request: Request) -> Self {
        Self::Request(request)
    }
}

impl AnyRequest {
    /// The lane that it belongs on.
    #[must_use]
    pub const fn lane(&self) -> Lane {
        match self {
            Self::Request(request) => request.lane(),
            Self::Call(
                _,
                Call::Probe { .. } | Call::Log | Call::Tunnel { .. } | Call::Client { .. } | Call::Input(_),
            ) => Lane::Forward,
            Self::Call(..) | Self::Definitions(_) => Lane::Control,
        }
    }

    /// The first supported wire version that has it.
    #[must_use]
    pub const fn since(&self) -> u16 {
        match self {
            Self::Call(_, call) => call.since(),
            Self::Request(_) | Self::Definitions(_) => super::WIRE_VERSION_MIN,
        }
    }

    /// Encodes it as a frame.
    ///
    /// # Errors
    /// If it exceeds the frame size of its lane.
    pub fn encode(&self) -> Result<Vec<u8>, FrameError> {
        let bytes_max = self.lane().frame_bytes_max();
        match self {
            Self::Request(request) => encode_frame(request, bytes_max),
            Self::Call(service, call) => encode_frame(&(CALL_TAG, service, call), bytes_max),
            Self::Definitions(bytes) => encode_frame(&(DEFINITIONS_TAG, bytes), bytes_max),
        }
    }

    /// Decodes the body of a frame.
    ///
    /// # Errors
    /// If it is not exactly one request or call.
    pub fn decode(body: &[u8], bytes_max: usize) -> Result<Self, FrameError> {
        match body.get(ENVELOPE_BYTES) {
            Some(&CALL_TAG) => {
                decode_frame(body, bytes_max).map(|(_, service, call): (u8, _, _)| Self::Call(service, call))
            }
            Some(&DEFINITIONS_TAG) => {
                decode_frame(body, bytes_max).map(|(_, bytes): (u8, _)| Self::Definitions(bytes))
            }
            _ => decode_frame(body, bytes_max).map(Self::Request),
        }
    }
}
