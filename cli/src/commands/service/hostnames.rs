//! The options with which created services share ports.

use std::net::SocketAddr;
use std::num::NonZeroU16;

use clap::Args;
use sustain_node::config::{Hostname, ServiceSettings};
use sustain_node::operations::Failure;
use sustain_node::{exit, shared_ports};

/// Options of `service create` and `set`.
#[derive(Debug, Args)]
pub(super) struct HostnameArgs {
    /// Share the forwarded host ports 80 and 443, and receive the clients that ask for this name (can be repeated)
    ///
    /// Nodes read the name from TLS or HTTP. `*.example.org` matches all names below example.org, and `*` whatever no
    /// other hostname matches. See docs/guide/clients.md.
    #[arg(long = "hostname", value_name = "NAME")]
    hostnames: Vec<Hostname>,

    /// Share this forwarded host port by hostname, in place of 80 and 443 or an earlier list (can be repeated)
    #[arg(long = "shared-port", value_name = "HOST", value_parser = host_port)]
    shared_ports: Vec<NonZeroU16>,
}

fn host_port(text: &str) -> Result<NonZeroU16, &'static str> {
    text.parse().map_err(|_| "expected the number of a TCP port on the nodes, such as 8443")
}

impl HostnameArgs {
    /// Adds the hostnames, and replaces the shared ports if any were given.
    pub(super) fn apply(&self, service: &mut ServiceSettings) {
        let options = &mut service.options;
        options.hostnames.extend_from_slice(&self.hostnames);
        options.hostnames.sort_unstable();
        options.hostnames.dedup();
        if !self.shared_ports.is_empty() {
            options.shared_ports.clone_from(&self.shared_ports);
            options.shared_ports.sort_unstable();
            options.shared_ports.dedup();
        }
    }
}

/// Removes hostnames. A service that loses its last one no longer shares its ports.
pub(super) fn remove(service: &mut ServiceSettings, removed: &[Hostname]) -> Result<(), Failure> {
    if let Some(unknown) = removed.iter().find(|name| !service.options.hostnames.contains(name)) {
        return Err(Failure::new(exit::USAGE, format!("{} has no hostname {unknown}", service.name))
            .with_hint("`snapctl service ls` lists the hostnames"));
    }
    service.options.hostnames.retain(|name| !removed.contains(name));
    if !removed.is_empty() && service.options.hostnames.is_empty() {
        service.options.shared_ports.clear();
    }
    Ok(())
}

/// Whether this TCP address leads to the service only for its hostnames.
pub(super) fn is_shared(service: &ServiceSettings, listen: SocketAddr) -> bool {
    shared_ports(service).iter().any(|port| port.get() == listen.port())
}
