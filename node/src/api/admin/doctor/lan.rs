//! Checks the interface through which guests join the LAN.

use std::net::{IpAddr, Ipv4Addr};

use procfs::net::RouteEntry;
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
    let routes = procfs::net::route().unwrap_or_default();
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

/// Whether a route leads to an address through this interface, without a router.
fn is_on_link(routes: &[RouteEntry], interface: &str, address: Ipv4Addr) -> bool {
    let mut direct = routes.iter().filter(|route| route.iface == interface && route.gateway.is_unspecified());
    direct.any(|route| address & route.mask == route.destination)
}

#[cfg(test)]
mod tests {
    use procfs::FromRead;
    use procfs::net::RouteEntries;

    use super::*;

    #[test]
    fn an_address_behind_a_router_or_a_tunnel_is_on_another_lan() {
        let table = "heading
            eth0 00000000 0101A8C0 0003 0 0 0 00000000 0 0 0
            eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0
            wg0 0000000A 00000000 0001 0 0 0 000000FF 0 0 0";
        let RouteEntries(routes) = RouteEntries::from_read(table.as_bytes()).unwrap();
        let found = [[192, 168, 1, 7], [192, 168, 2, 7], [10, 0, 0, 1]]
            .map(|ip| is_on_link(&routes, "eth0", ip.into()));
        assert_eq!(found, [true, false, false]);
    }
}
