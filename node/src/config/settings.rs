//! The complete settings of a node and of a service.
//!
//! [`Config`], [`ServiceConfig`] and [`VmConfig`](super::VmConfig) have public fields, so they cannot gain any. The
//! types here wrap them, dereference to them, and add the newer keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::ops::Deref;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::address::Address;
use sustain_proto::{NodeId, ServiceName};
use sustain_vmdriver::{Firmware, Reach};

use super::{
    Bytes, ClientAddresses, Config, Consent, DnsRecords, DurabilityMode, Duration, ServiceConfig, UdpForward,
};
use crate::limits;

/// Everything in a node's configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSettings {
    /// The keys that [`Config`] has.
    pub config: Config,
    /// The other top-level keys.
    pub options: NodeOptions,
    /// The other keys of the services in the file.
    pub(super) service_options: BTreeMap<ServiceName, (ServiceOptions, VmOptions)>,
    /// The entries of `nodes` whose address is a host name. In `config` they have a placeholder.
    pub(super) host_names: BTreeMap<NodeId, Address>,
    /// The other keys of the table `dns`.
    pub(crate) dns_records: DnsRecords,
}

/// The top-level keys that [`Config`] lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// A program, with its leading arguments, that is told of failovers, conflicts and lost protection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notify: Vec<String>,
    /// What services that are defined in the cluster may do on this host.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allow: BTreeSet<Consent>,
    /// The IP address on which those services accept clients. See [`NodeSettings::service_address`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_address: Option<IpAddr>,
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
    pub(super) const KEYS: &[&str] =
        &["notify", "allow", "service-address", "addresses", "behind-nat", "relay"];
}

impl NodeSettings {
    /// The services in the file.
    #[must_use]
    pub fn file_services(&self) -> Vec<ServiceSettings> {
        let settings = |config: &ServiceConfig| {
            let (options, hardware) = self.service_options.get(&config.name).cloned().unwrap_or_default();
            ServiceSettings { options, hardware, ..config.clone().into() }
        };
        self.config.services.iter().map(settings).collect()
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
        let (options, service_options, host_names, dns_records) = Default::default();
        Self { config, options, service_options, host_names, dns_records }
    }
}

impl Deref for NodeSettings {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

/// Everything that a node knows about how to run a service, from its file or from the cluster's definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServiceSettings {
    /// The keys that [`ServiceConfig`] has.
    pub config: ServiceConfig,
    /// The other keys of the service's table.
    pub options: ServiceOptions,
    /// The other keys of its table `vm`.
    pub hardware: VmOptions,
    /// Whether `snapctl service create` made it. Its boot files then exist only on the first node, until the first
    /// snapshot is durable, and its snapshots contain them.
    pub is_created: bool,
    /// Whether `tolerance` is only an upper bound, which is lowered while too few nodes are reachable.
    pub adapts_tolerance: bool,
    /// What this node lets the guest of a created service reach besides the Internet.
    #[serde(skip)]
    pub(crate) reach: Reach,
}

impl From<ServiceConfig> for ServiceSettings {
    fn from(config: ServiceConfig) -> Self {
        let (options, hardware, reach) = Default::default();
        Self { config, options, hardware, is_created: false, adapts_tolerance: false, reach }
    }
}

impl Deref for ServiceSettings {
    type Target = ServiceConfig;

    fn deref(&self) -> &ServiceConfig {
        &self.config
    }
}

/// The keys of a service that [`ServiceConfig`] lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// Whether fewer than half of the nodes may take the service over without an operator's command. See
    /// [`ServiceSettings::minority_takeover`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minority_takeover: Option<bool>,
    /// The longest time between snapshots while the service is idle. See [`ServiceSettings::idle_interval`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_interval: Option<Duration>,
    /// Whether a durable snapshot must survive the loss of the primary's site. See
    /// [`ServiceSettings::site_durability`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site_durability: Option<bool>,
    /// Whether output waits for replication. See [`ServiceSettings::is_sync`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<DurabilityMode>,
    /// Whether the guest sees its clients' addresses. See [`ServiceSettings::has_real_addresses`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_addresses: Option<ClientAddresses>,
    /// The guest's TCP ports whose connections start with a PROXY protocol header.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol: Vec<NonZeroU16>,
    /// The limit on concurrent TCP connections. See [`ServiceSettings::max_connections`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u32>,
    /// The UDP ports through which clients reach the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub udp_forwards: Vec<UdpForward>,
}

impl ServiceOptions {
    pub(crate) const KEYS: &[&str] = &[
        "minority-takeover",
        "idle-interval",
        "site-durability",
        "durability",
        "client-addresses",
        "proxy-protocol",
        "max-connections",
        "udp-forwards",
    ];
}

impl ServiceSettings {
    /// Whether fewer than half of the nodes may take over by themselves. By default they may, except for a created
    /// service of type 1 without a merge helper, whose two branches could not be reconciled. In synchronous mode they
    /// never may.
    #[must_use]
    pub fn minority_takeover(&self) -> bool {
        let would_conflict = self.kind == super::ServiceType::Mergeable && self.merge.is_none();
        !self.is_sync() && self.options.minority_takeover.unwrap_or(!(self.is_created && would_conflict))
    }

    /// Whether a snapshot is durable only if it survives the loss of the primary's failure domain, provided that the
    /// cluster has a member outside it. By default that is so for created services.
    #[must_use]
    pub fn site_durability(&self) -> bool {
        self.options.site_durability.unwrap_or(self.is_created)
    }

    /// The longest time between snapshots while there is no traffic, disk write or mark. By default that is the
    /// interval, except for a created VM without outbound access: only then does the node see all that the service
    /// does.
    #[must_use]
    pub fn idle_interval(&self) -> Duration {
        let is_observable = self.vm.as_ref().is_some_and(|vm| !vm.outbound);
        let default_ms = if self.is_created && is_observable { limits::IDLE_INTERVAL_MS } else { 0 };
        let idle_ms = self.options.idle_interval.map_or(default_ms, |time| time.as_millis());
        Duration::from_millis(idle_ms.max(self.interval.as_millis()))
    }
}

/// The keys of a VM that [`VmConfig`](super::VmConfig) lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
#[non_exhaustive]
pub struct VmOptions {
    /// The firmware. Defaults to BIOS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// QEMU's CPU model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    /// QEMU's machine type, with its version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The size of the disk, if larger than its image. Without an image, the disk starts empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_size: Option<Bytes>,
    /// A cloud-init seed: an image of a volume labelled `CIDATA`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cloud_init_seed: Option<PathBuf>,
    /// An ISO image in the CD drive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iso: Option<PathBuf>,
    /// Whether a node that cannot restore the saved memory boots from the snapshot's disk instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cold_boot: bool,
}

impl VmOptions {
    pub(super) const KEYS: &[&str] =
        &["firmware", "cpu", "machine", "disk-size", "cloud-init-seed", "iso", "cold-boot"];
}
