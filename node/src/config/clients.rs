//! How clients reach a service: their addresses, UDP ports, the PROXY protocol and the connection limit.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::ServiceSettings;

/// The source address with which a client's connections arrive in the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ClientAddresses {
    /// All clients appear to be the guest's router, 10.0.2.2.
    #[default]
    Hidden,
    /// Each client has its own address.
    Real,
}

impl ClientAddresses {
    /// The name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hidden => "hidden",
            Self::Real => "real",
        }
    }

    /// The value to store. The default is left out, so that a release without the key can read the settings.
    #[must_use]
    pub fn key(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }
}

impl FromStr for ClientAddresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Self::Real, Self::Hidden].into_iter().find(|mode| mode.as_str() == text);
        known.ok_or_else(|| "expected real or hidden".to_owned())
    }
}

impl fmt::Display for ClientAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A UDP port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub struct UdpForward {
    /// The UDP address on which this node receives datagrams. It differs between nodes.
    pub listen: SocketAddr,
    /// The UDP port inside the guest: the same on every node.
    pub guest_port: NonZeroU16,
}

impl UdpForward {
    /// Forwards datagrams from `listen` to `guest_port`.
    #[must_use]
    pub const fn new(listen: SocketAddr, guest_port: NonZeroU16) -> Self {
        Self { listen, guest_port }
    }
}

impl ServiceSettings {
    /// The default of `max-connections`.
    pub const CONNECTIONS_DEFAULT: u32 = 10_000;

    /// The largest value of `max-connections`.
    pub const CONNECTIONS_MAX: u32 = 16_384;

    /// The source address of clients in the guest. By default it is hidden.
    #[must_use]
    pub fn client_addresses(&self) -> ClientAddresses {
        self.options.client_addresses.unwrap_or_default()
    }

    /// Whether the guest sees each client's own address.
    #[must_use]
    pub fn has_real_addresses(&self) -> bool {
        self.client_addresses() == ClientAddresses::Real
    }

    /// The UDP ports through which clients reach the service.
    #[must_use]
    pub fn udp_forwards(&self) -> &[UdpForward] {
        &self.options.udp_forwards
    }

    /// Whether connections to this TCP port of the guest start with a PROXY protocol header.
    #[must_use]
    pub fn uses_proxy_protocol(&self, guest_port: NonZeroU16) -> bool {
        self.options.proxy_protocol.contains(&guest_port)
    }

    /// The number of TCP connections that the service may have at once.
    #[must_use]
    pub fn max_connections(&self) -> usize {
        self.options.max_connections.unwrap_or(Self::CONNECTIONS_DEFAULT) as usize
    }

    /// Whether a setting works only with a gateway.
    #[must_use]
    pub fn needs_gateway(&self) -> bool {
        self.has_real_addresses() || !self.udp_forwards().is_empty()
    }
}
