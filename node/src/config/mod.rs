//! A node's configuration: one TOML file, validated before any socket is bound. Unknown keys are errors.

mod addresses;
mod clients;
pub(crate) mod comparison;
pub(crate) mod compat;
pub(crate) mod compose;
mod consent;
mod created;
pub(crate) mod defaults;
mod dns;
pub(crate) mod drivers;
mod durability;
pub(crate) mod edit;
pub(crate) mod extension;
mod forwards;
pub(crate) mod hostnames;
pub(crate) mod keys;
mod kind;
mod load;
mod network;
mod overlay;
mod probe;
mod read;
mod refusals;
mod rules;
mod scrub;
mod secret;
pub(crate) mod service;
mod settings;
mod share;
mod table;
#[cfg(test)]
mod tests;
mod timing;
pub(crate) mod tracking;
mod units;

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::{Details, NodeId};

pub use clients::{ClientAddresses, UdpForward};
pub use compat::ServiceSettings;
pub use consent::Consent;
pub use created::{BootFile, ServiceSpec, overlap};
pub use defaults::Defaults;
pub use dns::DnsConfig;
pub(crate) use dns::DnsRecords;
pub use durability::DurabilityMode;
pub use edit::{EditError, add_service, add_service_with, give_secret, remove_service, save};
pub use hostnames::Hostname;
pub use kind::{ServiceType, TypeError};
pub use load::{ConfigError, load, load_settings, parse, parse_settings};
pub(crate) use network::Network;
pub use overlay::OverlayConfig;
pub use probe::ProbeConfig;
pub(crate) use rules::Section;
pub use scrub::ScrubConfig;
pub use secret::{SecretError, lacks_secret, load_secrets, replace_secrets, save_secrets};
pub use service::{CommandConfig, DriverKind, Election, ForwardConfig, MergeConfig, ServiceConfig, VmConfig};
pub use settings::{NodeOptions, NodeSettings};
pub use share::ShareConfig;
pub(crate) use table::ResolvedService;
pub use table::{ServiceOptions, VmOptions};
pub use units::{Bytes, Duration, UnitError};

use crate::logic::Timing;

/// The configuration of a node. [`NodeSettings`] has the remaining keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Config {
    /// The cluster's display name.
    pub cluster: String,
    /// This node's name: one of `nodes`.
    pub name: String,
    /// File with this node's key, mode 0600. Relative paths start at the configuration's directory.
    pub key_file: PathBuf,
    /// File with the cluster secret, mode 0600. A node without one only stores encrypted data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// Directory of the snapshot store.
    pub store: PathBuf,
    /// Unix socket of the admin API.
    pub admin_socket: PathBuf,
    /// Directory for runtime files, such as sockets and console logs.
    pub run: PathBuf,
    /// UDP address to listen on. Defaults to this node's address in `nodes`, or to all addresses if the host lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// TCP address of the HTTP API for clients and monitoring. Disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<SocketAddr>,
    /// The DNS zone to serve, and its address. Disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsConfig>,
    /// Timeouts and intervals.
    #[serde(default, deserialize_with = "timing::deserialize", skip_serializing_if = "Timing::is_usual")]
    pub timing: Timing,
    /// The number of neighbours, and the delay before a failed one is replaced.
    #[serde(default)]
    pub overlay: OverlayConfig,
    /// Background verification of the store.
    #[serde(default)]
    pub scrub: ScrubConfig,
    /// Limits on the resources that the node contributes.
    #[serde(default, skip_serializing_if = "ShareConfig::is_unlimited")]
    pub share: ShareConfig,
    /// Nodes of the cluster, including this one. Further nodes are known from the roster.
    pub nodes: Vec<NodeConfig>,
    /// The services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceConfig>,
}

/// A node's entry in `nodes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct NodeConfig {
    /// Its display name.
    pub name: String,
    /// Its ID, which is its public key.
    pub id: NodeId,
    /// Its cluster address (QUIC over UDP).
    pub address: SocketAddr,
    /// Its election priority. Higher wins.
    pub priority: u32,
    /// Its failure domain, shared by nodes that can fail together, such as those of one site or power circuit.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub domain: String,
}

impl NodeConfig {
    /// The details that the node announces to the cluster.
    #[must_use]
    pub fn details(&self) -> Details {
        let Self { name, address, priority, domain, .. } = self.clone();
        Details { name, address, domain, priority }
    }
}

impl Config {
    /// This node's own entry.
    #[must_use]
    pub fn own(&self) -> Option<&NodeConfig> {
        self.nodes.iter().find(|node| node.name == self.name)
    }

    /// The file with the roster, this node's record of the cluster's members. It is next to the key file.
    #[must_use]
    pub fn roster_file(&self) -> PathBuf {
        self.key_file.with_extension("roster")
    }

    /// Returns a configuration without secrets or services, with default settings and file names.
    pub(crate) fn new(cluster: String, name: String, nodes: Vec<NodeConfig>) -> Self {
        Self {
            cluster,
            name,
            key_file: "node.key".into(),
            secret_file: None,
            store: "store".into(),
            admin_socket: "admin.sock".into(),
            run: "run".into(),
            listen: None,
            http: None,
            dns: None,
            timing: Timing::default(),
            overlay: OverlayConfig::default(),
            scrub: ScrubConfig::default(),
            share: ShareConfig::default(),
            nodes,
            services: Vec::new(),
        }
    }
}
