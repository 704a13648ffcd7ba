//! The complete settings of a node. [`Config`] has public fields, so it cannot gain any. [`NodeSettings`] wraps it,
//! dereferences to it, and adds the newer keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::ops::Deref;

use serde::{Deserialize, Serialize};
use sustain_proto::address::Address;
use sustain_proto::{NodeId, ServiceName};
use sustain_vmdriver::Reach;

use super::defaults::{Defaults, Omitted, Record};
use super::{
    Config, Consent, DnsRecords, Hostname, ServiceConfig, ServiceOptions, ServiceSettings, VmOptions,
};

/// Everything in a node's configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSettings {
    /// The keys that [`Config`] has.
    pub config: Config,
    /// The other top-level keys.
    pub options: NodeOptions,
    /// The other keys of the services in the file.
    pub(super) service_keys: BTreeMap<ServiceName, ServiceKeys>,
    /// The defaults of those services in the file that do not name theirs.
    pub(crate) recorded_defaults: Record,
    /// The entries of `nodes` whose address is a host name. In `config` they have a placeholder.
    pub(super) host_names: BTreeMap<NodeId, Address>,
    /// The other keys of the table `dns`.
    pub(crate) dns_records: DnsRecords,
}

/// What [`ServiceConfig`] does not tell of a service's table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServiceKeys {
    pub(super) options: ServiceOptions,
    pub(super) hardware: VmOptions,
    pub(super) omitted: Omitted,
}

/// The top-level keys that [`Config`] lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// A program, with its leading arguments, that is told of failovers, conflicts and lost protection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notify: Vec<String>,
    /// Further names, such as a proxy's, under which the HTTP port answers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub http_names: Vec<Hostname>,
    /// What services that are defined in the cluster may do on this host.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<Consent>,
    /// The IP address on which those services accept clients. See [`NodeSettings::service_address`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_address: Option<IpAddr>,
    /// The ports, TCP and UDP, on which a node without the cluster's secret accepts those services' clients.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub public_entry: BTreeSet<NonZeroU16>,
    /// The interface through which those services' guests may join this host's LAN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lan_interface: Option<String>,
    /// Further addresses and host names at which this node is reached.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Address>,
    /// Whether this node's address in `nodes` is that of a router which forwards no port to it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// Whether this node relays packets between members that have no direct path. It does by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relay: Option<bool>,
}

impl NodeOptions {
    pub(super) const KEYS: &[&str] = &[
        "notify",
        "http-names",
        "allow",
        "service-address",
        "public-entry",
        "lan-interface",
        "addresses",
        "behind-nat",
        "relay",
    ];
}

impl NodeSettings {
    /// Whether this node votes without storing snapshots.
    pub(crate) fn is_witness(&self) -> bool {
        self.own().is_some_and(|own| sustain_gossip::internal::is_witness(&own.domain))
    }

    /// The services in the file, each with its defaults.
    #[must_use]
    pub fn file_services(&self) -> Vec<ServiceSettings> {
        let settings = |config: &ServiceConfig| {
            let recorded = self.recorded_defaults.get(&config.name).copied();
            let defaults = self.written_defaults(&config.name).or(recorded);
            self.file_service(config, defaults.unwrap_or(Defaults::Current))
        };
        self.config.services.iter().map(settings).collect()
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
        let allow = &self.options.allow;
        Reach { host: allow.contains(&Consent::OutboundHost), lan: allow.contains(&Consent::OutboundLan) }
    }

    /// The IP address on which created services accept clients: `service-address`, or else all of the host's
    /// addresses. A node whose cluster address is on loopback stays there.
    #[must_use]
    pub fn service_address(&self) -> IpAddr {
        self.options.service_address.unwrap_or_else(|| match self.own().map(|own| own.address.ip()) {
            Some(own) if own.is_loopback() => own,
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ if self.listen.is_some_and(|listen| listen.is_ipv6()) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        })
    }
}

impl From<Config> for NodeSettings {
    fn from(config: Config) -> Self {
        let (options, service_keys, recorded_defaults, host_names, dns_records) = Default::default();
        Self { config, options, service_keys, recorded_defaults, host_names, dns_records }
    }
}

impl Deref for NodeSettings {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}
