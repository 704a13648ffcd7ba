//! The guest ports behind a service's forwards, and the settings that older nodes reject.

use std::collections::BTreeSet;

use sustain_proto::{Capability, CapabilitySet};
use sustain_vmdriver::CommonCpu;

use super::{ServiceConfig, ServiceSpec};
use crate::exit;
use crate::failure::Failure;

/// The most forwards per protocol that a node of wire version 5 accepts in a definition.
const WIRE_5_FORWARDS_MAX: usize = 64;

/// Lists each forwarded TCP port of the guest once. The order is kept, because the first is the service's main port.
pub(super) fn distinct_guest_ports(service: &ServiceConfig) -> Vec<u16> {
    let mut seen = BTreeSet::new();
    service
        .forwards
        .iter()
        .map(|forward| forward.guest_port.get())
        .filter(|port| seen.insert(*port))
        .collect()
}

impl ServiceSpec {
    /// The capabilities that a node needs to read the definition, each with the feature's name for the user.
    fn needed_capabilities(&self) -> Vec<(Capability, String)> {
        let tcp_count = self.service.forwards.len();
        let shares_guest_ports = distinct_guest_ports(&self.service).len() < tcp_count;
        let has_many_forwards = tcp_count.max(self.options.udp_forwards.len()) > WIRE_5_FORWARDS_MAX;
        let many_forwards = format!("more than {WIRE_5_FORWARDS_MAX} forwards");
        let has_lan_health =
            self.options.lan_mac.is_some() && (self.options.compose || self.service.probe.is_some());
        let has_common_cpu = self.hardware.cpu.as_deref().and_then(CommonCpu::parse).is_some();
        let features = [
            (has_common_cpu, Capability::CommonCpu, "--cpu common"),
            (self.hardware.auto_reboot.is_some(), Capability::AutoReboot, "--auto-reboot"),
            (shares_guest_ports, Capability::ManyForwards, "several host ports for one guest port"),
            (!self.options.hostnames.is_empty(), Capability::Hostnames, "hostnames"),
            (self.options.lan_mac.is_some(), Capability::Lan, "--network lan"),
            (self.options.compose, Capability::Containers, "containers"),
            (!self.resolve().durability.saves_memory(), Capability::DiskMode, "--durability disk"),
            (has_lan_health, Capability::LanHealth, "containers or a probe on the LAN"),
            (has_many_forwards, Capability::ManyForwards, many_forwards.as_str()),
        ];
        let used = features.into_iter().filter(|(is_used, ..)| *is_used);
        used.map(|(_, capability, feature)| (capability, feature.to_owned())).collect()
    }

    /// Checks that every possible member of a cluster with these capabilities can read the definition. An enabled
    /// capability shuts out the nodes that lack it, including those that are offline or downgraded later.
    pub(crate) fn check_readable(&self, enabled: CapabilitySet) -> Result<(), Failure> {
        let mut needed = self.needed_capabilities().into_iter();
        let Some((_, feature)) = needed.find(|(capability, _)| !enabled.has(*capability)) else {
            return Ok(());
        };
        let what =
            format!("{} cannot have {feature} while the cluster admits older releases", self.service.name);
        Err(Failure::new(exit::USAGE, what)
            .with_hint("install this release on all nodes, and run `snapctl upgrade`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ForwardConfig;
    use crate::config::drivers::machine_of;

    fn spec(guest_ports: impl IntoIterator<Item = u16>) -> ServiceSpec {
        let service = "name = 'a'\nfirst-server = 'a'\nvm = { memory = '1GiB', disk = 'd' }";
        let mut spec = ServiceSpec::new(toml::from_str(service).unwrap());
        for (host, guest) in (1..).zip(guest_ports) {
            let listen = ([0, 0, 0, 0], host).into();
            spec.service.forwards.push(ForwardConfig {
                listen,
                guest_port: guest.try_into().unwrap(),
                refusal: None,
            });
        }
        spec
    }

    #[test]
    fn the_driver_gets_each_guest_port_once() {
        let spec = spec([80, 22, 80]);
        spec.check().unwrap();
        let ports: Vec<u16> = machine_of(&spec.resolve()).forwards.iter().map(|it| it.guest_port).collect();
        assert_eq!(ports, [80, 22]);
    }

    #[test]
    fn forwards_that_a_release_rejects_need_a_capability() {
        assert!(spec(1..=64).check_readable(CapabilitySet::default()).is_ok());
        for newer in [spec([80, 80]), spec(1..=65)] {
            assert!(newer.check_readable(CapabilitySet::default()).is_err());
            assert!(newer.check_readable([Capability::ManyForwards].into_iter().collect()).is_ok());
        }
    }
}
