//! Builds a scenario's network, and forms its cluster with the commands that a user would run.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use sustain_testkit::backbone::Conditions;
use sustain_testkit::sites::Sites;

use super::scenarios::Scenario;
use crate::cluster::Cluster;
use crate::faults::settings::Settings;
use crate::faults::testbed::{SERVICE, Testbed, ensure, json_output, mount_disk, name};
use crate::faults::workload::Workload;
use crate::marks::http_of;
use crate::support::set_environment;

const RELAY_NAME: &str = "relay.test";
pub(super) const RELAY_UPLOAD_BYTES_PER_SECOND: u64 = 512 << 10;

/// The network, with the first node configured.
pub(in crate::faults) fn testbed(
    scenario: &Scenario,
    workload: &'static dyn Workload,
    settings: &Settings,
    logs: &Path,
) -> Testbed {
    let round_trip = Duration::from_millis(scenario.round_trip_ms);
    let conditions = Conditions { round_trip, loss_percent: scenario.loss_percent, seed: settings.seed };
    let sites = Sites::new(scenario.sites, conditions).unwrap();
    let address = sites.public_address(0).to_string();
    // Clients use this cluster's loopback addresses, each in the namespace of its node.
    let cluster = Cluster::planned_with(&settings.snapctl, &std::env::temp_dir(), 1, &[]);
    let mut bed = Testbed::empty(cluster, workload, logs);
    bed.sites = Some(sites);
    let config = fs::read_to_string(bed.cluster.config(0)).unwrap();
    let config = config.replace(&bed.cluster.address(0).to_string(), &address);
    let mut config = format!("{config}domain = \"site-1\"\n");
    if scenario.has_named_relay {
        config = format!(
            "listen = \"[::]:7411\"\naddresses = [\"{RELAY_NAME}:7411\"]\n{config}\n\
             [share]\nupload = \"{}KiB\"\n",
            RELAY_UPLOAD_BYTES_PER_SECOND >> 10
        );
    }
    fs::write(bed.cluster.config(0), config).unwrap();
    bed
}

/// Each node is invited by the one before it, whatever router that one is behind.
pub(in crate::faults) fn form_cluster(
    bed: &mut Testbed,
    scenario: &Scenario,
    settings: &Settings,
) -> Result<(), String> {
    bed.publish_name();
    start(bed, 0, settings);
    for node in 1..scenario.sites.iter().map(|site| site.hosts).sum() {
        join(bed, node)?;
        start(bed, node, settings);
        bed.wait("all nodes to reach each other", || bed.reach_each_other(&bed.nodes()))?;
        bed.note(&format!("  {} has joined", name(node)));
    }
    let mut create = command_at(bed, scenario.primary);
    create.args(["service", "create", SERVICE, "--durability", settings.durability()]);
    create.args(["--timeout", if settings.has_log() { "10m" } else { "45s" }, "--config"]);
    create.arg(bed.cluster.config(scenario.primary.into()));
    bed.workload.define(&mut create, &bed.cluster.directory().join("service"));
    json_output(&mut create).map_err(|error| format!("`service create`: {error}"))?;
    bed.note("  the service is created");
    Ok(())
}

fn join(bed: &mut Testbed, node: u8) -> Result<(), String> {
    let is_witness = bed.witness == Some(node);
    let invite: &[&str] = if is_witness { &["invite", "--witness"] } else { &["invite"] };
    let invitation = bed.wait("an invitation", || bed.snapctl(node - 1, invite))?;
    let mut join = command_at(bed, node);
    join.args(["join", invitation["token"].as_str().unwrap(), "--name", &name(node)]);
    if !is_witness {
        join.args(["--domain", &format!("site-{}", bed.sites().site_of(node) + 1)]);
    }
    join.arg("--dir").arg(bed.cluster.config(node.into()).parent().unwrap());
    json_output(&mut join).map_err(|error| format!("`join` at {}: {error}", name(node)))?;
    bed.cluster.nodes.push(None);
    Ok(())
}

fn command_at(bed: &Testbed, node: u8) -> Command {
    let mut command = bed.network().command(node, &bed.cluster.programs[0]);
    set_environment(&mut command);
    command.arg("--json");
    command
}

/// Starts a node with its own disk, and with the testbed's host names in its private mount namespace.
fn start(bed: &mut Testbed, node: u8, settings: &Settings) {
    let config = bed.cluster.config(node.into());
    // None of these edits concerns the network between the nodes.
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("http = \"{}\"\n{text}", http_of(&bed.cluster, node))).unwrap();
    bed.cluster.allow(node.into(), &["command-driver"]);
    let disk = mount_disk(&config, settings);
    let hosts = bed.cluster.directory().join("hosts");
    let mut mount = disk.wrap(Command::new("mount").arg("--bind").arg(hosts).arg("/etc/hosts"));
    assert!(mount.status().unwrap().success(), "cannot mount the host names");
    bed.disks.push(disk);
    bed.start_nodes();
}

impl Testbed {
    pub(in crate::faults) fn sites(&self) -> &Sites {
        self.sites.as_ref().unwrap()
    }

    /// Points the first node's host name at its current address, as dynamic DNS would.
    pub(super) fn publish_name(&self) {
        let hosts = format!("127.0.0.1 localhost\n{} {RELAY_NAME}\n", self.sites().public_address(0));
        fs::write(self.cluster.directory().join("hosts"), hosts).unwrap();
    }

    /// Whether each of these nodes reports all the others as reachable.
    pub(super) fn reach_each_other(&self, nodes: &[u8]) -> Result<(), String> {
        nodes.iter().try_for_each(|&node| {
            let status = self.cluster.admin(node.into(), "/v1/status").map_err(|error| error.to_string())?;
            nodes.iter().filter(|other| **other != node).try_for_each(|&other| {
                let is_reachable = peer(&status, other)["reachable"] == true;
                ensure(is_reachable, || format!("{} does not reach {}", name(node), name(other)))
            })
        })
    }
}

/// A peer's entry in the status from `snapctl` or from the admin API, or null.
pub(super) fn peer(status: &Value, node: u8) -> &Value {
    let mut peers = status["peers"].as_array().into_iter().flatten();
    peers
        .find(|peer| peer["name"] == name(node) || peer["peer"]["name"] == name(node))
        .unwrap_or(&Value::Null)
}
