//! Observes a running cluster: its commands, its admin API and its HTTP port.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use sustain_testkit::http;

use super::surface::Surface;
use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::support::{Bench, noise, run_of};

const HTTP_PORT: u16 = 7480;
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// A GET of a route that takes only POST is answered with 405, and that of an unknown route with 404.
const ADMIN_ROUTES: &str = "status events?after=0&wait_ms=0 push gather rebase gc pin unpin pins keys invite remove \
    move copy drill declare-lost log?service=counter verify";

struct Observation<'a> {
    cluster: Cluster,
    bench: Bench,
    client: &'a Path,
    surface: Surface,
}

/// Gives a node that has not started an HTTP port, and returns its address.
pub(super) fn enable_http(cluster: &Cluster, node: u8) -> SocketAddr {
    let address = SocketAddr::from((cluster.address(node), HTTP_PORT));
    let config = cluster.config(node.into());
    let text = fs::read_to_string(&config).unwrap();
    fs::write(config, format!("http = \"{address}\"\n{text}")).unwrap();
    address
}

/// Runs `daemon` on four nodes, and gives them commands with `client`.
pub(super) fn observe(daemon: &Path, client: &Path) -> Surface {
    let bench = Bench::new();
    let mut cluster = planned_with(daemon, &example(&bench), &["--type", "0"]);
    for node in 0..4 {
        if client != daemon {
            keep_former_defaults(&cluster.config(node.into()));
        }
        enable_http(&cluster, node);
        cluster.spawn(node);
    }
    assert_eq!(cluster.server(None), 0);
    count_durably(&cluster, 0);
    let mut observation = Observation { cluster, bench, client, surface: Surface::default() };
    observation.store_commands();
    observation.run(1, "drill counter");
    observation.routes();
    observation.cluster_commands();
    observation.surface
}

const FORMER_DEFAULTS: &str = "defaults = \"0.4\"\n";

/// Gives the service the defaults that it keeps in an upgrade. A released `join` adopts no service with newer ones.
fn keep_former_defaults(config: &Path) {
    let text = fs::read_to_string(config).unwrap();
    let with_key = format!("{FORMER_DEFAULTS}client-addresses = ");
    fs::write(config, text.replace("client-addresses = ", &with_key)).unwrap();
}

impl Observation<'_> {
    /// A node's configuration as its client reads it, without the keys that a release may lack.
    fn client_config(&self, node: usize) -> PathBuf {
        let path = self.cluster.config(node);
        if self.client == self.cluster.programs[node] {
            return path;
        }
        let copy = path.with_file_name("client.toml");
        let text = fs::read_to_string(path).unwrap().replace(FORMER_DEFAULTS, "");
        fs::write(&copy, text.replace("client-addresses = ", "# ")).unwrap();
        copy
    }

    fn run(&mut self, node: usize, line: &str) -> Value {
        let mut command = run_of(self.client);
        command.current_dir(self.bench.path("")).args(line.split(' '));
        command.arg("--config").arg(self.client_config(node));
        self.surface.run(&format!("node-{} {line}", node + 1), &mut command)
    }

    fn store_commands(&mut self) {
        self.bench.write("state", &noise(1, 100_000));
        for line in [
            "push files --region r=state --wait durable",
            "gather files@latest --to out",
            "pin files@latest --name p",
            "pins",
            "log files",
            "rebase files --dry-run",
            "gc files --keep-last 1 --dry-run",
            "verify files",
            "key list",
        ] {
            self.run(0, line);
        }
    }

    fn routes(&mut self) {
        self.cluster.wait("a rebase among the events", || {
            let events = self.cluster.admin(0, "/v1/events?after=0&wait_ms=0").ok()?;
            events.as_array()?.iter().any(|event| event["event"] == "rebased").then_some(())
        });
        for route in ADMIN_ROUTES.split(' ').map(|route| format!("/v1/{route}")) {
            let response = http::get_unix(&self.cluster.admin_socket(0), &route, TIMEOUT).unwrap();
            self.surface.add_response(&route, &response);
        }
        let addresses = [0, 1].map(|node| SocketAddr::from((self.cluster.address(node), HTTP_PORT)));
        let get = |node: usize, path: &str| http::get(addresses[node], path, TIMEOUT).unwrap();
        let mark = self.surface.add_response("/services/counter/mark", &get(1, "/services/counter/mark"));
        let path = format!("/services/counter/marks/{}?wait_ms=30000", mark["mark"].as_str().unwrap());
        self.surface.add_response("/services/counter/marks/MARK", &get(1, &path));
        for path in ["/services/unknown/mark", "/services/counter/marks/malformed"] {
            self.surface.add_response(path, &get(1, path));
        }
        // The primary measures pauses, and the standby has run a drill.
        for node in [0, 1] {
            self.surface.add_metrics(&get(node, "/metrics").body);
        }
    }

    fn cluster_commands(&mut self) {
        for (node, line) in [
            (0, "unpin p"),
            (0, "status"),
            (1, "status"),
            (0, "declare-lost counter ffff"),
            (0, "remove node-1 --yes"),
            (0, "copy counter node-3"),
            (0, "shrink counter"),
            (0, "move counter node-2"),
        ] {
            self.run(node, line);
        }
        let invitation = self.run(0, "invite");
        let mut join = run_of(self.client);
        join.args(["join", invitation["token"].as_str().unwrap(), "--name", "new", "--address"]);
        join.arg(self.cluster.address(4).to_string()).arg("--dir").arg(self.bench.path("new"));
        self.surface.run("join", &mut join);

        self.run(0, "remove node-4 --yes");
        let mut removed = self.cluster.nodes[3].take().unwrap();
        let ended = self.cluster.wait("the removed node to exit", || removed.try_wait().unwrap());
        self.surface.add(format!("node (removed): exit code {}", ended.code().unwrap()));
    }
}
