//! The guest ports behind a service's forwards.

use std::collections::BTreeSet;

use super::ServiceConfig;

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

#[cfg(test)]
mod tests {
    use crate::config::drivers::machine_of;
    use crate::config::{ForwardConfig, ServiceSpec};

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
}
