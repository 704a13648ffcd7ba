//! A cluster that runs a workload, with a network namespace and a file system for each node.

use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use sustain_testkit::network::Network;
use sustain_testkit::process::{Process, output};
use sustain_testkit::sites::Sites;

use super::clients::{Journal, Pool};
use super::disk::Disk;
use super::settings::Settings;
use super::workload::Workload;
use crate::cluster::Cluster;
use crate::connections::lan::GUEST;
use crate::marks::enable_http;
use crate::support::{run_of, set_environment};

pub(crate) const SERVICE: &str = "checked";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Testbed {
    /// They are dropped first, because a node cannot be killed while its disk hangs.
    pub(super) disks: Vec<Disk>,
    pub(super) cluster: Cluster,
    pub(super) workload: &'static dyn Workload,
    pub(super) journal: Arc<Journal>,
    pub(super) tolerance: u8,
    /// The network, if the nodes are in different places and not on the cluster's own bridge.
    pub(super) sites: Option<Sites>,
    /// The DHCP server, if the guest is on the LAN. The testbed's thread and all clients are then on the router.
    pub(super) dhcp: Option<Process>,
    /// The node that votes, but neither runs the service nor has clients.
    pub(super) witness: Option<u8>,
    /// The variable with which daemons that start from now on break their guarantee.
    pub(super) test_switch: Option<&'static str>,
    /// The time allowed for the boot that follows a failover. It is set only in disk mode.
    pub(super) boot_time: Option<Duration>,
    pub(super) logs: PathBuf,
}

impl Testbed {
    pub(super) fn new(workload: &'static dyn Workload, settings: &Settings, nodes: u8, logs: &Path) -> Self {
        let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), nodes)
            .unwrap_or_else(|reason| panic!("fault tests need network namespaces: {reason}"));
        cluster.programs.fill(settings.snapctl.clone());
        enable_http(&cluster);
        // With the default of 1, nothing is ever durable on two nodes.
        let tolerance = settings.tolerance.unwrap_or(u8::from(nodes > 2));
        let mut add = cluster.network().command(0, &settings.snapctl);
        set_environment(&mut add);
        add.args(["--json", "service", "add", SERVICE, "--tolerance", &tolerance.to_string()]);
        // Released versions lack the option.
        if settings.has_log() {
            add.args(["--durability", settings.durability()]);
        }
        workload.define(&mut add, &cluster.directory().join("service"));
        let configs: Vec<PathBuf> = (0..nodes).map(|node| cluster.config(node.into())).collect();
        for config in &configs {
            add.arg("--config").arg(config);
        }
        json_output(&mut add).unwrap();
        let disks = configs.iter().map(|config| mount_disk(config, settings)).collect();
        Self { disks, tolerance, ..Self::empty(cluster, workload, logs) }
    }

    /// Three nodes without a service, which are not started yet.
    pub(super) fn without_service(workload: &'static dyn Workload, settings: &Settings, logs: &Path) -> Self {
        let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
        cluster.programs.fill(settings.snapctl.clone());
        let disks = (0..3).map(|node| mount_disk(&cluster.config(node), settings)).collect();
        Self { disks, ..Self::empty(cluster, workload, logs) }
    }

    /// A testbed with the default tolerance. A node becomes part of it when its disk is added.
    pub(super) fn empty(cluster: Cluster, workload: &'static dyn Workload, logs: &Path) -> Self {
        fs::create_dir_all(logs).unwrap();
        let (journal, logs) = (Arc::new(Journal::new()), logs.to_owned());
        Self {
            cluster,
            disks: Vec::new(),
            workload,
            journal,
            tolerance: 1,
            sites: None,
            dhcp: None,
            witness: None,
            test_switch: None,
            boot_time: None,
            logs,
        }
    }

    pub(super) fn network(&self) -> &Network {
        self.sites.as_ref().map_or_else(|| self.cluster.network(), Sites::hosts)
    }

    pub(super) fn nodes(&self) -> Vec<u8> {
        (0..self.disks.len() as u8).collect()
    }

    /// The nodes that can run the service.
    pub(super) fn pcs(&self) -> Vec<u8> {
        self.pcs_among(&self.nodes())
    }

    pub(super) fn pcs_among(&self, nodes: &[u8]) -> Vec<u8> {
        nodes.iter().copied().filter(|node| Some(*node) != self.witness).collect()
    }

    pub(super) fn is_bridged(&self) -> bool {
        self.dhcp.is_some()
    }

    /// Runs `work` on the machine of a node's clients, with the address at which they reach the service.
    pub(super) fn as_client<T: Send>(&self, node: u8, work: impl FnOnce(Ipv4Addr) -> T + Send) -> T {
        if self.is_bridged() {
            return work(GUEST);
        }
        self.network().at(node, || work(self.cluster.address(node)))
    }

    /// Runs the work of [`Self::as_client`] in the background.
    pub(super) fn spawn_client<T: Send + 'static>(
        &self,
        node: u8,
        work: impl FnOnce(Ipv4Addr) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        if self.is_bridged() {
            return std::thread::spawn(|| work(GUEST));
        }
        let address = self.cluster.address(node);
        self.network().spawn_at(node, move || work(address))
    }

    /// Starts every daemon that is not running.
    pub(super) fn start_nodes(&mut self) {
        for node in self.nodes() {
            if self.cluster.nodes[usize::from(node)].is_none() {
                self.start_node(node);
            }
        }
    }

    pub(super) fn start_node(&mut self, node: u8) {
        let mut command =
            self.disks[usize::from(node)].wrap(&self.network().command(node, &self.cluster.programs[0]));
        if let Some(variable) = self.test_switch {
            command.env(variable, "1");
        }
        let log = self.log_file(&format!("{}.log", name(node)));
        self.cluster.try_spawn_with(node, command, log).unwrap();
    }

    /// Waits until the service has booted and has a durable snapshot.
    pub(super) fn initialize(&self) -> Result<(), String> {
        let timeout = 5 * self.workload.recovery_timeout();
        let initialize = |address| self.workload.initialize(address).map_err(|error| error.to_string());
        retry(timeout, "the service to start", || self.as_client(0, initialize))?;
        self.note("the service answers");
        retry(timeout, "a durable snapshot", || {
            let status = self.status(0)?;
            ensure(!status["durable"].is_null(), || status.to_string())
        })
    }

    /// Adds a line to the timeline. Times are UTC, as in the nodes' logs.
    pub(super) fn note(&self, text: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let (hour, minute, second) =
            (now.as_secs() / 3_600 % 24, now.as_secs() / 60 % 60, now.as_secs() % 60);
        let line = format!("{hour:02}:{minute:02}:{second:02}.{:03} {text}", now.subsec_millis());
        println!("{line}");
        writeln!(self.log_file("timeline.log"), "{:7} {line}", self.journal.now_ms()).unwrap();
    }

    /// Saves the writes and each node's status beside the logs.
    pub(super) fn save_state(&self) {
        let writes = self.journal.writes().into_iter().enumerate();
        let lines: String = writes.map(|(value, write)| format!("{value} {write:?}\n")).collect();
        fs::write(self.logs.join("writes.log"), lines).unwrap();
        for node in self.nodes() {
            let status = self.snapctl(node, &["status"]).unwrap_or_else(Value::from);
            fs::write(self.logs.join(format!("{}.json", name(node))), format!("{status:#}")).unwrap();
        }
    }

    fn log_file(&self, name: &str) -> File {
        File::options().create(true).append(true).open(self.logs.join(name)).unwrap()
    }

    pub(super) fn snapctl(&self, node: u8, arguments: &[&str]) -> Result<Value, String> {
        let mut command = run_of("timeout".as_ref());
        command.arg(self.patience().as_secs().to_string()).arg(&self.cluster.programs[0]);
        command.arg("--json").args(arguments).arg("--config").arg(self.cluster.config(node.into()));
        // Only the commands for keys read the store, and the others must work while its disk hangs.
        if arguments[0] == "key" {
            command = self.disks[usize::from(node)].wrap(&command);
        }
        json_output(&mut command)
            .map_err(|error| format!("`{}` at {}: {error}", arguments.join(" "), name(node)))
    }

    /// Runs a script in the guest through a node, and returns its output.
    pub(super) fn shell(&self, node: u8, script: &str) -> Result<String, String> {
        let mut command = run_of(&self.cluster.programs[0]);
        command.args(["exec", SERVICE, "--timeout", "10m", "--config"]).arg(self.cluster.config(node.into()));
        output(command.args(["--", "bash", "-ec", script])).map_err(|error| error.to_string())
    }

    /// The service's status at a node.
    pub(super) fn status(&self, node: u8) -> Result<Value, String> {
        Ok(self.snapctl(node, &["status"])?["services"][0].clone())
    }

    pub(super) fn is_disk_mode(&self) -> bool {
        self.boot_time.is_some()
    }

    /// The time allowed for each step of a recovery.
    fn patience(&self) -> Duration {
        self.workload.recovery_timeout() + self.boot_time.unwrap_or_default()
    }

    pub(super) fn wait<T>(
        &self,
        what: &str,
        attempt: impl FnMut() -> Result<T, String>,
    ) -> Result<T, String> {
        retry(self.patience(), what, attempt)
    }

    /// Waits until one node is the primary and all other PCs are its standbys, and returns that node.
    pub(super) fn wait_for_primary(&self) -> Result<u8, String> {
        self.wait("all nodes to follow one primary", || {
            let all = self.pcs().into_iter().map(|node| self.status(node)).collect::<Result<Vec<_>, _>>()?;
            let standbys = all.iter().filter(|status| status["role"] == "candidate").count();
            let agree =
                standbys + 1 == all.len() && all.iter().all(|status| status["term"] == all[0]["term"]);
            let primary = all.iter().position(|status| agree && status["role"] == "server");
            let describe =
                |status: &Value| format!("{} in term {}", status["role"], status["term"]["counter"]);
            primary
                .map(|position| self.pcs()[position])
                .ok_or_else(|| all.iter().map(describe).collect::<Vec<_>>().join(", "))
        })
    }

    /// Runs a client at each of these nodes, and waits until each has a new durable write.
    pub(super) fn write_durably(&self, pool: &mut Pool, nodes: &[u8]) -> Result<(), String> {
        let since_ms = self.journal.now_ms();
        nodes.iter().for_each(|node| pool.add(*node, self));
        self.wait("durable writes", || {
            let mut waiting = nodes.to_vec();
            waiting.retain(|node| {
                !self.journal.any_since(since_ms, |write| write.node == *node && write.durable)
            });
            ensure(waiting.is_empty(), || format!("none through {}", names(&waiting)))
        })
    }

    /// Reads all values from the running service through a node.
    pub(super) fn read(&self, node: u8) -> Result<Vec<usize>, String> {
        let read = |address| self.workload.read(&mut self.workload.connect(address)?);
        self.wait("a read", || self.as_client(node, read).map_err(|error| error.to_string()))
    }
}

pub(crate) fn name(node: u8) -> String {
    format!("node-{}", node + 1)
}

pub(super) fn names(nodes: &[u8]) -> String {
    nodes.iter().copied().map(name).collect::<Vec<_>>().join(" ")
}

pub(crate) fn ensure(condition: bool, error: impl FnOnce() -> String) -> Result<(), String> {
    condition.then_some(()).ok_or_else(error)
}

pub(crate) fn retry<T>(
    timeout: Duration,
    what: &str,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            result => return result.map_err(|error| format!("waited {timeout:?} for {what}: {error}")),
        }
    }
}

pub(crate) fn json_output(command: &mut Command) -> Result<Value, String> {
    let output = command.output().unwrap();
    let error = || format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    ensure(output.status.success(), error)?;
    serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
}

/// Gives a node its own file system.
pub(super) fn mount_disk(config: &Path, settings: &Settings) -> Disk {
    move_to_disk(config, "store");
    if settings.fill_run {
        move_to_disk(config, "run");
    }
    let mount = if settings.has_log() { Disk::mount_ext4 } else { Disk::mount };
    mount(config.with_file_name("disk"))
}

pub(crate) fn move_to_disk(config: &Path, key: &str) {
    let (text, line) = (fs::read_to_string(config).unwrap(), format!("{key} = \"{key}\""));
    assert!(text.contains(&line), "{line} is not in {text}");
    fs::write(config, text.replace(&line, &format!("{key} = \"disk/{key}\""))).unwrap();
}
