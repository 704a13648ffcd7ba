//! The demo's cluster: node processes with a temporary directory and dedicated loopback addresses.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use sustain_base::error_chain;
use sustain_node::admin::EventsQuery;
use sustain_node::clock::wall_ms;
use sustain_node::config::{
    ClientAddresses, Config, DurabilityMode, ServiceConfig, ServiceSettings, add_service,
};
use sustain_node::events::NodeEvent;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, StatusQuery};
use sustain_node::{ClusterPlan, NodeReport, PlannedNode, exit};
use sustain_proto::NodeId;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::Settings;
use crate::client::Client;
use crate::guest::planned_service;
use crate::target::read_config;

/// A node of the demo.
pub(crate) struct DemoNode {
    pub(crate) name: String,
    pub(crate) id: NodeId,
    /// The address at which the node accepts the service's clients.
    pub(crate) service: SocketAddr,
    /// The address of its status page.
    pub(crate) http: SocketAddr,
    config: PathBuf,
    process: Option<Child>,
    client: Client,
    seen: u64,
}

/// The demo's cluster. Dropping it kills its processes and removes its directory.
pub(crate) struct DemoCluster {
    /// The nodes, in order of priority.
    pub(crate) nodes: Vec<DemoNode>,
    directory: TempDir,
}

/// The record of a kill.
pub(crate) struct Killed {
    /// Wall-clock time of the kill.
    pub(crate) time_ms: u64,
    /// The QEMU process that was killed too.
    pub(crate) vm_pid: Option<u32>,
}

/// All nodes use the same ports, since each has its own loopback address.
const NODE_PORT: u16 = 7411;
const SERVICE_PORT: u16 = 8080;
const HTTP_PORT: u16 = 7480;

/// Number of subnets to try. Concurrent demos occasionally pick the same one out of about 60,000.
const ADDRESS_TRIES: usize = 8;

/// How long a node may take to respond on its admin socket.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a killed process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

fn failed(action: &str, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(exit::FAILURE, format!("cannot {action}: {error}"))
}

/// Finds one address per node in an unused /24 of 127/8.
fn free_addresses(nodes: usize) -> Result<Vec<IpAddr>, Failure> {
    let last = u8::try_from(nodes).map_err(|error| failed("number the nodes", &error))?;
    for _ in 0..ADDRESS_TRIES {
        let [second, third] = rand::random::<[u8; 2]>();
        // Avoid 127.0.0.0/16, where other programs listen.
        let addresses: Vec<IpAddr> =
            (1..=last).map(|node| Ipv4Addr::new(127, second.max(1), third, node).into()).collect();
        let free = addresses.iter().all(|address| {
            std::net::UdpSocket::bind((*address, NODE_PORT)).is_ok()
                && [SERVICE_PORT, HTTP_PORT]
                    .iter()
                    .all(|port| std::net::TcpListener::bind((*address, *port)).is_ok())
        });
        if free {
            return Ok(addresses);
        }
    }
    Err(Failure::new(
        exit::FAILURE,
        format!("cannot find free loopback addresses (UDP {NODE_PORT}, TCP {SERVICE_PORT} and {HTTP_PORT})"),
    ))
}

/// Adds what a [`ClusterPlan`] cannot express to a node's configuration.
fn complete(
    path: &Path,
    http: SocketAddr,
    durability: DurabilityMode,
    mut configure: impl FnMut(&mut ServiceConfig) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let unusable = |error: &dyn std::fmt::Display| failed("write a node's configuration", error);
    let mut config: Config = toml::from_str(&read_config(path)?).map_err(|error| unusable(&error))?;
    config.http = Some(http);
    let services = std::mem::take(&mut config.services);
    let mut text = toml::to_string(&config).map_err(|error| unusable(&error))?;
    for mut service in services {
        configure(&mut service)?;
        let mut service = ServiceSettings::from(service);
        let options = &mut service.options;
        options.durability = Some(durability);
        // The counter has no use for its clients' addresses, and the timeline shows a snapshot for each interval.
        options.client_addresses = Some(ClientAddresses::Hidden);
        options.idle_interval = Some(service.config.interval);
        (text, _) =
            add_service(&text, path, &service, &[]).map_err(|error| unusable(&error_chain(&error)))?;
    }
    std::fs::write(path, text).map_err(|error| unusable(&error))
}

impl DemoCluster {
    /// Writes the configurations and starts the nodes.
    pub(crate) async fn start(settings: &Settings) -> Result<Self, Failure> {
        let directory = tempfile::Builder::new().prefix("sustain-demo-").tempdir();
        let directory = directory.map_err(|error| failed("create a directory", &error))?;
        let addresses = free_addresses(settings.nodes)?;
        let at = |port| addresses.iter().map(move |address| SocketAddr::new(*address, port));
        settings.source.prepare(directory.path())?;
        let services = vec![planned_service(&settings.guest, at(SERVICE_PORT).collect())];
        let plan = ClusterPlan { cluster: "demo".to_owned(), addresses: at(NODE_PORT).collect(), services };
        let written =
            plan.write(directory.path()).map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
        for (planned, http) in written.iter().zip(at(HTTP_PORT)) {
            complete(&planned.config, http, settings.durability, |service| {
                settings.source.configure(service, directory.path())
            })?;
        }
        let node = |planned: &PlannedNode| DemoNode {
            name: planned.node.name.clone(),
            id: planned.node.id,
            service: SocketAddr::new(planned.node.address.ip(), SERVICE_PORT),
            http: SocketAddr::new(planned.node.address.ip(), HTTP_PORT),
            client: Client::new(planned.config.with_file_name("admin.sock")),
            config: planned.config.clone(),
            process: None,
            seen: 0,
        };
        let mut cluster = Self { nodes: written.iter().map(node).collect(), directory };
        for node in &mut cluster.nodes {
            node.spawn()?;
        }
        for node in 0..cluster.nodes.len() {
            cluster.wait_ready(node).await.map_err(|failure| cluster.attach_logs(failure))?;
        }
        Ok(cluster)
    }

    /// Describes the cluster's addresses and directory.
    pub(crate) fn location(&self) -> String {
        let first = self.nodes.first().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |node| node.service.ip());
        format!("addresses from {first}, files in {}", self.directory.path().display())
    }

    async fn wait_ready(&mut self, number: usize) -> Result<(), Failure> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let failure = match self.status(number).await {
                Ok(_) => return Ok(()),
                Err(failure) => failure,
            };
            let node = &mut self.nodes[number];
            if let Some(Ok(Some(status))) = node.process.as_mut().map(Child::try_wait) {
                return Err(Failure::new(
                    exit::FAILURE,
                    format!("{} exited at startup: {status}", node.name),
                ));
            }
            if Instant::now() > deadline {
                return Err(failure);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// A node's status.
    pub(crate) async fn status(&self, node: usize) -> Result<NodeReport, Failure> {
        self.nodes[node].client.get_async(routes::STATUS.query(&StatusQuery::default())).await
    }

    /// Whether the service runs on a node with a gateway.
    pub(crate) async fn has_gateway(&self, node: usize) -> Result<bool, Failure> {
        let status = self.status(node).await?;
        let Some(service) = status.services.first() else { return Ok(false) };
        self.nodes[node].client.get_async(routes::HAS_GATEWAY.of(service.name())).await
    }

    /// Returns a node's events since the previous call.
    pub(crate) async fn drain_events(&mut self, node: usize) -> Result<Vec<NodeEvent>, Failure> {
        let node = &mut self.nodes[node];
        let query = EventsQuery { after: node.seen, wait_ms: 0 };
        let events = node.client.get_async(routes::EVENTS.query(&query)).await?;
        node.seen = events.last().map_or(node.seen, |event| event.number);
        Ok(events)
    }

    /// Kills a node and its QEMU with SIGKILL, simulating a power failure.
    pub(crate) async fn kill(&mut self, number: usize, vm_pid: Option<u32>) -> Result<Killed, Failure> {
        let node = &mut self.nodes[number];
        let mut process =
            node.process.take().ok_or_else(|| Failure::new(exit::FAILURE, "the primary is not running"))?;
        let time_ms = wall_ms();
        process.start_kill().map_err(|error| failed("kill the primary", &error))?;
        let qemu = vm_pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        if let Some(qemu) = qemu {
            // It may have died with its daemon already.
            let _ = kill_process(qemu, Signal::KILL);
        }
        process.wait().await.map_err(|error| failed("wait for the primary to exit", &error))?;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while vm_pid.is_some_and(is_running) {
            if Instant::now() > deadline {
                return Err(Failure::new(exit::FAILURE, "the killed QEMU process is still running"));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(Killed { time_ms, vm_pid })
    }

    /// Starts a killed node again.
    pub(crate) async fn restart(&mut self, number: usize) -> Result<(), Failure> {
        self.nodes[number].seen = 0;
        self.nodes[number].spawn()?;
        self.wait_ready(number).await
    }

    /// Appends the last lines of each node's log to a failure.
    pub(crate) fn attach_logs(&self, mut failure: Failure) -> Failure {
        if failure.exit_code == exit::INTERRUPTED {
            return failure;
        }
        for node in &self.nodes {
            let log = std::fs::read_to_string(node.log()).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            for line in &lines[lines.len().saturating_sub(6)..] {
                failure.error.push_str(&format!("\n  {}: {line}", node.name));
            }
        }
        failure.hint.get_or_insert_with(|| "`snapctl demo --keep` keeps the nodes' logs".to_owned());
        failure
    }

    /// Stops all nodes. Returns the directory if `keep` is set, and removes it otherwise.
    pub(crate) async fn stop(mut self, keep: bool) -> Option<PathBuf> {
        for node in &mut self.nodes {
            if let Some(process) = &node.process
                && let Some(pid) = process.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?))
            {
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        for node in &mut self.nodes {
            if let Some(mut process) = node.process.take()
                && tokio::time::timeout(EXIT_TIMEOUT, process.wait()).await.is_err()
            {
                // The grace period is over. This call also reaps the child.
                let _ = process.kill().await;
            }
        }
        keep.then(|| self.directory.keep())
    }
}

impl DemoNode {
    /// Whether its process was started and not killed.
    pub(crate) fn is_alive(&self) -> bool {
        self.process.is_some()
    }

    fn log(&self) -> PathBuf {
        self.config.with_file_name("log")
    }

    fn spawn(&mut self) -> Result<(), Failure> {
        let program = std::env::current_exe().map_err(|error| failed("find this program", &error))?;
        let log = File::options().create(true).append(true).open(self.log());
        let log = log.map_err(|error| failed("open a node's log", &error))?;
        let process = Command::new(program)
            .arg("node")
            .arg("--config")
            .arg(&self.config)
            .arg("--stop-with-stdin")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .env("NO_COLOR", "1")
            // Ctrl-C then reaches only the demo, which stops its nodes in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed("start a node", &error))?;
        self.process = Some(process);
        Ok(())
    }
}

/// Whether a process is still running. A zombie has an empty command line.
fn is_running(pid: u32) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}
