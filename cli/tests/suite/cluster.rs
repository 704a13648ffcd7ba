//! A cluster of `snapctl node` processes on loopback addresses of its own.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sustain_node::events::NodeEvent;
use sustain_testkit::network::Network;

use crate::support::{PROGRAM, run_of, set_environment};

const PORT: u16 = 8080;

/// What nodes log; also how their peers stand, each time that it changes.
const LOGGED: &str = "info,sustain_gossip::prober=debug";

/// Node processes; dropping it kills them.
pub(crate) struct Cluster {
    folder: tempfile::TempDir,
    addresses: Addresses,
    /// Where the nodes are if not on loopback. It goes after them.
    network: Option<Network>,
    pub(crate) nodes: Vec<Option<Child>>,
    /// The `snapctl` of each node that was there from the beginning.
    pub(crate) programs: Vec<PathBuf>,
    /// The last command that failed, and what it said.
    refused: Mutex<String>,
}

/// Fifteen loopback addresses that no other cluster has while this one is there, of whatever process.
struct Addresses {
    /// The one before them. Who wants to have them binds a port of it first.
    before: Ipv4Addr,
    _taken: UdpSocket,
}

impl Addresses {
    fn take() -> Self {
        // 127.200.0.0 and the 60,000 after it.
        let first = u32::from(Ipv4Addr::new(127, 200, 0, 0));
        let block = |number| Ipv4Addr::from(first + number % 3_750 * 16);
        let mut blocks = (std::process::id()..).map(block);
        let free = |before| Some(Self { before, _taken: UdpSocket::bind((before, PORT)).ok()? });
        blocks.find_map(free).unwrap()
    }
}

impl Cluster {
    /// Starts this many nodes, with further arguments for `snapctl init`.
    pub(crate) fn start(nodes: u8, init_arguments: &[&str]) -> Self {
        let mut cluster = Self::planned(nodes, init_arguments);
        (0..nodes).for_each(|node| cluster.spawn(node));
        cluster
    }

    /// The same, but starts none.
    pub(crate) fn planned(nodes: u8, init_arguments: &[&str]) -> Self {
        Self::planned_in(&std::env::temp_dir(), nodes, init_arguments)
    }

    /// The same, with the nodes' folders in a new one in this folder.
    pub(crate) fn planned_in(parent: &Path, nodes: u8, init_arguments: &[&str]) -> Self {
        Self::planned_with(PROGRAM.as_ref(), parent, nodes, init_arguments)
    }

    /// The same, with another `snapctl` than the one under test.
    pub(crate) fn planned_with(program: &Path, parent: &Path, nodes: u8, init_arguments: &[&str]) -> Self {
        let folder = tempfile::tempdir_in(parent).unwrap();
        let none = (0..nodes).map(|_| None).collect();
        let programs = vec![program.to_owned(); nodes.into()];
        let addresses = Addresses::take();
        let cluster =
            Self { folder, addresses, network: None, nodes: none, programs, refused: Mutex::default() };
        cluster.write(init_arguments);
        cluster
    }

    /// Plans this many nodes, each in a network namespace of its own, with their folders in a new one in this folder.
    /// An error says why that can't be had here.
    pub(crate) fn planned_in_network(parent: &Path, nodes: u8) -> Result<Self, String> {
        let network = Some(Network::new(nodes)?);
        let folder = tempfile::tempdir_in(parent).unwrap();
        let none = (0..nodes).map(|_| None).collect();
        let programs = vec![PathBuf::from(PROGRAM); nodes.into()];
        let addresses = Addresses::take();
        let cluster = Self { folder, addresses, network, nodes: none, programs, refused: Mutex::default() };
        cluster.write(&[]);
        Ok(cluster)
    }

    /// Writes the nodes' folders.
    fn write(&self, init_arguments: &[&str]) {
        let nodes = self.nodes.len() as u8;
        let mut init = run_of(self.program(0));
        init.args(["init", "--cluster", "test", "--nodes", &nodes.to_string()]).args(init_arguments);
        init.arg("--dir").arg(self.folder.path());
        for node in 0..nodes {
            init.args(["--address", &self.address(node).to_string()]);
        }
        assert!(init.stdout(Stdio::null()).status().unwrap().success());
    }

    /// The network of a cluster that was started in one.
    pub(crate) fn network(&self) -> &Network {
        self.network.as_ref().unwrap()
    }

    /// The same, to put faults into it.
    pub(crate) fn network_mut(&mut self) -> &mut Network {
        self.network.as_mut().unwrap()
    }

    pub(crate) fn address(&self, node: u8) -> Ipv4Addr {
        if let Some(network) = &self.network {
            return network.address(node);
        }
        Ipv4Addr::from(u32::from(self.addresses.before) + 1 + u32::from(node))
    }

    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn config(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("node-{}/config.toml", node + 1))
    }

    /// Who has joined runs the program under test.
    fn program(&self, node: usize) -> &Path {
        self.programs.get(node).map_or(PROGRAM.as_ref(), PathBuf::as_path)
    }

    pub(crate) fn spawn(&mut self, node: u8) {
        let config = self.config(node.into());
        let log = std::fs::File::create(config.with_file_name("log")).unwrap();
        let program = self.program(node.into());
        let command = match &self.network {
            Some(network) => network.command(node, program.as_ref()),
            None => run_of(program),
        };
        self.spawn_with(node, command, log);
    }

    /// Starts a node with a given log file. The command must run `snapctl` with the arguments appended to it.
    pub(crate) fn spawn_with(&mut self, node: u8, mut command: Command, log: std::fs::File) {
        let config = self.config(node.into());
        set_environment(&mut command);
        command.args(["node", "--stop-with-stdin", "--config"]).arg(&config);
        let process = command.stdin(Stdio::piped()).stderr(log).env("SUSTAIN_LOG", LOGGED).spawn().unwrap();
        self.nodes[usize::from(node)] = Some(process);
    }

    /// Runs a command at a node's daemon; none if it fails.
    pub(crate) fn at(&self, node: usize, arguments: &[&str]) -> Option<Value> {
        let mut command = run_of(self.program(node));
        let output =
            command.arg("--json").args(arguments).arg("--config").arg(self.config(node)).output().unwrap();
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            *self.refused.lock().unwrap() = format!("node-{} {}: {said}", node + 1, arguments.join(" "));
            return None;
        }
        Some(serde_json::from_slice(&output.stdout).unwrap())
    }

    pub(crate) fn status(&self, node: usize) -> Option<Value> {
        self.at(node, &["status"])
    }

    pub(crate) fn wait<T>(&self, what: &str, get: impl FnMut() -> Option<T>) -> T {
        self.wait_up_to(Duration::from_secs(120), what, get)
    }

    pub(crate) fn wait_up_to<T>(
        &self,
        patience: Duration,
        what: &str,
        mut get: impl FnMut() -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + patience;
        loop {
            if let Some(value) = get() {
                return value;
            }
            assert!(Instant::now() < deadline, "{what} did not come\n{}", self.logs());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// What all nodes have logged, after the last command that failed.
    pub(crate) fn logs(&self) -> String {
        let logs = (0..self.nodes.len()).map(|node| format!("--- node-{}\n{}", node + 1, self.log(node)));
        format!("{}\n", self.refused.lock().unwrap()) + &logs.collect::<String>()
    }

    pub(crate) fn server(&self, except: Option<usize>) -> usize {
        self.wait("a server", || {
            (0..self.nodes.len()).filter(|node| Some(*node) != except).find(|node| {
                self.status(*node).is_some_and(|status| status["services"][0]["role"] == "server")
            })
        })
    }

    /// Asks the guest through a node's port: the count and the boot id.
    pub(crate) fn ask(&self, node: u8, path: &str) -> Option<(u64, String)> {
        let value = self.get(node, path)?;
        Some((value["count"].as_u64()?, value["boot_id"].as_str()?.to_owned()))
    }

    /// What the guest answers through a node's port.
    pub(crate) fn get(&self, node: u8, path: &str) -> Option<Value> {
        self.get_from(node, PORT, path)
    }

    /// What is answered at another of a node's ports.
    pub(crate) fn get_from(&self, node: u8, port: u16, path: &str) -> Option<Value> {
        serde_json::from_str(&self.text_from(node, port, path)?).ok()
    }

    /// The same, whatever it is.
    pub(crate) fn text_from(&self, node: u8, port: u16, path: &str) -> Option<String> {
        get_text((self.address(node), port).into(), path)
    }

    /// Waits until a snapshot is durable that began after this call.
    pub(crate) fn wait_for_durability(&self, server: usize) {
        let seq = |name: &str| self.status(server)?["services"][0][name].as_u64();
        let running = self.wait("a first snapshot", || seq("running_seq"));
        // The next one may have begun already.
        self.wait("a durable snapshot", || seq("durable_seq").filter(|durable| *durable >= running + 2));
    }
}

impl Cluster {
    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&mut self, node: usize) {
        let mut process = self.nodes[node].take().unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// What a node has logged.
    pub(crate) fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.config(node).with_file_name("log")).unwrap_or_default()
    }

    /// Sends a node's process a signal.
    pub(crate) fn signal(&self, node: usize, signal: Signal) {
        let process = self.nodes[node].as_ref().unwrap().id();
        kill_process(Pid::from_raw(i32::try_from(process).unwrap()).unwrap(), signal).unwrap();
    }

    /// Kills the server's node with SIGKILL, and its VM, should that not have gone with it.
    pub(crate) fn kill_with_vm(&mut self, server: usize) {
        let status = self.status(server).unwrap();
        let qemu = i32::try_from(status["services"][0]["vm_pid"].as_u64().unwrap()).unwrap();
        self.kill(server);
        let _ = kill_process(Pid::from_raw(qemu).unwrap(), Signal::KILL);
    }
}

/// What is answered over HTTP, whatever it is.
pub(crate) fn get_text(at: SocketAddr, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect(at).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text.split_once("\r\n\r\n")?.1.to_owned())
}

/// What has happened at a node after its event of this number, by its admin socket.
pub(crate) fn events_at(socket: &Path, after: u64) -> Option<Vec<NodeEvent>> {
    let mut stream = UnixStream::connect(socket).ok()?;
    let ask = format!("GET /v1/events?after={after}&wait_ms=0 HTTP/1.0\r\n\r\n");
    stream.write_all(ask.as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    serde_json::from_str(text.split_once("\r\n\r\n")?.1).ok()
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes.iter_mut().flatten() {
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}
