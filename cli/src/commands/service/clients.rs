//! The options that determine what a service learns about its clients, and how many it has.

use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use clap::Args;
use serde::Serialize;
use sustain_node::config::{ClientAddresses, ServiceSettings};
use sustain_node::operations::Failure;

use super::options::assign;

const CONNECTIONS: RangeInclusive<i64> = 1..=ServiceSettings::CONNECTIONS_MAX as i64;

fn guest_port(text: &str) -> Result<NonZeroU16, &'static str> {
    text.parse().map_err(|_| "expected the number of a TCP port in the guest, such as 25")
}

/// Options of `service add`, `create` and `set`.
#[derive(Debug, Clone, Args, Serialize)]
pub(super) struct ClientArgs {
    /// Source address of clients in the VM: real, or hidden behind 10.0.2.2
    ///
    /// The default for a VM is real. The command driver cannot have that, so it needs hidden, or --proxy-protocol for
    /// each port. See docs/guide/clients.md.
    #[arg(long, value_name = "MODE")]
    client_addresses: Option<ClientAddresses>,

    /// Start connections to this TCP port of the guest with a PROXY protocol header (can be repeated)
    ///
    /// The header, of version 1, has the client's address. The server must be configured to expect it.
    #[arg(long, value_name = "GUEST", value_parser = guest_port)]
    #[serde(skip)]
    proxy_protocol: Vec<NonZeroU16>,

    /// Let public entry nodes pass clients from the Internet to the service [at creation: false]
    ///
    /// See docs/guide/public-entry.md.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    public: Option<bool>,

    /// Limit on concurrent TCP connections, at most 16384 [at creation: 10000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(CONNECTIONS))]
    max_connections: Option<u32>,
}

impl ClientArgs {
    /// Changes the options that were given.
    pub(super) fn apply(&self, service: &mut ServiceSettings) -> Result<(), Failure> {
        let proxied = &mut service.options.proxy_protocol;
        proxied.extend(&self.proxy_protocol);
        proxied.sort_unstable();
        proxied.dedup();
        assign(service, self)
    }
}

/// The warning for a service that does not learn the addresses of some clients.
pub(crate) fn address_warning(service: &ServiceSettings) -> Option<String> {
    let is_partial = !service.options.proxy_protocol.is_empty();
    let clients = if is_partial { "the clients of ports without proxy-protocol" } else { "all clients" };
    service.hides_addresses().then(|| hidden_warning(clients, service.vm.is_some()))
}

/// Says that the addresses of `clients` are hidden, and names the remedies.
pub(crate) fn hidden_warning(clients: &str, is_vm: bool) -> String {
    let (address, remedy) = if is_vm {
        ("10.0.2.2", "set client-addresses to real, or use proxy-protocol")
    } else {
        ("loopback", "use proxy-protocol if the server supports it")
    };
    format!(
        "{clients} appear to the service to come from one local address ({address}): a mail server that trusts that \
         address becomes an open relay, and bans or limits by address affect all clients at once; {remedy} \
         (docs/guide/clients.md)"
    )
}
