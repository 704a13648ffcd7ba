//! A cluster of `snapctl node` processes on one machine.
//!
//! Methods whose names start with `try_` return errors, for benchmarks and experiments that retry or skip a step. Their
//! counterparts panic, for tests.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::http;
use crate::network::Network;
use crate::plain::make_plain;
use crate::process::{output, run_of, set_environment};

/// The port on which nodes forward clients to the test guest or the example service.
const SERVICE_PORT: u16 = 8080;

/// This only detects a hang. Beside other tests, an emulated guest may get a tenth of a core, and boot for minutes.
const WAIT_TIMEOUT: Duration = Duration::from_secs(540);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter than `ADMIN_TIMEOUT`, so that a frozen node does not hold up the search for the primary.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How the nodes are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// Each node has its own loopback address. At most 15 nodes.
    Loopback,
    /// Each node has its own network namespace, so that faults can be injected. See [`Network`].
    Namespaces,
    /// All nodes listen on 127.0.0.1, on consecutive ports.
    SharedAddress,
}

/// The description of a new cluster.
#[derive(Debug, Clone, Copy)]
pub struct Plan<'a> {
    /// The `snapctl` that creates the cluster and initially runs its nodes.
    pub snapctl: &'a Path,
    /// The nodes' files go into a temporary directory under this one.
    pub parent: &'a Path,
    /// The number of nodes.
    pub nodes: u8,
    /// How they are connected.
    pub layout: Layout,
    /// Extra arguments for `snapctl init`.
    pub init_arguments: &'a [&'a str],
    /// The nodes' `SUSTAIN_LOG`.
    pub log_filter: &'static str,
}

/// Node processes, numbered from 0. Dropping the cluster kills them and removes their files.
pub struct Cluster {
    /// Each node's process, if it was started.
    pub nodes: Vec<Option<Child>>,
    /// The `snapctl` of each initial node. Nodes that join later run that of the plan.
    pub programs: Vec<PathBuf>,
    /// Whether the services in the nodes' files keep the product's defaults. Otherwise a node's start makes them
    /// asynchronous, with hidden addresses and the other defaults of release 0.4, unless their tables say otherwise.
    pub has_product_defaults: bool,
    snapctl: PathBuf,
    log_filter: &'static str,
    directory: tempfile::TempDir,
    addresses: Addresses,
    /// The last failed command and its error, for diagnostics.
    last_failure: Mutex<String>,
}

enum Addresses {
    /// The 15 addresses after `base`. A port that is bound on `base` reserves them against other processes.
    Loopback {
        base: Ipv4Addr,
        _reservation: UdpSocket,
    },
    Namespaces(Network),
    Shared,
}

impl Addresses {
    fn reserve_loopback(nodes: u8) -> io::Result<Self> {
        // The 60,000 addresses from 127.200.0.0.
        const BLOCKS: u32 = 3_750;
        const BLOCK_ADDRESSES: u32 = 16;
        if u32::from(nodes) >= BLOCK_ADDRESSES {
            return Err(io::Error::other("at most 15 nodes fit into a block of loopback addresses"));
        }
        let first = u32::from(Ipv4Addr::new(127, 200, 0, 0));
        let block = |number| Ipv4Addr::from(first + (std::process::id() + number) % BLOCKS * BLOCK_ADDRESSES);
        let reserve =
            |base| Some(Self::Loopback { base, _reservation: UdpSocket::bind((base, SERVICE_PORT)).ok()? });
        (0..BLOCKS)
            .map(block)
            .find_map(reserve)
            .ok_or_else(|| io::Error::other("no loopback address is free"))
    }
}

/// Setup and layout.
impl Cluster {
    /// Writes the nodes' configurations, without starting them.
    pub fn create(plan: &Plan<'_>) -> io::Result<Self> {
        let addresses = match plan.layout {
            Layout::Loopback => Addresses::reserve_loopback(plan.nodes)?,
            Layout::Namespaces => Addresses::Namespaces(Network::new(plan.nodes)?),
            Layout::SharedAddress => Addresses::Shared,
        };
        let cluster = Self {
            nodes: (0..plan.nodes).map(|_| None).collect(),
            programs: vec![plan.snapctl.to_owned(); plan.nodes.into()],
            has_product_defaults: false,
            snapctl: plan.snapctl.to_owned(),
            log_filter: plan.log_filter,
            directory: tempfile::tempdir_in(plan.parent)?,
            addresses,
            last_failure: Mutex::default(),
        };
        let mut init = run_of(plan.snapctl);
        init.args(["init", "--cluster", "test", "--nodes", &plan.nodes.to_string()])
            .args(plan.init_arguments);
        init.arg("--dir").arg(cluster.directory());
        if plan.layout != Layout::SharedAddress {
            for node in 0..plan.nodes {
                init.args(["--address", &cluster.address(node).to_string()]);
            }
        }
        output(&mut init)?;
        Ok(cluster)
    }

    /// The network. Panics unless the layout is [`Layout::Namespaces`].
    pub fn network(&self) -> &Network {
        let Addresses::Namespaces(network) = &self.addresses else { panic!("the cluster has no namespaces") };
        network
    }

    /// Like [`Self::network`], for injecting faults.
    pub fn network_mut(&mut self) -> &mut Network {
        let Addresses::Namespaces(network) = &mut self.addresses else {
            panic!("the cluster has no namespaces")
        };
        network
    }

    /// A node's address.
    pub fn address(&self, node: u8) -> Ipv4Addr {
        match &self.addresses {
            Addresses::Loopback { base, .. } => Ipv4Addr::from(u32::from(*base) + 1 + u32::from(node)),
            Addresses::Namespaces(network) => network.address(node),
            Addresses::Shared => Ipv4Addr::LOCALHOST,
        }
    }

    /// The directory that contains the nodes' directories.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The path of a node's configuration. Its other files are in the same directory.
    pub fn config(&self, node: usize) -> PathBuf {
        self.directory().join(format!("node-{}/config.toml", node + 1))
    }

    /// A command that runs `program` on a node's machine: in its namespace, if it has one.
    pub fn command(&self, node: u8, program: &Path) -> Command {
        match &self.addresses {
            Addresses::Namespaces(network) => network.command(node, program),
            _ => Command::new(program),
        }
    }

    /// The path of a node's admin socket.
    pub fn admin_socket(&self, node: usize) -> PathBuf {
        self.config(node).with_file_name("admin.sock")
    }

    fn program(&self, node: usize) -> &Path {
        self.programs.get(node).unwrap_or(&self.snapctl)
    }
}

/// Processes.
impl Cluster {
    /// Starts a node with an empty log.
    pub fn spawn(&mut self, node: u8) {
        self.try_spawn(node).unwrap();
    }

    /// Like [`Self::spawn`].
    pub fn try_spawn(&mut self, node: u8) -> io::Result<()> {
        let log = File::create(self.config(node.into()).with_file_name("log"))?;
        self.try_spawn_with(node, self.command(node, self.program(node.into())), log)
    }

    /// Starts a node with a given log file. The command must run `snapctl` with the arguments appended to it.
    pub fn try_spawn_with(&mut self, node: u8, mut command: Command, log: File) -> io::Result<()> {
        if !self.has_product_defaults {
            make_plain(&self.config(node.into()))?;
        }
        set_environment(&mut command);
        // The node stops when this process exits, even if it is killed.
        command.args(["node", "--stop-with-stdin", "--config"]).arg(self.config(node.into()));
        command.stdin(Stdio::piped()).stderr(log).env("SUSTAIN_LOG", self.log_filter);
        self.nodes[usize::from(node)] = Some(command.spawn()?);
        Ok(())
    }

    /// Kills a running node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        let mut process = self.nodes[node].take().unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Kills the primary with SIGKILL, and also its VM in case that has not died with it yet.
    pub fn kill_with_vm(&mut self, primary: usize) {
        let status = self.status(primary).unwrap();
        let qemu = i32::try_from(status["services"][0]["vm_pid"].as_u64().unwrap()).unwrap();
        self.kill(primary);
        let _ = kill_process(Pid::from_raw(qemu).unwrap(), Signal::KILL);
    }

    /// Sends a signal to a running node.
    pub fn signal(&self, node: usize, signal: Signal) {
        kill_process(Pid::from_child(self.nodes[node].as_ref().unwrap()), signal).unwrap();
    }

    /// A node's log.
    pub fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.config(node).with_file_name("log")).unwrap_or_default()
    }

    /// The last failed command, followed by the logs of all nodes.
    pub fn logs(&self) -> String {
        let logs = (0..self.nodes.len()).map(|node| format!("--- node-{}\n{}", node + 1, self.log(node)));
        format!("{}\n", self.last_failure.lock()) + &logs.collect::<String>()
    }
}

/// Requests.
impl Cluster {
    /// Runs `snapctl --json` with a node's configuration. Returns `None` if it fails, and panics if it prints no JSON.
    pub fn at(&self, node: usize, arguments: &[&str]) -> Option<Value> {
        let stdout = self.output(run_of(self.program(node)), node, arguments).ok()?;
        Some(serde_json::from_str(&stdout).unwrap())
    }

    /// Like [`Self::at`].
    pub fn try_at(&self, node: usize, arguments: &[&str]) -> io::Result<Value> {
        self.try_at_with(run_of(self.program(node)), node, arguments)
    }

    /// Like [`Self::try_at`]. The command must run `snapctl` with the arguments appended to it.
    pub fn try_at_with(&self, command: Command, node: usize, arguments: &[&str]) -> io::Result<Value> {
        Ok(serde_json::from_str(&self.output(command, node, arguments)?)?)
    }

    fn output(&self, mut command: Command, node: usize, arguments: &[&str]) -> io::Result<String> {
        command.arg("--json").args(arguments).arg("--config").arg(self.config(node));
        output(&mut command).inspect_err(|error| *self.last_failure.lock() = error.to_string())
    }

    /// The output of `snapctl status`.
    pub fn status(&self, node: usize) -> Option<Value> {
        self.at(node, &["status"])
    }

    /// Requests a path such as `/v1/status` from a node's admin API, which is cheaper than running `snapctl`.
    pub fn admin(&self, node: usize, path: &str) -> io::Result<Value> {
        http::get_unix(&self.admin_socket(node), path, ADMIN_TIMEOUT)?.json()
    }

    /// Requests a path from the counter service through a node. Returns the count and the boot ID.
    pub fn ask(&self, node: u8, path: &str) -> Option<(u64, String)> {
        let value = self.get(node, path)?;
        Some((value["count"].as_u64()?, value["boot_id"].as_str()?.to_owned()))
    }

    /// The JSON response of the service through a node.
    pub fn get(&self, node: u8, path: &str) -> Option<Value> {
        serde_json::from_str(&self.text_from(node, SERVICE_PORT, path)?).ok()
    }

    /// The body of the response from one of a node's ports, whatever its status.
    pub fn text_from(&self, node: u8, port: u16, path: &str) -> Option<String> {
        Some(http::get((self.address(node), port).into(), path, SERVICE_TIMEOUT).ok()?.body)
    }
}

/// Waiting.
impl Cluster {
    /// Polls until `get` returns a value, for up to nine minutes.
    pub fn wait<T>(&self, what: &str, get: impl FnMut() -> Option<T>) -> T {
        self.wait_up_to(WAIT_TIMEOUT, what, get)
    }

    /// Like [`Self::wait`], with a given timeout.
    pub fn wait_up_to<T>(&self, timeout: Duration, what: &str, get: impl FnMut() -> Option<T>) -> T {
        try_wait(timeout, what, get).unwrap_or_else(|error| panic!("{error}\n{}", self.logs()))
    }

    /// The first of these nodes that is the primary (the role `server`) of the first service.
    pub fn find_primary(&self, nodes: impl IntoIterator<Item = usize>) -> Option<usize> {
        nodes.into_iter().find(|node| self.service(*node).is_some_and(|service| service["role"] == "server"))
    }

    /// Waits for a primary other than `except`, and returns it.
    pub fn server(&self, except: Option<usize>) -> usize {
        self.wait("a primary", || {
            self.find_primary((0..self.nodes.len()).filter(|node| Some(*node) != except))
        })
    }

    /// Waits until a snapshot that started after this call is durable.
    pub fn wait_for_durability(&self, primary: usize) {
        let result = self.try_wait_for_durability(primary, WAIT_TIMEOUT);
        result.unwrap_or_else(|error| panic!("{error}\n{}", self.logs()));
    }

    /// Like [`Self::wait_for_durability`], with a given timeout.
    pub fn try_wait_for_durability(&self, primary: usize, timeout: Duration) -> io::Result<()> {
        let seq = |name: &str| self.service(primary)?[name].as_u64();
        let running = try_wait(timeout, "a first snapshot", || seq("running_seq"))?;
        // The next snapshot may have started already.
        let (is_later, since) = (|durable: u64| durable >= running + 2, Instant::now());
        try_wait(timeout, "a durable snapshot", || {
            let service = self.service(primary)?;
            // An idle service has saved all that its clients did, and takes no further snapshot soon.
            let is_idle = service["pace"]["cause"] == "idle" && since.elapsed() >= Duration::from_secs(1);
            let durable = service["durable_seq"].as_u64()?;
            (is_later(durable) || is_idle && service["running_seq"] == durable).then_some(())
        })
    }

    fn service(&self, node: usize) -> Option<Value> {
        let response = http::get_unix(&self.admin_socket(node), "/v1/status", STATUS_TIMEOUT).ok()?;
        Some(response.json().ok()?["services"][0].clone())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes.iter_mut().flatten() {
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Polls until `get` returns a value. `what` names the awaited condition in the error.
///
/// The pause grows with the wait, because polls take processor time from what is awaited.
pub fn try_wait<T>(timeout: Duration, what: &str, mut get: impl FnMut() -> Option<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(value) = get() {
            return Ok(value);
        }
        if began.elapsed() >= timeout {
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out waiting for {what}")));
        }
        std::thread::sleep((began.elapsed() / 20).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}
