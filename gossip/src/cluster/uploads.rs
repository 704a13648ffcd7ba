//! What uploads into a guest need from the cluster.

use sustain_mesh::error::RequestError;
use sustain_mesh::net::exchange::Exchange;
use sustain_mesh::net::forward;
use sustain_mesh::net::forward::ForwardStream;
use sustain_proto::wire::{AnyRequest, Call};
use sustain_proto::{InputPart, NodeId, ServiceName};

use super::Cluster;

impl Cluster {
    /// Opens the stream for a part of an upload. Its bytes go after those of clients.
    ///
    /// # Errors
    /// The peer is unknown or unreachable, speaks an older wire version, or refuses.
    pub async fn open_input(
        &self,
        to: NodeId,
        service: ServiceName,
        part: InputPart,
    ) -> Result<ForwardStream, RequestError> {
        let exchange = Exchange { to, what: "an upload" };
        let open = forward::open(&self.layers.net, exchange, AnyRequest::Call(service, Call::Input(part)));
        self.until_stopped(open).await.inspect(ForwardStream::defer)
    }
}
