//! The options of the commands that set up a node, and their defaults.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use clap::{Args, ValueEnum};
use sustain_node::config::Consent;
use sustain_node::exit;
use sustain_node::operations::Failure;

/// Default UDP port for cluster traffic.
pub(crate) const PORT: u16 = 7411;

/// Default address of the status page. It is local, because the page has no authentication.
const HTTP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// Settings of an installed node. The command must have an argument `dir`, which selects not to install one.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeOptions {
    /// Address of the status page and metrics, which need no password, or `off` [default: 127.0.0.1:7480]
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_http, conflicts_with = "dir")]
    http: Option<Http>,

    /// Let the cluster's services use this on this machine (can be repeated) [default: nothing]
    ///
    /// `outbound` lets guests connect to the Internet, `outbound-host` also to this machine, and `outbound-lan` also to
    /// its network. `hooks`, `command-driver` and `command-probes` let a service run programs on it.
    #[arg(long, value_name = "WHAT", value_delimiter = ',', conflicts_with = "dir")]
    allow: Vec<Allowed>,
}

#[derive(Debug, Clone, Copy)]
enum Http {
    Off,
    At(SocketAddr),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Allowed {
    Outbound,
    Hooks,
    CommandDriver,
    CommandProbes,
    OutboundHost,
    OutboundLan,
}

impl Allowed {
    pub(crate) const fn consent(self) -> Consent {
        match self {
            Self::Outbound => Consent::Outbound,
            Self::OutboundHost => Consent::OutboundHost,
            Self::OutboundLan => Consent::OutboundLan,
            Self::Hooks => Consent::Hooks,
            Self::CommandDriver => Consent::CommandDriver,
            Self::CommandProbes => Consent::CommandProbes,
        }
    }
}

impl NodeOptions {
    pub(super) fn http(&self) -> Option<SocketAddr> {
        match self.http {
            None => Some(HTTP),
            Some(Http::At(address)) => Some(address),
            Some(Http::Off) => None,
        }
    }

    pub(crate) fn allowed(&self) -> BTreeSet<Consent> {
        self.allow.iter().map(|allowed| allowed.consent()).collect()
    }
}

fn parse_http(text: &str) -> Result<Http, String> {
    match with_port(text, HTTP.port()) {
        _ if text == "off" => Ok(Http::Off),
        Some(address) if address.port() != 0 => Ok(Http::At(address)),
        _ => Err("expected `off`, or an IP address with an optional port from 1 to 65535".to_owned()),
    }
}

/// Parses a cluster address with an optional port.
pub(crate) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    with_port(text, PORT).ok_or_else(|| "expected an IP address with an optional port".to_owned())
}

fn with_port(text: &str, port: u16) -> Option<SocketAddr> {
    text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, port)))
}

/// The source address of the default route. Connecting a UDP socket looks the route up, and sends nothing.
pub(super) fn default_address() -> Result<IpAddr, Failure> {
    // These destinations are reserved for documentation (RFC 5737, RFC 3849), so no other route should match.
    let families: [(IpAddr, IpAddr); 2] = [
        (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(203, 0, 113, 1).into()),
        (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()),
    ];
    let source = |(any, destination): (IpAddr, IpAddr)| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((destination, PORT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    families.into_iter().find_map(source).ok_or_else(|| {
        Failure::new(exit::USAGE, "cannot choose an address: this machine has no default route")
            .with_hint("give the address at which the other machines reach this one with --address HOST")
    })
}

/// The default name of a node.
pub(crate) fn machine_name() -> Result<String, Failure> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => Err(Failure::new(exit::USAGE, "this machine has no host name")
            .with_hint("name the node with --name NAME")),
        name => Ok(name.to_owned()),
    }
}
