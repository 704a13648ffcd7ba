//! The requesting side of a request.

use std::future::Future;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use serde::de::DeserializeOwned;
use sustain_proto::NodeId;
use sustain_proto::wire::{AnyRequest, Call, Request, Response};

use crate::error::RequestError;
use crate::net::Net;
use crate::net::channel::Channel;
use crate::net::frames::{self, StreamError};
use crate::net::peer_score::Violation;
use crate::net::protocol;

/// The name of a request in error messages.
pub fn name(request: &Request) -> &'static str {
    match request {
        Request::Poll { .. } => "a poll",
        Request::Roster { .. } => "a roster query",
        Request::Claim { .. } => "a claim",
        Request::Snapshots { .. } => "a snapshot query",
        Request::GetManifest { .. } => "a manifest request",
        Request::HavePacks { .. } => "a pack query",
        Request::GetPack { .. } => "a pack request",
        Request::GetGroups { .. } => "a group list request",
        Request::GetRanges { .. } => "a range request",
        Request::Ask(_) => "a part request",
        Request::HaveFragments { .. } => "a fragment query",
        Request::GetSheets { .. } => "a fragment manifest request",
        Request::Favour { .. } => "a takeover request",
        Request::Move { .. } => "a handover request",
        Request::Forks { .. } => "a fork query",
        Request::Mark { .. } => "a mark query",
        Request::Copy { .. } => "a request to start or stop a copy",
        Request::Renamed { .. } => "a query for a former snapshot id",
        Request::Connect { .. } => "a service connection",
    }
}

/// The peer and the name of a request in progress, for building errors.
#[derive(Clone, Copy)]
pub struct Exchange {
    pub to: NodeId,
    pub what: &'static str,
}

impl Exchange {
    pub fn new(to: NodeId, request: &Request) -> Self {
        Self { to, what: name(request) }
    }

    /// Runs `work` with a timeout, which the round-trip time extends.
    pub async fn within<T>(
        self,
        net: &Net,
        limit: Duration,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let limit = net.reachability.extend(limit);
        match tokio::time::timeout(limit, work).await {
            Ok(result) => result,
            Err(_) => {
                let timeout_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
                Err(RequestError::Timeout { node: self.to, what: self.what, timeout_ms })
            }
        }
    }

    /// Opens a stream and writes a call, or a request whose limits were checked.
    pub async fn open(
        self,
        net: &Net,
        request: &AnyRequest,
    ) -> Result<(SendStream, RecvStream), RequestError> {
        let unsendable = |source| RequestError::Unsendable { what: self.what, source };
        let frame = request.encode().map_err(|error| unsendable(Box::new(error)))?;
        let channel = match request {
            AnyRequest::Call(_, Call::Log) if net.links.has_log_channel(self.to) => Channel::Logs,
            _ => request.lane().into(),
        };
        let connection = net.links.get(self.to, channel).await?;
        let version = protocol::version(&connection);
        if request.since() > version {
            return Err(RequestError::Unspoken { node: self.to, what: self.what, version });
        }
        net.count_request();
        let (mut send, receive) =
            connection.open_bi().await.map_err(|error| self.broken(error.to_string()))?;
        match send.write_all(&frame).await {
            Ok(()) => Ok((send, receive)),
            Err(error) => Err(self.broken(sustain_base::error_chain(&StreamError::from(error)))),
        }
    }

    /// Reads one frame of the response. A malformed frame counts as a violation.
    pub async fn read<T: DeserializeOwned>(
        self,
        net: &Net,
        receive: &mut RecvStream,
        frame_bytes_max: usize,
    ) -> Result<T, RequestError> {
        frames::read(receive, frame_bytes_max).await.map_err(|error| match error {
            StreamError::Frame(error) => {
                Violation::of_frame(&error).into_iter().for_each(|what| net.misbehaved(self.to, what));
                self.improper(error.to_string())
            }
            error => self.broken(sustain_base::error_chain(&error)),
        })
    }

    /// Reads the response. A refusal becomes an error, and a response beyond the protocol's limits counts as a
    /// violation.
    pub async fn answer(
        self,
        net: &Net,
        receive: &mut RecvStream,
        frame_bytes_max: usize,
    ) -> Result<Response, RequestError> {
        let response: Response = self.read(net, receive, frame_bytes_max).await?;
        response.check().map_err(|error| {
            net.misbehaved(self.to, Violation::Limit);
            self.improper(error.to_string())
        })?;
        match response {
            Response::Refused { reason } => {
                Err(RequestError::Refused { node: self.to, what: self.what, reason })
            }
            response => Ok(response),
        }
    }

    pub(crate) fn broken(self, reason: String) -> RequestError {
        RequestError::Broken { node: self.to, what: self.what, reason }
    }

    /// Records that the response has the wrong type, and returns the error.
    pub fn unexpected_response(self, net: &Net) -> RequestError {
        net.misbehaved(self.to, Violation::Improper);
        self.improper("unexpected response type")
    }

    /// The error for a response that does not match the request.
    pub fn improper(self, reason: impl Into<String>) -> RequestError {
        RequestError::Improper { node: self.to, what: self.what, reason: reason.into() }
    }
}

impl Net {
    /// Sends a request and waits for a response that carries no raw bytes.
    pub async fn request(
        &self,
        to: NodeId,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, RequestError> {
        let (response, mut receive) = self.request_stream(to, request, limit).await?;
        frames::take_end(&mut receive).await;
        Ok(response)
    }

    /// Sends a request and waits for its response. Any raw bytes that follow the response are in the returned stream.
    pub async fn request_stream(
        &self,
        to: NodeId,
        request: &Request,
        limit: Duration,
    ) -> Result<(Response, RecvStream), RequestError> {
        let exchange = Exchange::new(to, request);
        let work = async {
            request
                .check()
                .map_err(|error| RequestError::Unsendable { what: exchange.what, source: Box::new(error) })?;
            let (mut send, mut receive) = exchange.open(self, &request.clone().into()).await?;
            // Fails only if the stream is already finished.
            let _ = send.finish();
            let response = exchange.answer(self, &mut receive, request.lane().frame_bytes_max()).await?;
            Ok((response, receive))
        };
        exchange.within(self, limit, work).await
    }

    /// Sends an idempotent request. Load or packet loss can break the connection to a live peer, so the request is
    /// retried once if the peer still answers probes.
    pub async fn query(&self, to: NodeId, request: &Request) -> Result<Response, RequestError> {
        let first = self.request(to, request, self.request_timeout()).await;
        let has_failed = matches!(first, Err(RequestError::Unreachable { .. } | RequestError::Broken { .. }));
        let pause = self.links.pause(to, request.lane());
        // A longer delay means that the peer is banned.
        if !has_failed
            || !self.reachability.reachable(&to)
            || pause.as_millis() > self.tuning.retry_ms_max.into()
        {
            return first;
        }
        tokio::time::sleep(pause).await;
        self.request(to, request, self.request_timeout()).await
    }
}
