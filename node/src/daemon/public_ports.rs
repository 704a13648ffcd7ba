//! The optional HTTP and DNS ports, which require no authentication.

use std::sync::Arc;

use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::error::DaemonError;
use crate::api::admin::AdminState;
use crate::api::{dns, http};
use crate::config::Config;
use crate::daemon::bind_error;

/// The ports, bound before anything starts.
pub(crate) struct PublicPorts {
    http: Option<TcpListener>,
    dns: Option<(UdpSocket, Option<TcpListener>)>,
}

impl PublicPorts {
    /// # Errors
    /// If a port cannot be bound.
    pub(crate) async fn bind(config: &Config) -> Result<Self, DaemonError> {
        let mut ports = Self { http: None, dns: None };
        if let Some(address) = config.http {
            let bound = TcpListener::bind(address).await;
            ports.http = Some(bound.map_err(bind_error("listen on", format!("{address} for HTTP")))?);
        }
        if let Some(address) = config.dns.as_ref().map(|dns| dns.listen) {
            let bound = UdpSocket::bind(address).await;
            let socket = bound.map_err(bind_error("listen on", format!("{address} for DNS")))?;
            // Earlier releases did not use the TCP port, so a node must still start if that is taken.
            let listener = TcpListener::bind(address).await.inspect_err(|error| {
                tracing::warn!(%address, %error, "cannot listen for DNS over TCP; serving UDP only");
            });
            ports.dns = Some((socket, listener.ok()));
        }
        Ok(ports)
    }

    /// Serves until cancelled.
    pub(crate) fn serve(self, state: &Arc<AdminState>, tasks: &TaskTracker, cancel: &CancellationToken) {
        if let Some(listener) = self.http {
            tasks.spawn(http::serve(listener, state.clone(), cancel.clone()));
        }
        if let Some((socket, listener)) = self.dns {
            tasks.spawn(dns::serve(socket, listener, state.clone(), cancel.clone()));
        }
    }
}
