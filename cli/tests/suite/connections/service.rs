//! A service on three nodes, and the ways in which it changes its primary.

use std::ffi::OsString;
use std::fs::File;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use sustain_testkit::process::output;

use super::echo::Echo;
use super::saved_boot;
use crate::cluster::{Cluster, get_text};
use crate::counter::has_current_voters;
use crate::support::{PROGRAM, guest_options, run_of};

pub(super) const NAME: &str = "served";
pub(super) const NODES: usize = 3;
/// The time allowed for each step.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const BOOT_TIMEOUT: Duration = Duration::from_secs(1_100);

/// The nodes' ports. None needs privileges.
pub(super) const ECHO: u16 = 7007;
pub(super) const SSH: u16 = 2222;
pub(super) const SMTP: u16 = 2525;
pub(super) const DNS: u16 = 5300;
pub(super) const POSTGRES: u16 = 5432;
pub(super) const HTTP: u16 = 8080;

/// The options of `service create` and `service add` for the counter guest and its echo service.
pub(super) fn echo_options() -> Vec<String> {
    let mut options = guest_options().to_vec();
    options.extend(["--forward".to_owned(), format!("{ECHO}:7")]);
    options
}

pub(super) struct Service {
    cluster: Cluster,
    /// The program that runs a node, and its leading arguments.
    pub(super) launcher: Vec<OsString>,
}

impl Deref for Service {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Service {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

/// Setup.
impl Service {
    /// Nodes that have not started.
    pub(super) fn planned(cluster: Cluster) -> Self {
        let launcher = vec![cluster.programs[0].clone().into()];
        Self { cluster, launcher }
    }

    pub(super) fn on_loopback() -> Self {
        Self::planned(Cluster::planned(NODES as u8, &[]))
    }

    /// Resumes the database guest, with all nodes on loopback.
    pub(super) fn database_on_loopback() -> Self {
        let service = Self::on_loopback();
        saved_boot::load(&service);
        service.with_database()
    }

    /// Starts the nodes, and the counter guest on the first.
    pub(super) fn with_echo(mut self, options: &[&str]) -> Self {
        (0..NODES).for_each(|node| self.start(node));
        let usual = echo_options();
        let usual: Vec<&str> = usual.iter().map(String::as_str).collect();
        self.create_service(0, NAME, &[&usual, options].concat());
        self.echo(0).close().unwrap();
        self.wait_until_protected();
        self
    }

    /// Starts nodes that have loaded the saved boot, and runs its database guest in synchronous mode on the first.
    pub(super) fn with_database(mut self) -> Self {
        (0..NODES).for_each(|node| self.start(node));
        self.wait_for_database();
        self.move_to(0);
        self.run(&["service", "set", NAME, "--yes", "--durability", "sync"]);
        self.until("synchronous mode", || (self.state(0)["durability"] == "sync").then_some(()));
        self.wait_until_protected();
        self
    }

    pub(super) fn wait_for_servers(&self) {
        let script = "systemctl is-system-running --wait || :; pg_isready";
        self.wait_up_to(BOOT_TIMEOUT, "the guest's servers", || self.try_shell(script).ok());
    }

    pub(super) fn wait_for_database(&self) {
        self.wait_for_servers();
        self.wait_until_protected();
    }

    /// Starts a node. Its log continues.
    pub(super) fn start(&mut self, node: usize) {
        let log = File::options().create(true).append(true).open(self.config(node).with_file_name("log"));
        let mut command = self.command(node as u8, self.launcher[0].as_ref());
        command.args(&self.launcher[1..]);
        self.try_spawn_with(node as u8, command, log.unwrap()).unwrap();
    }
}

/// Observations.
impl Service {
    pub(super) fn until<T>(&self, what: &str, get: impl FnMut() -> Option<T>) -> T {
        self.wait_up_to(TIMEOUT, what, get)
    }

    /// The value of a result. An error fails the test, with the nodes' logs.
    pub(super) fn expect<T>(&self, what: &str, result: std::io::Result<T>) -> T {
        result.unwrap_or_else(|error| panic!("{what}: {error}\n{}", self.logs()))
    }

    pub(super) fn entry(&self, node: usize, port: u16) -> SocketAddr {
        (self.address(node as u8), port).into()
    }

    /// A connection to the counter guest's echo service.
    pub(super) fn echo(&self, node: usize) -> Echo {
        self.until("the echo service", || Echo::connect(self.entry(node, ECHO)).ok())
    }

    /// Waits until the database guest's web server answers through a node on loopback.
    pub(super) fn wait_for_nginx(&self, node: usize) {
        self.until("nginx", || get_text(self.entry(node, HTTP), "/").filter(|page| page.contains("nginx")));
    }

    fn live(&self) -> Vec<usize> {
        (0..NODES).filter(|node| self.nodes[*node].is_some()).collect()
    }

    /// The service's status at a node, or null.
    pub(super) fn state(&self, node: usize) -> Value {
        self.admin(node, "/v1/status").map_or(Value::Null, |status| status["services"][0].clone())
    }

    pub(super) fn primary(&self) -> usize {
        self.until("a primary", || self.find_primary(self.live()))
    }

    pub(super) fn wait_for_voters(&self) {
        let state = || Some(self.state(self.find_primary(self.live())?));
        self.until("current voters", || has_current_voters(NODES, state).then_some(()));
    }

    /// Waits until all nodes are connected, and the present state would survive the primary.
    pub(super) fn wait_until_protected(&self) {
        for node in 0..NODES {
            self.wait_for_peers(node);
            // A node that has just started votes before it can take the service.
            self.until("the node's role", || {
                matches!(self.state(node)["role"].as_str()?, "server" | "candidate").then_some(())
            });
        }
        let primary = self.primary();
        if self.state(primary)["durability"] == "sync" {
            self.wait_for_voters();
        } else {
            self.wait_for_durability(primary);
        }
    }

    /// Runs a script in the guest, and returns its output.
    pub(super) fn shell(&self, script: &str) -> String {
        self.until("the guest agent", || self.try_shell("true").ok());
        self.expect(script, self.try_shell(script))
    }

    fn try_shell(&self, script: &str) -> std::io::Result<String> {
        let mut command = run_of(PROGRAM.as_ref());
        command.args(["exec", NAME, "--timeout", "5m", "--config"]).arg(self.config(self.live()[0]));
        output(command.args(["--", "sh", "-ec", script]))
    }
}

/// Changes.
impl Service {
    /// Runs `snapctl` at the first running node.
    pub(super) fn run(&self, arguments: &[&str]) -> Value {
        self.expect("snapctl", self.try_at(self.live()[0], arguments))
    }

    pub(super) fn move_to(&self, node: usize) {
        self.run(&["move", NAME, &format!("node-{}", node + 1), "--timeout", "2m"]);
        assert_eq!(self.primary(), node, "{}", self.logs());
    }

    /// Stops a node with SIGTERM.
    pub(super) fn shut_down(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
        let status = self.nodes[node].take().unwrap().wait().unwrap();
        assert!(status.success(), "{status}\n{}", self.logs());
    }

    /// Returns the primary, after moving the service if it runs on `entry`.
    pub(super) fn primary_other_than(&self, entry: usize) -> usize {
        if self.primary() == entry {
            self.move_to((entry + 1) % NODES);
            self.wait_until_protected();
        }
        self.primary()
    }
}
