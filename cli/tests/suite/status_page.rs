//! The status page, health endpoints, metrics and notifications. `make test-connections SLICE=page` also runs the tests
//! that need Chromium or promtool.

mod browser;
mod endpoints;
mod host_names;
mod notifications;
mod overview;
mod rendering;

use std::path::Path;

use crate::cluster::Cluster;
use crate::command_failover::add_to;
use crate::marks::enable_http;
use crate::support::PROGRAM;

/// Configures nodes on loopback with HTTP and the example service, without starting them.
fn planned(nodes: u8, programs: &Path, options: &[&str]) -> Cluster {
    let cluster = Cluster::planned(nodes, &[]);
    add_to(&cluster, PROGRAM.as_ref(), programs, options);
    enable_http(&cluster);
    cluster
}

fn edit_config(cluster: &Cluster, node: usize, edit: impl FnOnce(String) -> String) {
    let path = cluster.config(node);
    std::fs::write(&path, edit(std::fs::read_to_string(&path).unwrap())).unwrap();
}
