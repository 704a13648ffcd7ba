//! Turns `--address` and `--listen` into the addresses of a new node.

use std::net::{Ipv6Addr, SocketAddr};

use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::address::Address;
use sustain_proto::limits::{NODE_ADDRESSES_MAX, NODE_HOST_NAMES_MAX};

use super::options::{PORT, default_address};
use crate::client::runtime;
use crate::output::Output;

/// Parses an IP address or a host name, with an optional port.
pub(crate) fn parse_host(text: &str) -> Result<Address, String> {
    Address::parse(text, Some(PORT)).map_err(|error| error.to_string())
}

/// The addresses that the operator gave.
pub(crate) struct Addresses {
    /// The first, as an IP address for the roster. `None` if there is none, or if it is a name that does not resolve.
    pub(crate) first: Option<SocketAddr>,
    /// The rest, for the key `addresses`.
    pub(crate) further: Vec<Address>,
    /// The port to listen on.
    pub(crate) port: u16,
    listen: Option<SocketAddr>,
}

impl Addresses {
    pub(crate) fn new(
        given: &[Address],
        listen: Option<SocketAddr>,
        default_port: u16,
        output: &Output,
    ) -> Result<Self, Failure> {
        let runtime = runtime(&mut tokio::runtime::Builder::new_current_thread())?;
        let resolve =
            |address: &Address| runtime.block_on(sustain_node::first_ip(std::slice::from_ref(address)));
        let resolved: Vec<_> = given.iter().take(NODE_ADDRESSES_MAX).map(resolve).collect();
        // A lookup that has timed out may still be running.
        runtime.shutdown_background();
        for (name, _) in given.iter().zip(&resolved).filter(|(_, ip)| ip.is_none()) {
            output.message(&format!(
                "warning: {name} does not resolve here to an address that other machines can use"
            ));
        }
        for warning in given.iter().filter_map(|address| crate::families::warning(listen?, address.ip()?)) {
            output.message(&format!("warning: {warning}"));
        }
        let first = resolved.first().copied().flatten();
        let further: Vec<Address> =
            given.iter().filter(|it| first.is_none() || it.ip() != first).cloned().collect();
        let names = given.iter().filter(|address| address.ip().is_none()).count();
        if further.len() >= NODE_ADDRESSES_MAX || names > NODE_HOST_NAMES_MAX {
            let what = format!(
                "too many addresses: a node has at most {NODE_ADDRESSES_MAX}, of which {NODE_HOST_NAMES_MAX} may be \
                 host names; a name in the first place counts twice"
            );
            return Err(Failure::new(exit::USAGE, what)
                .with_hint("the node announces the addresses of its interfaces by itself"));
        }
        let port = listen.map(|it| it.port()).or(given.first().map(Address::port)).unwrap_or(default_port);
        Ok(Self { first, further, port, listen })
    }

    /// The address of a cluster's first node.
    pub(crate) fn first_or_default(&self) -> Result<SocketAddr, Failure> {
        self.first.map_or_else(|| default_address().map(|ip| SocketAddr::new(ip, self.port)), Ok)
    }

    /// The value of `listen` for a node with this address, beside the other members.
    pub(crate) fn listen(&self, address: SocketAddr, others: &[SocketAddr]) -> Option<SocketAddr> {
        self.listen.or_else(|| sustain_node::default_listen(address, self.port, others))
    }

    /// Fails if the node could not listen.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let all = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), self.port);
        let is_free = |address: &SocketAddr| sustain_gossip::bind(*address).is_ok();
        let listen = self.listen.or(self.first.filter(is_free)).unwrap_or(all);
        sustain_gossip::bind(listen).map(drop).map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot listen on UDP {listen}: {error}"))
                .with_hint("give an address of this machine and a free port with --listen")
        })
    }
}
