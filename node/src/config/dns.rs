//! The DNS zone that a node serves.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The table `dns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct DnsConfig {
    /// The UDP address to listen on.
    pub listen: SocketAddr,
    /// The zone, which contains a name for each service and node.
    pub zone: String,
}

impl DnsConfig {
    /// Checks that the zone is a valid domain name.
    pub(super) fn check(&self) -> Result<(), String> {
        let is_name = simple_dns::Name::new(&self.zone).is_ok_and(|name| name.is_valid_hostname());
        if is_name { Ok(()) } else { Err(format!("`dns`: zone `{}` is not a domain name", self.zone)) }
    }
}
