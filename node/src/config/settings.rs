//! A service's settings as they were given, which files and the admin API carry. The accessors apply the defaults.

use std::num::NonZeroU16;
use std::ops::Deref;

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_vmdriver::{MachineSpec, Reach};

use super::comparison::difference;
use super::service::default_service;
use super::{
    ClientAddresses, DurabilityMode, Duration, ServiceConfig, ServiceOptions, ServiceSpec, UdpForward,
    VmOptions,
};

/// Everything that a node knows about how to run a service, from its file or from the cluster's definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Whether the user has named the CPU model of a created service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cpu_chosen: bool,
    /// What this node lets the guest reach besides the Internet.
    #[serde(skip)]
    pub(crate) reach: Reach,
    /// This node's interface for the guest, if that is on the LAN.
    #[serde(skip)]
    pub(crate) lan_interface: Option<String>,
}

impl From<ServiceConfig> for ServiceSettings {
    fn from(config: ServiceConfig) -> Self {
        let (options, hardware, reach) = Default::default();
        Self {
            config,
            options,
            hardware,
            is_created: false,
            adapts_tolerance: false,
            is_cpu_chosen: false,
            reach,
            lan_interface: None,
        }
    }
}

impl Deref for ServiceSettings {
    type Target = ServiceConfig;

    fn deref(&self) -> &ServiceConfig {
        &self.config
    }
}

impl From<ServiceSettings> for ServiceSpec {
    /// Converts the result of [`ServiceSpec::settings`] back.
    fn from(settings: ServiceSettings) -> Self {
        let ServiceSettings { config, options, hardware, adapts_tolerance, is_cpu_chosen, .. } = settings;
        Self { adapts_tolerance, is_cpu_chosen, service: config, options, hardware }
    }
}

impl ServiceSettings {
    /// The specification that the service's driver runs.
    #[must_use]
    pub fn machine(&self) -> MachineSpec {
        super::drivers::machine_of(&self.resolve())
    }

    /// These settings with their defaults named, so that another node's file gives them the same meaning.
    #[must_use]
    pub fn with_named_defaults(&self) -> Self {
        let mut service = self.clone();
        service.options.defaults = Some(self.resolve().defaults);
        service
    }

    /// The durability mode.
    #[must_use]
    pub fn durability(&self) -> DurabilityMode {
        self.resolve().durability
    }

    /// Whether output waits until the state that produced it is committed.
    #[must_use]
    pub fn is_sync(&self) -> bool {
        self.durability().holds_output()
    }

    /// The source address of clients in the guest.
    #[must_use]
    pub fn client_addresses(&self) -> ClientAddresses {
        self.resolve().client_addresses
    }

    /// Whether the guest sees each client's own address.
    #[must_use]
    pub fn has_real_addresses(&self) -> bool {
        self.client_addresses() == ClientAddresses::Real
    }

    /// Whether a public entry node may pass clients to the service.
    #[must_use]
    pub fn is_public(&self) -> bool {
        self.resolve().is_public()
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
        self.resolve().max_connections
    }

    /// Whether a setting works only with a gateway.
    #[must_use]
    pub fn needs_gateway(&self) -> bool {
        self.resolve().needs_gateway()
    }

    /// Whether fewer than half of the nodes may take over by themselves. By default they may, except for a
    /// service of type 1 without a merge helper, whose two branches could not be reconciled. In synchronous mode they
    /// never may.
    #[must_use]
    pub fn minority_takeover(&self) -> bool {
        self.resolve().minority_takeover
    }

    /// Whether a snapshot is durable only if it survives the loss of the primary's failure domain, provided that the
    /// cluster has a member outside it. By default that is so.
    #[must_use]
    pub fn site_durability(&self) -> bool {
        self.resolve().site_durability
    }

    /// The longest time between snapshots while there is no traffic, disk write or mark. By default that is the
    /// interval, except for a VM without outbound access: only then does the node see all that the service
    /// does.
    #[must_use]
    pub fn idle_interval(&self) -> Duration {
        self.resolve().idle_interval
    }

    /// Describes the settings that must be equal on all nodes and are not, such as `durability sync instead of async`.
    #[must_use]
    pub fn difference_from(&self, other: &Self) -> Option<String> {
        difference(&self.resolve().agreed(), &other.resolve().agreed())
    }
}

impl ServiceOptions {
    /// The keys that concern clients, without those that have their default.
    #[must_use]
    pub fn for_clients(&self) -> Self {
        // These keys have the same defaults in every service.
        let Ok(name) = ServiceName::new("any") else { return self.clone() };
        let service =
            ServiceSettings { options: self.clone(), ..default_service(name, String::new()).into() };
        service.select(|setting| setting.is_for_clients)
    }
}
