//! The table of a service's settings, and the types that store its newer keys. See "Adding a setting" in
//! `CONTRIBUTING.md`.

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sustain_proto::human::Size;
use sustain_store::Retention;
use sustain_vmdriver::{CPU_PORTABLE, Firmware, MacAddress, Reach};

use super::hostnames::{Hostname, ports_in_effect};
use super::rules::{Agree, Change, Flag, Section, Setting, access, parse, settings, value};
use super::{
    Bytes, ClientAddresses, Defaults, DurabilityMode, Duration, ServiceConfig, ServiceSettings, ServiceType,
    UdpForward,
};
use crate::limits;

// Messages list settings in this order. A key of `ServiceConfig` needs a row only if it has a rule or is assigned.
settings! {
    |stored, given|

    config.name => { change: Change::Never("name") }
    options.defaults: Defaults = {
        if stored.is_created { Defaults::Current } else { given.unwrap_or(Defaults::Former) }
    } => {}
    config.first_server => { flag: Flag::Key }
    config.kind => {
        agree: Agree::Value("type"),
        change: Change::Majority,
        flag: Flag::Named("type", |it| vec![it.kind.to_string()]),
    }
    options.durability: DurabilityMode = given.unwrap_or_default() => {
        agree: Agree::Value("durability"), change: Change::Majority, flag: Flag::Key, stores_default: true,
    }
    config.tolerance => { agree: Agree::Value("tolerance"), change: Change::Majority, flag: Flag::Key }
    spec.adapts_tolerance => { change: Change::Majority }
    options.site_durability: bool = given.unwrap_or(defaults == Defaults::Current) => {
        agree: Agree::Value("site durability"), change: Change::Majority, stores_default: true,
    }
    config.election => { agree: Agree::Value("election"), change: Change::Majority }
    options.minority_takeover: bool = {
        let would_conflict = stored.config.kind == ServiceType::Mergeable && stored.config.merge.is_none();
        !durability.has_log() && given.unwrap_or(defaults == Defaults::Former || !would_conflict)
    } => { change: Change::Majority, stores_default: true }

    config.interval => { flag: Flag::Key }
    options.idle_interval: Duration = {
        let is_observable = stored.config.vm.as_ref().is_some_and(|vm| !vm.outbound);
        let may_idle = defaults == Defaults::Current && is_observable;
        let default_ms = if may_idle { limits::IDLE_INTERVAL_MS } else { 0 };
        given.unwrap_or(Duration::from_millis(default_ms)).max(stored.config.interval)
    } => { stores_default: true }
    config.rebase_after => {}
    config.rebase_delta_percent => {}
    config.rebase_dead_percent => {}
    config.hold => {}
    config.lost_after => {}
    config.keep_last => {}
    config.keep_hourly => {}
    config.keep_daily => {}
    options.keep_weekly: u32 = given.unwrap_or(0) => {}
    options.keep_monthly: u32 = given.unwrap_or(0) => {}
    options.keep_yearly: u32 = given.unwrap_or(0) => {}

    config.driver => { agree: Agree::Value("driver") }
    config.command => {
        change: Change::Never("driver"),
        flag: Flag::Named("command-dir", |it| it.command.iter().map(|it| it.folder.display().to_string()).collect()),
    }
    options.compose: bool = given => { change: Change::Never("appliance") }
    config.merge => {
        agree: Agree::Presence("merge helper"),
        flag: Flag::Named("merge-helper", |it| it.merge.iter().map(|merge| merge.helper.clone()).collect()),
    }

    config.forwards => {
        agree: Agree::Text("guest ports", |it| Some(guest_ports(it, |_| true))),
        flag: Flag::Named("forward", |it| {
            it.forwards.iter().map(|forward| format!("{}:{}", forward.listen, forward.guest_port)).collect()
        }),
    }
    options.udp_forwards: Vec<UdpForward> = given => {
        is_for_clients: true,
        flag: Flag::Named("forward", |it| {
            it.udp_forwards.iter().map(|forward| format!("{}:{}/udp", forward.listen, forward.guest_port)).collect()
        }),
    }
    options.proxy_protocol: Vec<NonZeroU16> = given => {
        agree: Agree::Text("PROXY ports", |it| Some(guest_ports(it, |port| it.proxy_protocol.contains(port)))),
        is_for_clients: true,
        flag: Flag::Key,
    }
    options.public: bool = given.unwrap_or(true) => { flag: Flag::Key, stores_default: true }
    options.lan_mac: Option<MacAddress> = given => { change: Change::Never("network") }
    options.hostnames: Vec<Hostname> = given => {}
    options.shared_ports: Vec<NonZeroU16> = ports_in_effect(&stored.config, &hostnames, &given) => {}

    vm.memory => {
        agree: Agree::Text("memory", |it| Some(Size(it.vm.as_ref()?.memory.get()).to_string())),
        change: Change::Hardware("memory"),
        flag: Flag::Key,
    }
    vm.cpus => { agree: Agree::Value("cpus"), change: Change::Hardware("CPUs"), flag: Flag::Key }
    hardware.disk_size: Option<Bytes> = given => { change: Change::Hardware("disk size") }
    hardware.cpu: Option<String> = {
        let has_default = defaults == Defaults::Current && stored.config.vm.is_some();
        given.or_else(|| has_default.then(|| CPU_PORTABLE.to_owned()))
    } => { change: Change::Hardware("CPU model") }
    hardware.machine: Option<String> = given => { change: Change::Hardware("machine type") }
    hardware.firmware: Option<Firmware> = given => { change: Change::Never("firmware") }
    hardware.cold_boot: bool = {
        let has_disk = stored.config.vm.as_ref().is_some_and(|vm| vm.disk.is_some()) || disk_size.is_some();
        given.unwrap_or(has_disk && !durability.has_log()) && !durability.logs_memory()
    } => { stores_default: true }
    hardware.auto_reboot: bool = given.unwrap_or_default() => { stores_default: true }
    hardware.cloud_init_seed: Option<PathBuf> = given => { change: Change::BootFile }
    hardware.iso: Option<PathBuf> = given => { change: Change::Eject }
    vm.disk => { agree: Agree::Presence("disk"), change: Change::BootFile, flag: Flag::Key }
    vm.kernel => { change: Change::BootFile, flag: Flag::Key }
    vm.initramfs => { change: Change::BootFile, flag: Flag::Key }
    vm.kernel_args => { change: Change::Restart("kernel arguments"), flag: Flag::Key }
    vm.accel => { change: Change::Hardware("accelerator"), flag: Flag::Key }
    vm.outbound => { agree: Agree::Value("outbound"), change: Change::Restart("outbound access"), flag: Flag::Key }

    options.client_addresses: ClientAddresses = given.unwrap_or_default() => {
        agree: Agree::Text("client addresses", |it| it.vm.is_some().then(|| it.client_addresses.to_string())),
        is_for_clients: true,
        flag: Flag::Key,
        stores_default: true,
    }
    options.max_connections: usize = given.unwrap_or(ServiceSettings::CONNECTIONS_DEFAULT) as usize => {
        is_for_clients: true, flag: Flag::Key,
    }
}

/// Lists some of the guest's forwarded TCP ports in ascending order.
fn guest_ports(service: &ResolvedService, is_listed: impl Fn(&NonZeroU16) -> bool) -> String {
    let ports: BTreeSet<_> =
        service.forwards.iter().map(|forward| forward.guest_port).filter(is_listed).collect();
    format!("{:?}", Vec::from_iter(ports))
}

impl ResolvedService {
    /// The older snapshots that a rebase retains.
    pub(crate) const fn retention(&self) -> Retention {
        let ServiceConfig { keep_last, keep_hourly, keep_daily, .. } = self.config;
        let Self { keep_weekly, keep_monthly, keep_yearly, .. } = *self;
        Retention { keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly }
    }

    /// Whether a primary needs a majority of the members.
    pub(crate) fn needs_quorum(&self) -> bool {
        self.kind.wants_one_server() || self.durability.has_log()
    }

    /// Whether a public entry node may pass clients to the service.
    pub(crate) const fn is_public(&self) -> bool {
        self.public
    }

    /// Whether the snapshots contain the boot files, and all else that a restore needs.
    pub(super) fn is_self_contained(&self) -> bool {
        self.is_created
            || self.firmware == Some(Firmware::Uefi)
            || self.cloud_init_seed.is_some()
            || self.iso.is_some()
    }

    /// Whether a setting works only with a gateway.
    pub(super) fn needs_gateway(&self) -> bool {
        self.client_addresses == ClientAddresses::Real || !self.udp_forwards.is_empty()
    }
}

impl std::ops::Deref for ResolvedService {
    type Target = ServiceConfig;

    fn deref(&self) -> &ServiceConfig {
        &self.config
    }
}

/// The keys of a service that [`ServiceConfig`] lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ServiceOptions {
    /// The defaults of a service in a configuration file. Settings that lack the key are from release 0.4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub defaults: Option<Defaults>,
    /// Whether fewer than half of the nodes may take the service over without an operator's command. See
    /// [`ServiceSettings::minority_takeover`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minority_takeover: Option<bool>,
    /// The longest time between snapshots while the service is idle. See [`ServiceSettings::idle_interval`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_interval: Option<Duration>,
    /// The number of weeks of which a snapshot is retained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u32>,
    /// The same for months.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_monthly: Option<u32>,
    /// The same for years.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_yearly: Option<u32>,
    /// Whether a durable snapshot must survive the loss of the primary's site. See
    /// [`ServiceSettings::site_durability`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site_durability: Option<bool>,
    /// Whether the guest is the appliance, which runs a Compose application.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compose: bool,
    /// Whether output waits for replication. See [`ServiceSettings::is_sync`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<DurabilityMode>,
    /// Whether the guest sees its clients' addresses. See [`ServiceSettings::has_real_addresses`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_addresses: Option<ClientAddresses>,
    /// The guest's TCP ports whose connections start with a PROXY protocol header.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub proxy_protocol: Vec<NonZeroU16>,
    /// Whether a public entry node may pass clients to the service. A service from release 0.4 may lack the key, and
    /// is then public.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<bool>,
    /// The guest's MAC address, if it is a machine on the nodes' LAN. Only a created service can have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lan_mac: Option<MacAddress>,
    /// The names for which the shared ports lead to this service. Only a created service can have any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hostnames: Vec<Hostname>,
    /// The host ports that a service with hostnames shares. Defaults to 80 and 443, where it forwards them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_ports: Vec<NonZeroU16>,
    /// The limit on concurrent TCP connections. See [`ServiceSettings::max_connections`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u32>,
    /// The UDP ports through which clients reach the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub udp_forwards: Vec<UdpForward>,
}

/// The keys of a VM that [`VmConfig`](super::VmConfig) lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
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
    /// By default it does for an asynchronous service with a disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cold_boot: Option<bool>,
    /// Whether a guest that has panicked, or answers nobody on any node, is rebooted from its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_reboot: Option<bool>,
}
