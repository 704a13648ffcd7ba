//! Cuts off one of three nodes that are in sites.

use sustain_testkit::process::output;
use sustain_testkit::sites::Sites;

/// Drops all packets between a node and the others. The backbone can do that only for a whole site.
pub(super) fn isolate(sites: &Sites, node: u8) {
    let site = sites.site_of(node);
    if sites.hosts_in(site) == [node] {
        for other in (0..3).filter(|other| *other != node) {
            sites.backbone().block(site, sites.site_of(other));
        }
    } else {
        connect(sites, node, "nomaster");
    }
}

pub(super) fn heal(sites: &Sites) {
    sites.backbone().heal();
    for node in (0..3).filter(|node| sites.hosts_in(sites.site_of(*node)).len() > 1) {
        connect(sites, node, "master lan");
    }
}

/// Changes whether a node's port is part of its router's bridge. The routers' namespaces follow those of the nodes.
fn connect(sites: &Sites, node: u8, membership: &str) {
    let mut ip = sites.hosts().command(3 + sites.site_of(node), "ip".as_ref());
    output(ip.args(["link", "set", &format!("port{node}")]).args(membership.split(' '))).unwrap();
}
