//! The keys of a node's configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_failover::Timing;
use sustain_proto::address::Address;
use sustain_proto::{Details, NodeId, ServiceName};
use sustain_vmdriver::Reach;

use super::defaults::{Defaults, Omitted, Record};
use super::{
    Consent, DnsConfig, Hostname, OverlayConfig, ScrubConfig, ServiceConfig, ServiceOptions, ServiceSettings,
    ShareConfig, VmOptions,
};

/// The configuration of a node.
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
    #[serde(
        default,
        deserialize_with = "super::timing::deserialize",
        skip_serializing_if = "Timing::is_usual"
    )]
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
    /// A program, with its leading arguments, that is told of failovers, conflicts and lost protection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notify: Vec<String>,
    /// Further names, such as a proxy's, under which the HTTP port answers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub http_names: Vec<Hostname>,
    /// What services that are defined in the cluster may do on this host.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<Consent>,
    /// The IP address on which those services accept clients. See [`Config::service_address`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_address: Option<IpAddr>,
    /// The ports, TCP and UDP, on which a node without the cluster's secret accepts those services' clients.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub public_entry: BTreeSet<NonZeroU16>,
    /// The interface through which those services' guests may join this host's LAN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan_interface: Option<String>,
    /// Further addresses and host names at which this node is reached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Address>,
    /// Whether this node's address in `nodes` is that of a router which forwards no port to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// Whether this node relays packets between members that have no direct path. It does by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<bool>,
    /// Nodes of the cluster, including this one. Further nodes are known from the roster.
    pub nodes: Vec<NodeConfig>,
    /// The services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceConfig>,
    /// The keys of those services that their definitions store in tables of their own.
    #[serde(skip)]
    pub(crate) service_keys: BTreeMap<ServiceName, ServiceKeys>,
    /// The defaults of those services in the file that do not name theirs.
    #[serde(skip)]
    pub(crate) recorded_defaults: Record,
    /// The entries of `nodes` whose address is a host name. They have a placeholder there.
    #[serde(skip)]
    pub(crate) host_names: BTreeMap<NodeId, Address>,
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
            notify: Vec::new(),
            http_names: Vec::new(),
            allow: BTreeSet::new(),
            service_address: None,
            public_entry: BTreeSet::new(),
            lan_interface: None,
            addresses: Vec::new(),
            behind_nat: false,
            relay: None,
            nodes,
            services: Vec::new(),
            service_keys: BTreeMap::new(),
            recorded_defaults: Record::new(),
            host_names: BTreeMap::new(),
        }
    }

    /// Whether this node votes without storing snapshots.
    pub(crate) fn is_witness(&self) -> bool {
        self.own().is_some_and(|own| sustain_gossip::is_witness(&own.domain))
    }

    /// The services in the file, each with its defaults.
    #[must_use]
    pub fn file_services(&self) -> Vec<ServiceSettings> {
        let settings = |config: &ServiceConfig| {
            let recorded = self.recorded_defaults.get(&config.name).copied();
            let defaults = self.written_defaults(&config.name).or(recorded);
            self.file_service(config, defaults.unwrap_or(Defaults::Current))
        };
        self.services.iter().map(settings).collect()
    }

    /// A service in the file, as it is with these defaults.
    pub(crate) fn file_service(&self, config: &ServiceConfig, defaults: Defaults) -> ServiceSettings {
        let ServiceKeys { options, hardware, omitted } =
            self.service_keys.get(&config.name).cloned().unwrap_or_default();
        let mut service = ServiceSettings { options, hardware, ..config.clone().into() };
        match defaults {
            // The settings are then exactly those that release 0.4 offers to a joining node, and exports.
            Defaults::Former => service.options.defaults = None,
            Defaults::Current => {
                service.apply_current_defaults(omitted);
                service.reach = self.reach();
            }
        }
        service
    }

    /// What this node lets guests reach besides the Internet.
    pub(crate) fn reach(&self) -> Reach {
        let allow = &self.allow;
        Reach { host: allow.contains(&Consent::OutboundHost), lan: allow.contains(&Consent::OutboundLan) }
    }

    /// The IP address on which created services accept clients: `service-address`, or else all of the host's
    /// addresses. A node whose cluster address is on loopback stays there.
    #[must_use]
    pub fn service_address(&self) -> IpAddr {
        self.service_address.unwrap_or_else(|| match self.own().map(|own| own.address.ip()) {
            Some(own) if own.is_loopback() => own,
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ if self.listen.is_some_and(|listen| listen.is_ipv6()) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        })
    }
}

/// What [`ServiceConfig`] does not tell of a service's table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServiceKeys {
    pub(super) options: ServiceOptions,
    pub(super) hardware: VmOptions,
    pub(super) omitted: Omitted,
}
