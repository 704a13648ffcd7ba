//! How clients reach a service: their addresses, UDP ports, the PROXY protocol and the connection limit.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sustain_vmdriver::limits::FORWARDS_MAX;

use super::{Config, ServiceSettings, ServiceSpec, overlap};

/// The source address with which a client's connections arrive in the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAddresses {
    /// All clients appear to be the guest's router, 10.0.2.2.
    #[default]
    Hidden,
    /// Each client has its own address.
    Real,
}

impl ClientAddresses {
    /// The name in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hidden => "hidden",
            Self::Real => "real",
        }
    }
}

impl FromStr for ClientAddresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Self::Real, Self::Hidden].into_iter().find(|mode| mode.as_str() == text);
        known.ok_or_else(|| "expected real or hidden".to_owned())
    }
}

impl fmt::Display for ClientAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A UDP port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct UdpForward {
    /// The UDP address on which this node receives datagrams. It differs between nodes.
    pub listen: SocketAddr,
    /// The UDP port inside the guest: the same on every node.
    pub guest_port: NonZeroU16,
}

impl UdpForward {
    /// Forwards datagrams from `listen` to `guest_port`.
    #[must_use]
    pub const fn new(listen: SocketAddr, guest_port: NonZeroU16) -> Self {
        Self { listen, guest_port }
    }
}

impl ServiceSettings {
    /// The default of `max-connections`.
    pub const CONNECTIONS_DEFAULT: u32 = 10_000;

    /// The largest value of `max-connections`.
    pub const CONNECTIONS_MAX: u32 = 16_384;

    /// Whether some clients reach the service without their address, neither as the source nor in a PROXY header.
    #[must_use]
    pub fn hides_addresses(&self) -> bool {
        let lacks_header = self.forwards.iter().any(|forward| !self.uses_proxy_protocol(forward.guest_port));
        !self.has_real_addresses() && (lacks_header || !self.udp_forwards().is_empty())
    }
}

impl ServiceSpec {
    /// The settings on a public entry node, with only the forwards that it may open. None if there is no such one.
    pub(crate) fn on_public_entry(&self, node: &Config) -> Option<ServiceSettings> {
        if !self.resolve().is_public() {
            return None;
        }
        // The node's own address may be on loopback too, so this looks at the definition's.
        let is_local = |listen: SocketAddr| listen.ip().to_canonical().is_loopback();
        let mut spec = self.clone();
        spec.service.forwards.retain(|forward| !is_local(forward.listen));
        spec.options.udp_forwards.retain(|forward| !is_local(forward.listen));

        let is_listed = |listen: SocketAddr| node.public_entry.iter().any(|port| port.get() == listen.port());
        let mut settings = spec.shown_on(node);
        settings.config.forwards.retain(|forward| is_listed(forward.listen));
        settings.options.udp_forwards.retain(|forward| is_listed(forward.listen));
        (!settings.forwards.is_empty() || !settings.udp_forwards().is_empty()).then_some(settings)
    }
}

/// Checks the keys of one service.
pub(super) fn check_service(service: &ServiceSettings) -> Result<(), String> {
    let (max, udp) = (ServiceSettings::CONNECTIONS_MAX, service.udp_forwards());
    if service.options.max_connections.is_some_and(|limit| !(1..=max).contains(&limit)) {
        return Err(format!("max-connections is not between 1 and {max}"));
    }
    if udp.len() > FORWARDS_MAX {
        return Err(format!("{} UDP forwards; at most {FORWARDS_MAX} are allowed", udp.len()));
    }
    for (position, forward) in udp.iter().enumerate() {
        if udp[..position].iter().any(|other| other.guest_port == forward.guest_port) {
            return Err(format!("guest port {}/udp is forwarded twice", forward.guest_port));
        }
        if udp[..position].iter().any(|other| overlap(other.listen, forward.listen)) {
            return Err(format!("host port {}/udp is used twice", forward.listen.port()));
        }
    }
    let proxied = &service.options.proxy_protocol;
    for (position, port) in proxied.iter().enumerate() {
        if !service.forwards.iter().any(|forward| forward.guest_port == *port) {
            return Err(format!("proxy-protocol: no TCP port is forwarded to guest port {port}"));
        }
        if proxied[..position].contains(port) {
            return Err(format!("proxy-protocol: guest port {port} is listed twice"));
        }
    }
    Ok(())
}

impl Config {
    /// What the node itself uses a UDP address for, if anything.
    pub(crate) fn own_use_of_udp(&self, listen: SocketAddr) -> Option<&'static str> {
        let own = [
            ("the cluster", self.listen.or(self.own().map(|own| own.address))),
            ("the built-in DNS server", self.dns.as_ref().map(|dns| dns.listen)),
        ];
        own.into_iter().find_map(|(user, address)| overlap(address?, listen).then_some(user))
    }
}

/// Checks that each UDP forward in a node's file has its address to itself.
pub(super) fn check_node(node: &Config) -> Result<(), String> {
    let services = node.file_services();
    for (position, service) in services.iter().enumerate() {
        for UdpForward { listen, .. } in service.udp_forwards() {
            let uses =
                |other: &&ServiceSettings| other.udp_forwards().iter().any(|it| overlap(it.listen, *listen));
            let other =
                services[..position].iter().find(uses).map(|other| format!("service `{}`", other.name));
            if let Some(user) = other.as_deref().or(node.own_use_of_udp(*listen)) {
                return Err(format!("service `{}`: {user} also listens on {listen}/udp", service.name));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::add_service;
    use crate::config::parse;

    const VM: &str = "vm = { memory = '1GiB', disk = 'd' }";
    const HIDDEN: &str = "client-addresses = 'hidden'\n";
    const COMMAND: &str = "driver = 'command'\ncommand.folder = '/'";

    fn node() -> String {
        format!(
            "cluster = 'c'\nname = 'a'\nkey-file = 'k'\nstore = 's'\nadmin-socket = 'a'\nrun = 'r'\n\
             dns = {{ listen = '192.0.2.1:5353', zone = 'example' }}\n\
             [[nodes]]\nname = 'a'\nid = '{}'\naddress = '192.0.2.1:7411'\npriority = 1\n",
            "1".repeat(64)
        )
    }

    fn last_service(text: &str) -> Result<ServiceSettings, String> {
        let node = parse(text, "/c".as_ref()).map_err(|error| sustain_base::error_chain(&error))?;
        Ok(node.file_services().pop().unwrap())
    }

    /// A service that forwards TCP port 53.
    fn service(driver: &str, keys: &str) -> Result<ServiceSettings, String> {
        let forwards = "forwards = [{ listen = '0.0.0.0:53', guest-port = 53 }]";
        last_service(&format!(
            "{}[[services]]\nname = 's'\nfirst-server = 'a'\n{forwards}\n{driver}\n{keys}",
            node()
        ))
    }

    fn udp(forwards: &[(u16, u16)]) -> String {
        let entry =
            |(host, guest): &(u16, u16)| format!("{{ listen = '0.0.0.0:{host}', guest-port = {guest} }},");
        format!("udp-forwards = [{}]\n", forwards.iter().map(entry).collect::<String>())
    }

    #[test]
    fn only_a_default_that_confirms_a_choice_is_stored() {
        let service = service(VM, "client-addresses = 'hidden'\nmax-connections = 10000").unwrap();
        assert!(!service.needs_gateway() && service.max_connections() == 10_000);
        assert_eq!(
            toml::to_string(&service.options.for_clients()).unwrap(),
            "client-addresses = \"hidden\"\n"
        );
    }

    #[test]
    fn all_keys_survive_being_added_to_a_file() {
        let keys = udp(&[(53, 53)]) + "client-addresses = 'real'\nproxy-protocol = [53]\nmax-connections = 7";
        let service = service(VM, &keys).unwrap();
        assert!(
            service.has_real_addresses() && service.uses_proxy_protocol(service.udp_forwards()[0].guest_port)
        );
        assert_eq!(service.max_connections(), 7);
        let (text, _) = add_service(&node(), "/c".as_ref(), &service.with_named_defaults(), &[]).unwrap();
        assert!(text.contains("[[services.udp-forwards]]"), "{text}");
        assert_eq!(last_service(&text), Ok(service));
    }

    #[test]
    fn addresses_are_hidden_unless_every_port_passes_them_on() {
        let hides = |driver, keys: &str| service(driver, keys).unwrap().hides_addresses();
        assert!(
            hides(VM, HIDDEN)
                && hides(COMMAND, "")
                && hides(VM, &(udp(&[(53, 53)]) + HIDDEN + "proxy-protocol = [53]"))
        );
        assert!(!hides(VM, "") && !hides(COMMAND, "proxy-protocol = [53]"));
    }

    #[test]
    fn invalid_keys_are_explained() {
        let many: Vec<(u16, u16)> = (1..=129).map(|port| (port, port)).collect();
        let second = format!("{0}[[services]]\nname = 't'\nfirst-server = 'a'\n{VM}\n{0}", udp(&[(1, 1)]));
        for (driver, keys, expected) in [
            (COMMAND, "client-addresses = 'real'", "real client addresses need a VM"),
            (COMMAND, &udp(&[(53, 53)]), "UDP forwards need a VM"),
            (VM, "max-connections = 0", "between 1 and 16384"),
            (VM, "max-connections = 16385", "between 1 and 16384"),
            (VM, &(udp(&[(54, 54)]) + "proxy-protocol = [54]"), "no TCP port is forwarded to guest port 54"),
            (VM, "proxy-protocol = [53, 53]", "listed twice"),
            (VM, &udp(&[(1, 53), (2, 53)]), "guest port 53/udp is forwarded twice"),
            (VM, &udp(&[(53, 1), (53, 2)]), "host port 53/udp is used twice"),
            (VM, &udp(&many), "at most 128"),
            (VM, &udp(&[(5353, 53)]), "the built-in DNS server also listens on 0.0.0.0:5353/udp"),
            (VM, &udp(&[(7411, 53)]), "the cluster also listens"),
            (VM, &second, "service `t`: service `s` also listens"),
        ] {
            let error = service(driver, keys).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
