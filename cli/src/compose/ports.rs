//! Logic: the forwards that follow from an application's published ports.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};
use sustain_node::config::{ForwardConfig, ServiceSpec, UdpForward};

/// The path of [`SavedForwards`] in the appliance's data partition.
pub(crate) const FORWARDS_FILE: &str = "/forwards.json";

/// How clients reach a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Network {
    Gateway,
    Lan,
}

impl Network {
    pub(crate) const fn of(spec: &ServiceSpec) -> Self {
        if spec.options.lan_mac.is_some() { Self::Lan } else { Self::Gateway }
    }
}

/// A published port. It has the same number in the guest and on the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Published {
    pub(super) address: IpAddr,
    pub(crate) port: NonZeroU16,
    pub(super) is_udp: bool,
}

impl std::fmt::Display for Published {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let address = if self.address.is_loopback() { "127.0.0.1:" } else { "" };
        let protocol = if self.is_udp { "/udp" } else { "" };
        write!(f, "{address}{}{protocol}", self.port)
    }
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
    pub(super) fn among<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        all.iter().filter(|other| other.port == self.port && other.is_udp == self.is_udp).collect()
    }
}

/// Changes the forwards of the ports that `new` publishes differently from `old`. The operator's choices for all other
/// ports stay, and so does a forward that exists for a newly published port.
pub(crate) fn adapt_forwards(spec: &mut ServiceSpec, old: &[Published], new: &[Published]) {
    if Network::of(spec) == Network::Lan {
        return;
    }
    let has_changed = |port: &&Published| port.among(old) != port.among(new);
    let main_port = spec.service.forwards.first().map(|forward| forward.guest_port);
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
    // The probe uses the first forward.
    if let Some(position) = spec.service.forwards.iter().position(|it| Some(it.guest_port) == main_port) {
        spec.service.forwards[..=position].rotate_right(1);
    }
    let is_withdrawn = |port: NonZeroU16| {
        old.iter().any(|it| it.port == port) && spec.service.forwards.iter().all(|it| it.guest_port != port)
    };
    spec.options.proxy_protocol.retain(|port| !is_withdrawn(*port));
}

/// The forwards that a version had when it was updated, with the operator's choices.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedForwards {
    ports: Vec<Published>,
    tcp: Vec<ForwardConfig>,
    udp: Vec<UdpForward>,
    proxy_protocol: Vec<NonZeroU16>,
}

impl SavedForwards {
    pub(crate) fn of(spec: &ServiceSpec, ports: &[Published]) -> Self {
        Self {
            ports: ports.to_vec(),
            tcp: spec.service.forwards.clone(),
            udp: spec.options.udp_forwards.clone(),
            proxy_protocol: spec.options.proxy_protocol.clone(),
        }
    }

    /// Whether these are the forwards of a version that publishes these ports.
    pub(crate) fn belong_to(&self, ports: &[Published]) -> bool {
        self.ports == ports
    }

    /// Restores the forwards of the ports that `old` publishes differently from the saved version.
    pub(crate) fn restore(&self, spec: &mut ServiceSpec, old: &[Published]) {
        let has_changed = |port: NonZeroU16, is_udp: bool| {
            let port = Published { address: Ipv4Addr::UNSPECIFIED.into(), port, is_udp };
            port.among(old) != port.among(&self.ports)
        };
        put_back(&mut spec.service.forwards, &self.tcp, |forward| has_changed(forward.guest_port, false));
        put_back(&mut spec.options.udp_forwards, &self.udp, |forward| has_changed(forward.guest_port, true));
        put_back(&mut spec.options.proxy_protocol, &self.proxy_protocol, |port| has_changed(*port, false));
    }
}

/// Replaces the changed entries by the saved ones. They keep their positions, because the first port is the main one.
fn put_back<T: Clone>(entries: &mut Vec<T>, saved: &[T], has_changed: impl Fn(&T) -> bool) {
    entries.retain(|entry| !has_changed(entry));
    for (position, entry) in saved.iter().enumerate().filter(|(_, entry)| has_changed(entry)) {
        entries.insert(position.min(entries.len()), entry.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(address: &str, port: u16, is_udp: bool) -> Published {
        Published { address: address.parse().unwrap(), port: port.try_into().unwrap(), is_udp }
    }

    #[test]
    fn a_rollback_returns_to_the_choices_of_the_operator() {
        let service = "name = 'a'\nfirst-server = 'a'
            forwards = [{ listen = '127.0.0.1:8001', guest-port = 1 }, { listen = '0.0.0.0:3', guest-port = 3 }]";
        let mut before = ServiceSpec::new(toml::from_str(service).unwrap());
        let old = [1, 2, 3].map(|port| published("0.0.0.0", port, false));
        before.options.proxy_protocol = vec![old[0].port];
        let new = [old[2], published("0.0.0.0", 4, false), published("0.0.0.0", 1, true)];
        let mut updated = before.clone();
        adapt_forwards(&mut updated, &old, &new);
        let saved = SavedForwards::of(&before, &old);
        saved.restore(&mut updated, &new);
        assert_eq!(updated, before);
        assert!(saved.belong_to(&old) && !saved.belong_to(&new));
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

    #[test]
    fn the_saved_forwards_are_frozen() {
        let forward = "listen = '127.0.0.1:8001'\nguest-port = 1";
        let saved = SavedForwards {
            ports: vec![published("0.0.0.0", 1, false)],
            tcp: vec![toml::from_str(forward).unwrap()],
            udp: vec![toml::from_str(forward).unwrap()],
            proxy_protocol: vec![NonZeroU16::MIN],
        };
        crate::frozen::assert_values(
            "compose-forwards",
            &[serde_json::json!(saved)],
            |value| value.to_string().into_bytes(),
            |bytes| serde_json::json!(serde_json::from_slice::<SavedForwards>(bytes).unwrap()),
        );
    }
}
