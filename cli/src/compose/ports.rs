//! Logic: the forwards that follow from an application's published ports.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};
use sustain_node::config::{ForwardConfig, ServiceSpec, UdpForward};

/// A published port. It has the same number in the guest and on the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Published {
    pub(super) address: IpAddr,
    pub(super) port: NonZeroU16,
    pub(super) is_udp: bool,
}

impl Published {
    fn is_forwarded(&self, spec: &ServiceSpec) -> bool {
        if self.is_udp {
            spec.options.udp_forwards.iter().any(|forward| forward.guest_port == self.port)
        } else {
            spec.service.forwards.iter().any(|forward| forward.guest_port == self.port)
        }
    }

    /// Selects the entries that have this one's number and protocol.
    fn among<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        all.iter().filter(|other| other.port == self.port && other.is_udp == self.is_udp).collect()
    }
}

/// Changes the forwards of the ports that `new` publishes differently from `old`. The operator's choices for all other
/// ports stay, and so does a forward that exists for a newly published port.
pub(crate) fn adapt_forwards(spec: &mut ServiceSpec, old: &[Published], new: &[Published]) {
    let has_changed = |port: &&Published| port.among(old) != port.among(new);
    for gone in old.iter().filter(has_changed) {
        if gone.is_udp {
            spec.options.udp_forwards.retain(|forward| forward.guest_port != gone.port);
        } else {
            spec.service.forwards.retain(|forward| forward.guest_port != gone.port);
        }
    }
    let added: Vec<_> = new.iter().filter(has_changed).filter(|port| !port.is_forwarded(spec)).collect();
    for &Published { address, port, is_udp } in added {
        let listen = SocketAddr::new(address, port.get());
        if is_udp {
            spec.options.udp_forwards.push(UdpForward::new(listen, port));
        } else {
            spec.service.forwards.push(ForwardConfig { listen, guest_port: port, refusal: None });
        }
    }
    let is_withdrawn = |port: NonZeroU16| {
        old.iter().any(|it| it.port == port) && spec.service.forwards.iter().all(|it| it.guest_port != port)
    };
    spec.options.proxy_protocol.retain(|port| !is_withdrawn(*port));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(address: &str, port: u16, is_udp: bool) -> Published {
        Published { address: address.parse().unwrap(), port: port.try_into().unwrap(), is_udp }
    }

    #[test]
    fn only_changed_ports_override_the_operator() {
        let service =
            "name = 'a'\nfirst-server = 'a'\nforwards = [{ listen = '0.0.0.0:8001', guest-port = 1 }]";
        let mut spec = ServiceSpec::new(toml::from_str(service).unwrap());
        let tcp =
            |spec: &ServiceSpec| Vec::from_iter(spec.service.forwards.iter().map(|it| it.listen.to_string()));
        let old = [1, 2, 3, 4].map(|port| published("0.0.0.0", port, false));
        adapt_forwards(&mut spec, &[], &old);
        assert_eq!(tcp(&spec), ["0.0.0.0:8001", "0.0.0.0:2", "0.0.0.0:3", "0.0.0.0:4"]);
        spec.service.forwards.remove(1);
        spec.options.proxy_protocol = vec![old[2].port, old[3].port];
        let new = [old[0], old[1], published("127.0.0.1", 3, false), published("0.0.0.0", 4, true)];
        // An update that was interrupted does this again.
        for _ in 0..2 {
            adapt_forwards(&mut spec, &old, &new);
            assert_eq!(tcp(&spec), ["0.0.0.0:8001", "127.0.0.1:3"]);
            assert_eq!(spec.options.udp_forwards.len(), 1);
            assert_eq!(spec.options.proxy_protocol, [old[2].port]);
        }
    }
}
