//! The defaults of a service in a configuration file, and the weaker ones that it keeps if release 0.4 has run it.
//!
//! The key `defaults` says which of the two apply. Without it, a record in the store's directory does, which the daemon
//! writes when it first starts the service.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_proto::limits::HELD_MAX;
use sustain_vmdriver::{CPU_PORTABLE, Reach};

use super::{ClientAddresses, Config, DurabilityMode, ServiceSettings};

/// The hourly snapshots that a service keeps by default: one day.
pub(super) const KEEP_HOURLY: u32 = 24;

/// The daily snapshots that it keeps by default: one week.
pub(super) const KEEP_DAILY: u32 = 7;

/// The release whose defaults apply to the keys that a service's table omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Defaults {
    /// Asynchronous, with hidden client addresses, no retention, takeovers by a minority, and no firewall.
    #[serde(rename = "0.4")]
    Former,
    /// Those of `snapctl service create`.
    #[serde(rename = "0.5")]
    Current,
}

/// The keys that a service's table omits, among those for which deserialization has filled in the former default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Omitted {
    pub(super) interval: bool,
    pub(super) keep_hourly: bool,
    pub(super) keep_daily: bool,
}

/// The defaults with which a node runs each service of its file.
pub(crate) type Record = BTreeMap<ServiceName, Defaults>;

pub(crate) fn record_file(store: &Path) -> PathBuf {
    store.join("service-defaults")
}

/// Reads the record. There is none until this release has started on the store.
pub(crate) fn read_record(store: &Path) -> io::Result<Option<Record>> {
    match fs::read_to_string(record_file(store)) {
        Ok(text) => toml::from_str(&text).map(Some).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl Config {
    /// Applies the record. If only an earlier release has used the store, that is assumed to have run every service.
    pub(super) fn recall_defaults(&mut self) {
        self.recorded_defaults = match read_record(&self.store) {
            Ok(Some(record)) => record,
            Ok(None) if self.store.join("manifests").exists() => {
                self.services.iter().map(|service| (service.name.clone(), Defaults::Former)).collect()
            }
            Ok(None) | Err(_) => Record::new(),
        };
    }

    /// The value of the key `defaults` in a service's table.
    pub(crate) fn written_defaults(&self, service: &ServiceName) -> Option<Defaults> {
        self.service_keys.get(service)?.options.defaults
    }
}

/// A weaker default that a service has kept, and that nobody has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    Async,
    HiddenAddresses,
    NoRetention,
    MinorityTakeover,
    OpenHostAndLan,
    Public,
    /// The CPU model lacks the hosts' defences. That matters only under KVM.
    UndefendedCpu,
}

impl ServiceSettings {
    /// The mode of a new service for which none was given.
    #[must_use]
    pub fn default_durability(&self) -> DurabilityMode {
        if self.sync_obstacle().is_some() { DurabilityMode::Async } else { DurabilityMode::Sync }
    }

    /// Whether a reboot is the best cure for a new service's dead guest. Without a disk, an older snapshot keeps more,
    /// but a synchronous service never returns to one.
    pub(crate) fn reboots_by_default(&self) -> bool {
        let Some(vm) = &self.vm else { return false };
        vm.disk.is_some() || self.hardware.disk_size.is_some() || self.durability().logs_memory()
    }

    /// Fills in what `service create` would store. That never makes valid settings invalid.
    pub(super) fn apply_current_defaults(&mut self, omitted: Omitted) {
        self.options.defaults = Some(Defaults::Current);
        self.options.public.get_or_insert(false);
        if self.default_durability() == DurabilityMode::Sync {
            self.options.durability.get_or_insert(DurabilityMode::Sync);
        }
        if self.vm.is_some() {
            self.options.client_addresses.get_or_insert(ClientAddresses::Real);
        }
        if self.reboots_by_default() {
            self.hardware.auto_reboot.get_or_insert(true);
        }
        if omitted.interval {
            self.config.interval = self.durability().default_interval();
        }
        if omitted.keep_daily {
            self.config.keep_daily = KEEP_DAILY.min(self.retention_left());
        }
        if omitted.keep_hourly {
            self.config.keep_hourly = KEEP_HOURLY.min(self.retention_left());
        }
    }

    /// How many more snapshots the service may retain.
    fn retention_left(&self) -> u32 {
        let kept = self.resolve().retention().total();
        u32::try_from(HELD_MAX).unwrap_or(u32::MAX).saturating_sub(kept)
    }

    /// Whether the service is asynchronous although nobody has asked for that, and no other setting requires it.
    pub(super) fn is_async_unasked(&self) -> bool {
        self.options.durability.is_none() && self.sync_obstacle().is_none()
    }

    /// Why the service must not start: the programs of the command driver would see all clients on loopback, which many
    /// servers trust, and nobody has accepted that.
    #[must_use]
    pub fn address_refusal(&self) -> Option<&'static str> {
        let is_undecided = self.command.is_some() && self.options.client_addresses.is_none();
        (is_undecided && self.hides_addresses()).then_some(
            "its programs would see every client as local, so that a mail server becomes an open relay: give each \
             port `proxy-protocol`, or accept that by setting `client-addresses` to `hidden`",
        )
    }

    /// Whether the CPU model is one that release 0.4 chose by itself.
    #[must_use]
    pub fn has_plain_default_cpu(&self) -> bool {
        match self.hardware.cpu.as_deref() {
            None => self.vm.is_some() && self.resolve().defaults == Defaults::Former,
            Some(model) => {
                let model = model.strip_suffix(",vendor=AuthenticAMD").unwrap_or(model);
                self.is_created && !self.is_cpu_chosen && model == CPU_PORTABLE
            }
        }
    }

    /// The weaker defaults that the service has kept. Its node allows guests to reach `allowed`.
    pub(crate) fn kept_defaults(&self, allowed: Reach) -> Vec<Kept> {
        let resolved = self.resolve();
        let is_former = resolved.defaults == Defaults::Former;
        let mut current = self.clone();
        current.options.defaults = Some(Defaults::Current);
        let has_ports = !self.forwards.is_empty() || !self.udp_forwards().is_empty();
        // A created VM has always had real addresses unless it was told otherwise.
        let hides_unasked = self.options.client_addresses.is_none() && (is_former || self.command.is_some());
        let retains_nothing = self.resolve().retention().total() == 0;
        let all = [
            (Kept::Async, self.is_async_unasked()),
            (Kept::HiddenAddresses, hides_unasked && self.hides_addresses()),
            (Kept::NoRetention, is_former && retains_nothing),
            (Kept::MinorityTakeover, resolved.minority_takeover && !current.minority_takeover()),
            (Kept::OpenHostAndLan, is_former && resolved.network().has_egress() && allowed != Reach::ALL),
            // Public entry nodes know only the created services.
            (Kept::Public, self.is_created && has_ports && self.options.public.is_none()),
            (Kept::UndefendedCpu, self.has_plain_default_cpu()),
        ];
        all.into_iter().filter(|(_, applies)| *applies).map(|(kept, _)| kept).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ServiceSpec, parse};

    const VM: &str = "vm = { memory = '1GiB', disk = 'd', outbound = true }";
    const FORWARD: &str = "forwards = [{ listen = '0.0.0.0:25', guest-port = 25 }]";

    fn in_file(node_keys: &str, keys: &str) -> ServiceSettings {
        let text = format!(
            "cluster = 'c'\nname = 'a'\nkey-file = 'k'\nstore = 's'\nadmin-socket = 'a'\nrun = 'r'\n{node_keys}\n\
             [[nodes]]\nname = 'a'\nid = '{}'\naddress = '192.0.2.1:7411'\npriority = 1\n\
             [[services]]\nname = 's'\nfirst-server = 'a'\n{FORWARD}\n{keys}",
            "1".repeat(64)
        );
        parse(&text, "/c".as_ref()).unwrap().file_services().remove(0)
    }

    #[test]
    fn a_guest_reaches_its_host_and_the_lan_only_where_its_node_allows_that() {
        let reach = |node_keys, keys: &str| in_file(node_keys, keys).machine().reach;
        assert_eq!(reach("", VM), Reach { host: false, lan: false });
        assert_eq!(reach("allow = ['outbound-lan']", VM), Reach { host: false, lan: true });
        assert_eq!(reach("", &format!("defaults = '0.4'\n{VM}")), Reach::ALL);
    }

    #[test]
    fn no_default_makes_a_valid_file_invalid() {
        let service = in_file("", &format!("keep-last = 90\n{VM}"));
        assert_eq!((service.keep_daily, service.keep_hourly), (7, 3));
        for obstacle in ["type = 0", "minority-takeover = true", "merge.helper = '/m'"] {
            let service = in_file("", &format!("{obstacle}\n{VM}"));
            assert_eq!(service.durability(), DurabilityMode::Async);
            assert_eq!(service.kept_defaults(Reach::default()), []);
        }
    }

    #[test]
    fn a_service_of_release_0_4_is_listed_until_each_choice_is_made() {
        let kept =
            |keys: &str| in_file("", &format!("defaults = '0.4'\n{keys}")).kept_defaults(Reach::default());
        let all = [
            Kept::Async,
            Kept::HiddenAddresses,
            Kept::NoRetention,
            Kept::MinorityTakeover,
            Kept::OpenHostAndLan,
            Kept::UndefendedCpu,
        ];
        assert_eq!(kept(VM), all);
        let chosen = "durability = 'async'\nclient-addresses = 'hidden'\nminority-takeover = true\nkeep-last = 1\n\
                      vm = { memory = '1GiB', disk = 'd', cpu = 'qemu64' }";
        assert_eq!(kept(chosen), []);

        let mut created = ServiceSpec::new(in_file("", VM).config);
        assert_eq!(
            created.settings().kept_defaults(Reach::default()),
            [Kept::Async, Kept::Public, Kept::UndefendedCpu]
        );
        created.set_durability(DurabilityMode::Async);
        created.options.public = Some(true);
        created.is_cpu_chosen = true;
        let stored = ServiceSpec::parse(&created.to_text().unwrap()).unwrap();
        assert_eq!(stored.settings().kept_defaults(Reach::default()), []);
    }
}
