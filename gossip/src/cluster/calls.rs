//! Sends the calls of wire version 5 to a peer.

use std::num::NonZeroU16;
use std::time::Duration;

use sustain_proto::wire::{AnyRequest, Call, Lane, Reply};
use sustain_proto::{NodeId, ServiceName};

use crate::cluster::Cluster;
use crate::error::RequestError;
use crate::net::exchange::Exchange;
use crate::net::forward::{self, ForwardStream};

impl Cluster {
    /// As [`Cluster::forward`], for a health probe. A peer with wire version 4 sees an ordinary client.
    ///
    /// # Errors
    /// As for [`Cluster::forward`].
    pub async fn forward_probe(
        &self,
        to: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
    ) -> Result<ForwardStream, RequestError> {
        let request = AnyRequest::Call(service.clone(), Call::Probe { guest_port });
        match self.until_stopped(forward::open(&self.member, Exchange { to, what: "a probe" }, request)).await
        {
            Err(RequestError::Unspoken { .. }) => self.forward(to, service, guest_port).await,
            outcome => outcome,
        }
    }

    /// Sends a call on the control lane and waits for the reply.
    ///
    /// # Errors
    /// The peer is unknown or unreachable, speaks an older wire version, or does not reply in time.
    pub async fn call(
        &self,
        to: NodeId,
        service: ServiceName,
        call: Call,
        timeout: Duration,
    ) -> Result<Reply, RequestError> {
        let (member, request) = (&self.member, AnyRequest::Call(service, call));
        let exchange = Exchange { to, what: "a call about a service" };
        if request.lane() != Lane::Control {
            return Err(RequestError::Raw { what: exchange.what });
        }
        let work = async {
            let (mut send, mut receive) = exchange.open_any(member, &request).await?;
            // Fails only on a stream that is finished already.
            let _ = send.finish();
            exchange.read(member, &mut receive, Lane::Control.frame_bytes_max()).await
        };
        self.until_stopped(exchange.within(timeout, work)).await
    }
}
