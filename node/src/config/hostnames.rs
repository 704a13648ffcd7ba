//! The hostnames by which several created services share a TCP port.

use std::borrow::Borrow;
use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{ForwardConfig, ResolvedService, ServiceConfig, ServiceSettings};
use crate::limits::{HOSTNAME_BYTES_MAX, HOSTNAME_LABEL_BYTES_MAX, HOSTNAMES_MAX};

/// The host ports that a service with hostnames shares unless it lists others.
const WEB_PORTS: [u16; 2] = [80, 443];

/// A name such as `git.example.org`, a wildcard such as `*.example.org`, or `*`. It is in lower case, and has no
/// trailing dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Hostname(String);

impl Hostname {
    /// Lists the hostnames that match the name that a client asks for, the most specific first.
    pub(crate) fn matching(asked: Option<&str>) -> Vec<Self> {
        let mut matching = Vec::new();
        if let Some(name) = asked.map(normalized).filter(|name| name.len() <= HOSTNAME_BYTES_MAX) {
            matching.push(Self(name.clone()));
            matching.extend(name.match_indices('.').map(|(dot, _)| Self(format!("*{}", &name[dot..]))));
        }
        matching.push(Self("*".to_owned()));
        matching
    }
}

fn normalized(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

fn is_label(label: &str) -> bool {
    (1..=HOSTNAME_LABEL_BYTES_MAX).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

impl FromStr for Hostname {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "*" {
            return Ok(Self(text.to_owned()));
        }
        let name = normalized(text);
        if name.len() > HOSTNAME_BYTES_MAX {
            return Err(format!("a hostname has at most {HOSTNAME_BYTES_MAX} characters"));
        }
        let domain = name.strip_prefix("*.").unwrap_or(&name);
        let last_label = domain.rsplit('.').next().unwrap_or_default();
        let problem = if !name.is_ascii() {
            "write an international name in its ASCII form, with xn--"
        } else if domain.contains([':', '/']) {
            "expected a name without a scheme, port or path, such as git.example.org"
        } else if domain.contains('*') {
            "a wildcard must be the whole first label, as in *.example.org"
        } else if !domain.split('.').all(is_label) {
            "expected one name, such as git.example.org or *.example.org"
        } else if last_label.bytes().all(|byte| byte.is_ascii_digit()) {
            "an address is not a hostname; the hostname * receives the clients that ask for an address"
        } else {
            return Ok(Self(name));
        };
        Err(problem.to_owned())
    }
}

impl TryFrom<String> for Hostname {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl Borrow<str> for Hostname {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Hostname {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Lists the host ports of the forwards that lead to the service only for its hostnames.
#[must_use]
pub fn shared_ports(service: &ServiceSettings) -> Vec<NonZeroU16> {
    ports_in_effect(service, &service.options.hostnames, &service.options.shared_ports)
}

/// Applies the default of `shared-ports`.
pub(super) fn ports_in_effect(
    service: &ServiceConfig,
    hostnames: &[Hostname],
    listed: &[NonZeroU16],
) -> Vec<NonZeroU16> {
    if hostnames.is_empty() {
        return Vec::new();
    }
    if !listed.is_empty() {
        return listed.to_vec();
    }
    WEB_PORTS.into_iter().filter_map(NonZeroU16::new).filter(|port| is_forwarded(service, *port)).collect()
}

fn is_forwarded(service: &ServiceConfig, host_port: NonZeroU16) -> bool {
    service.forwards.iter().any(|forward| forward.listen.port() == host_port.get())
}

impl ResolvedService {
    /// Whether the forward leads to this service only for its hostnames.
    pub(crate) fn shares(&self, forward: &ForwardConfig) -> bool {
        self.shared_ports.iter().any(|port| port.get() == forward.listen.port())
    }
}

/// Checks the keys `hostnames` and `shared-ports`.
pub(super) fn check_service(service: &ServiceSettings) -> Result<(), String> {
    let hostnames = &service.options.hostnames;
    let listed = &service.options.shared_ports;
    if hostnames.is_empty() && listed.is_empty() {
        return Ok(());
    }
    if hostnames.is_empty() {
        return Err("a shared port needs a --hostname".to_owned());
    }
    if hostnames.len() > HOSTNAMES_MAX {
        return Err(format!("{} hostnames; at most {HOSTNAMES_MAX} are allowed", hostnames.len()));
    }
    if let Some(port) = listed.iter().find(|port| !is_forwarded(service, **port)) {
        return Err(format!(
            "the shared port {port} is not the host port of a TCP forward; list the ports to share with --shared-port"
        ));
    }
    if shared_ports(service).is_empty() {
        return Err(
            "a hostname needs a port to share: forward host port 80 or 443, as in --forward 80:3000, or \
                    name another forwarded port with --shared-port"
                .to_owned(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::config::{ServiceSpec, parse};

    fn spec(host_ports: &[u16], options: &str) -> Result<ServiceSpec, String> {
        let forward = |port| format!("{{ listen = '0.0.0.0:{port}', guest-port = {port} }},");
        let forwards: String = host_ports.iter().map(forward).collect();
        ServiceSpec::parse(&format!(
            "adapts-tolerance = true\noptions = {{ {options} }}\n[service]\nname = 'a'\nfirst-server = 'a'\n\
             driver = 'command'\ncommand.folder = '/'\nforwards = [{forwards}]"
        ))
    }

    fn shared(service: &ResolvedService) -> Vec<u16> {
        service.forwards.iter().filter(|it| service.shares(it)).map(|it| it.listen.port()).collect()
    }

    #[test]
    fn mistyped_names_are_explained() {
        for (text, expected) in [
            ("https://example.org", "without a scheme"),
            ("example.org:443", "without a scheme"),
            ("bücher.example", "xn--"),
            ("git*.example.org", "whole first label"),
            ("*.", "whole first label"),
            ("192.0.2.1", "an address"),
            ("", "expected one name"),
            (".example.org", "expected one name"),
            ("a.org,b.org", "expected one name"),
            ("a\u{1b}.org", "expected one name"),
            (&"a".repeat(64), "expected one name"),
            (&"a.".repeat(128), "at most 253"),
        ] {
            let error = text.parse::<Hostname>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn the_most_specific_hostname_comes_first() {
        let matching = |asked| Hostname::matching(asked).join(" ");
        assert_eq!(matching(Some("Git.Example.ORG.")), "git.example.org *.example.org *.org *");
        assert_eq!(matching(None), "*");
        assert_eq!(matching(Some(&"a.".repeat(128))), "*");
    }

    #[test]
    fn only_the_web_ports_are_shared_unless_others_are_listed() {
        let ports = |options| shared(&spec(&[22, 80, 443, 8080], options).unwrap().resolve());
        assert!(ports("").is_empty());
        assert_eq!(ports("hostnames = ['a']"), [80, 443]);
        assert_eq!(ports("hostnames = ['a'], shared-ports = [8080]"), [8080]);
    }

    #[test]
    fn shared_ports_move_with_the_forwards_of_nodes_on_one_address() {
        let mut text =
            "cluster = 'c'\nname = 'n2'\nkey-file = 'k'\nstore = 's'\nadmin-socket = 'a'\nrun = 'r'\n"
                .to_owned();
        for digit in ["1", "2"] {
            let id = digit.repeat(64);
            text += &format!(
                "[[nodes]]\nname = 'n{digit}'\nid = '{id}'\naddress = '127.0.0.1:741{digit}'\npriority = 1\n"
            );
        }
        let node = parse(&text, "/c".as_ref()).unwrap();
        let spec = spec(&[79, 443], "hostnames = ['a']").unwrap();
        assert_eq!(shared(&spec.shown_on(&node).resolve()), [444]);
    }

    #[test]
    fn keys_without_an_effect_are_refused() {
        let many = format!("hostnames = {:?}", vec!["a"; HOSTNAMES_MAX + 1]);
        for (options, expected) in [
            ("hostnames = ['a']", "needs a port to share"),
            ("shared-ports = [22]", "needs a --hostname"),
            ("hostnames = ['a'], shared-ports = [23]", "23 is not the host port"),
            (&many, "at most 64"),
        ] {
            let error = spec(&[22], options).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let mut in_file = spec(&[80], "hostnames = ['a']").unwrap().settings();
        in_file.is_created = false;
        assert!(crate::config::load::check_service(&in_file).unwrap_err().contains("service create"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_accepted_name_reads_back_and_matches_its_clients(text in "(\\*\\.)?[a-cA-C1._*é-]{0,6}") {
            let matching = Hostname::matching(Some(&text.replace('*', "x.y")));
            if let Ok(hostname) = text.parse::<Hostname>() {
                prop_assert!(matching.contains(&hostname));
                prop_assert_eq!(hostname.to_string().parse(), Ok(hostname));
            }
        }
    }
}
