//! Checks the interface through which guests join the LAN.

use std::net::{IpAddr, Ipv4Addr};

use sustain_vmdriver::{check_lan_interface, lan_handicaps};

use super::facts::Peer;
use super::finding::Finding;
use crate::config::Config;

pub(super) fn examine(node: &Config, peers: &[Peer]) -> Vec<Finding> {
    let Some(interface) = &node.lan_interface else { return Vec::new() };
    if let Err(error) = check_lan_interface(interface) {
        return vec![Finding::failure("lan", error.to_string(), "docs/guide/lan.md describes the set-up")];
    }
    let mut findings = vec![Finding::ok("lan", format!("guests can join the LAN through {interface}"))];
    for (what, command) in lan_handicaps(interface) {
        findings.push(Finding::warning(
            "lan",
            what,
            format!("`{command}`; the package's unit with lan.conf does that at each start"),
        ));
    }
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    for Peer { name, address, .. } in peers {
        if matches!(address.ip(), IpAddr::V4(ip) if !is_on_link(&routes, interface, ip)) {
            findings.push(Finding::warning(
                "lan",
                format!("the address of {name} is in no network of {interface}, so it may be on another LAN"),
                format!(
                    "in that case {name} must have no `lan-interface`, or a failover cuts the clients off"
                ),
            ));
        }
    }
    findings
}

/// Whether the text of `/proc/net/route` leads to an address through this interface, without a router.
fn is_on_link(routes: &str, interface: &str, address: Ipv4Addr) -> bool {
    let number = |text: &str| u32::from_str_radix(text, 16).ok();
    routes.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [name, network, "00000000", _, _, _, _, mask, ..] = fields[..] else { return false };
        let masked = number(mask).map(|mask| u32::from_le_bytes(address.octets()) & mask);
        name == interface && masked.is_some() && masked == number(network)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_behind_a_router_or_a_tunnel_is_on_another_lan() {
        let routes = "eth0 00000000 0101A8C0 0003 0 0 0 00000000 0 0 0
            eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0
            wg0 0000000A 00000000 0001 0 0 0 000000FF 0 0 0";
        let found = [[192, 168, 1, 7], [192, 168, 2, 7], [10, 0, 0, 1]]
            .map(|ip| is_on_link(routes, "eth0", ip.into()));
        assert_eq!(found, [true, false, false]);
    }
}
