//! Compares the paths and warnings that the nodes report with what their routers permit.

use sustain_testkit::sites::{Access, Sites};

use super::Trial;
use super::setup::peer;
use crate::faults::testbed::{Testbed, ensure, name};
use crate::support::set_environment;

impl Trial<'_, '_> {
    /// Every pair has a direct path if one is possible, and a relay otherwise. Every node holds snapshots.
    pub(super) fn expect_paths(&mut self) -> Result<(), String> {
        let bed = &self.run.bed;
        bed.wait("the expected paths", || {
            bed.nodes().into_iter().try_for_each(|node| check_node(bed, node))
        })?;
        bed.note("  all paths are as expected");
        Ok(())
    }

    /// Exactly these nodes warn, in `status` and in `doctor`, that the first node is the only relay.
    pub(super) fn expect_warnings(&mut self, nodes: &[u8]) -> Result<(), String> {
        let bed = &self.run.bed;
        for node in bed.nodes() {
            bed.wait("the warnings about relays", || check_warnings(bed, node, nodes.contains(&node)))?;
        }
        bed.note(&format!("  {} nodes warn of a sole relay", nodes.len()));
        Ok(())
    }
}

fn check_node(bed: &Testbed, node: u8) -> Result<(), String> {
    let (status, sites) = (bed.snapctl(node, &["status"])?, bed.sites());
    for other in bed.nodes().into_iter().filter(|other| *other != node) {
        let entry = peer(&status, other);
        let is_expected = if can_be_direct(sites, node, other) {
            entry["path"] == "direct"
        } else {
            let reaches_both =
                |relay| can_be_direct(sites, node, relay) && can_be_direct(sites, relay, other);
            entry["path"] == "relayed" && relay(bed, entry).is_some_and(reaches_both)
        };
        ensure(is_expected, || format!("from {} to {}: {entry}", name(node), name(other)))?;
    }
    let held = status["services"][0]["snapshots_held"].as_u64();
    ensure(held > Some(0), || format!("{} holds no snapshot", name(node)))
}

fn check_warnings(bed: &Testbed, node: u8, must_warn: bool) -> Result<(), String> {
    let warnings = bed.snapctl(node, &["status"])?["path_warnings"].clone();
    let list = warnings.as_array().ok_or("the status has no path_warnings")?;
    ensure(list.len() == usize::from(must_warn), || format!("{} has the warnings {warnings}", name(node)))?;
    let Some(warning) = list.first().and_then(|warning| warning.as_str()) else { return Ok(()) };
    ensure(warning.contains(&format!("relay {}", name(0))), || format!("the wrong relay: {warning}"))?;
    let mut doctor =
        bed.disks[usize::from(node)].wrap(&bed.network().command(node, &bed.cluster.programs[0]));
    set_environment(&mut doctor);
    let output =
        doctor.args(["--json", "doctor", "--config"]).arg(bed.cluster.config(node.into())).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    ensure(text.contains("would split the cluster"), || {
        format!("`doctor` at {} does not warn: {text}", name(node))
    })
}

/// The relay in a peer's entry of a status.
pub(super) fn relay(bed: &Testbed, entry: &serde_json::Value) -> Option<u8> {
    bed.nodes().into_iter().find(|node| entry["relay"] == name(*node))
}

/// Hole punching fails if either router picks random ports, because the other admits only the port that it sent to.
fn can_be_direct(sites: &Sites, one: u8, other: u8) -> bool {
    let places = [one, other].map(|node| sites.site_of(node));
    let ends = places.map(|site| sites.site(site));
    places[0] == places[1]
        || ends.iter().any(|site| site.access == Access::Public)
        || ends.iter().all(|site| site.has_ipv6)
        || ends.iter().all(|site| site.access != Access::RandomPorts)
}
