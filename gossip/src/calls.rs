//! Sends the calls of wire version 5 to a peer.

use std::time::Duration;

use sustain_proto::wire::{AnyRequest, Call, Lane, Reply};
use sustain_proto::{NodeId, ServiceName};

use crate::cluster::Cluster;
use crate::error::RequestError;
use crate::exchange::Exchange;

impl Cluster {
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
        member.tasks.until_stopped(exchange.within(timeout, work)).await.unwrap_or(Err(RequestError::Stopped))
    }
}
