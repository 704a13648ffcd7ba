//! A cluster of daemons on loopback addresses or in network namespaces of its own, made and asked as a user would.

use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use serde_json::Value;

use crate::http::answer;
use crate::network::Network;
use crate::programs::{Process, bound, run};
use crate::service::{PORTS, Sustained};

const START_PATIENCE: Duration = Duration::from_secs(60);
const ANSWER_PATIENCE: Duration = Duration::from_secs(60);
/// Between two looks.
const PACE: Duration = Duration::from_millis(200);
/// Networks tried.
const NETWORKS: u8 = 100;

/// What a cluster is like.
#[derive(Debug, Clone)]
pub struct Plan<'a> {
    /// The program under test.
    pub snapctl: &'a Path,
    /// Its folder is made in this one.
    pub scratch: &'a Path,
    /// How many nodes it has.
    pub nodes: u8,
    /// Whether each is in a network namespace of its own, so that the network can be cut and slowed. That takes root.
    pub is_apart: bool,
    /// What it keeps alive, beginning on the first node.
    pub sustained: Sustained,
    /// A node that keeps nothing for others.
    pub empty: Option<usize>,
}

/// Its nodes. Dropping it kills them, and removes their folders.
pub struct Cluster {
    snapctl: PathBuf,
    folder: PathBuf,
    /// Numbers in the middle of its loopback addresses.
    loopback: [u8; 2],
    /// None is one that was killed.
    nodes: Vec<Option<Process>>,
    /// Where it is if not on loopback. It goes after the nodes.
    network: Option<Network>,
}

impl Cluster {
    /// Starts it.
    ///
    /// # Errors
    /// If the nodes don't start, or there can be no such network.
    pub fn start(plan: &Plan<'_>) -> anyhow::Result<Self> {
        let no_network = |reason| anyhow!("no network of namespaces here: {reason}");
        let network = plan.is_apart.then(|| Network::new(plan.nodes).map_err(no_network)).transpose()?;
        let folder = plan.scratch.join("cluster");
        // Of a run that was killed.
        let _ = fs::remove_dir_all(&folder);
        let snapctl =
            plan.snapctl.canonicalize().with_context(|| format!("no {}", plan.snapctl.display()))?;
        let mut cluster = Self { snapctl, folder, loopback: free_loopback()?, nodes: Vec::new(), network };
        let mut init = Command::new(&cluster.snapctl);
        init.args(["init", "--cluster", "experiment", "--nodes", &plan.nodes.to_string(), "--dir"]);
        init.arg(&cluster.folder);
        let nodes = 0..usize::from(plan.nodes);
        for node in nodes.clone() {
            init.arg("--address").arg(cluster.address(node).to_string());
        }
        plan.sustained.prepare(&mut init);
        run(&mut init)?;
        let configs: Vec<PathBuf> = nodes.clone().map(|node| cluster.config(node)).collect();
        plan.sustained.configure(&cluster.snapctl, &configs)?;
        if let Some(node) = plan.empty {
            let config = File::options().append(true).open(cluster.config(node));
            config?.write_all(b"\n[share]\nstorage = \"1KiB\"\n")?;
        }
        for node in nodes.clone() {
            let process = cluster.spawn(node)?;
            cluster.nodes.push(Some(process));
        }
        for node in nodes {
            cluster.wait("a node's status", START_PATIENCE, |cluster| cluster.get(node, "status").ok())?;
        }
        Ok(cluster)
    }

    /// Kills a node, and its VM with it.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node] = None;
    }

    fn spawn(&self, node: usize) -> anyhow::Result<Process> {
        let config = self.config(node);
        let log = File::create(config.with_file_name("log"))?;
        let mut command = self.command(node, &self.snapctl);
        command.args(["node", "--config"]).arg(config);
        Process::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log))
    }

    /// A program on a node's machine, which ends with this one.
    #[must_use]
    pub fn command(&self, node: usize, program: &Path) -> Command {
        let Some(network) = &self.network else { return bound(program) };
        // It runs `ip`, which becomes the program.
        let inside = network.command(node as u8, program);
        let mut command = bound(inside.get_program());
        command.args(inside.get_args());
        command
    }

    fn address(&self, node: usize) -> Ipv4Addr {
        let [second, third] = self.loopback;
        let loopback = Ipv4Addr::new(127, second, third, node as u8 + 1);
        self.network.as_ref().map_or(loopback, |network| network.address(node as u8))
    }

    /// Where a node accepts clients of a port of the guest.
    #[must_use]
    pub fn port(&self, node: usize, guest_port: u16) -> SocketAddr {
        let port = PORTS.iter().find(|(_, guest)| *guest == guest_port).map_or(guest_port, |(port, _)| *port);
        SocketAddr::from((self.address(node), port))
    }

    fn config(&self, node: usize) -> PathBuf {
        self.folder.join(format!("node-{}/config.toml", node + 1))
    }

    /// What a node's admin API answers.
    ///
    /// # Errors
    /// If it doesn't, or refuses.
    pub fn get(&self, node: usize, what: &str) -> anyhow::Result<Value> {
        let stream = UnixStream::connect(self.config(node).with_file_name("admin.sock"))?;
        stream.set_read_timeout(Some(ANSWER_PATIENCE))?;
        answer(stream, &format!("/v1/{what}")).with_context(|| format!("node-{}", node + 1))
    }

    /// What a node's events after this number are.
    ///
    /// # Errors
    /// If it doesn't answer.
    pub fn events(&self, node: usize, after: u64) -> anyhow::Result<Vec<Value>> {
        match self.get(node, &format!("events?after={after}"))? {
            Value::Array(events) => Ok(events),
            other => bail!("strange events: {other}"),
        }
    }

    /// Runs `snapctl` on a node's configuration.
    ///
    /// # Errors
    /// If it fails.
    pub fn order(&self, node: usize, arguments: &[&str]) -> anyhow::Result<Value> {
        self.run(Command::new(&self.snapctl), node, arguments)
    }

    /// The same, when nobody else needs the processor.
    ///
    /// # Errors
    /// If it fails.
    pub fn ask(&self, node: usize, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut command = Command::new("chrt");
        command.args(["--idle", "0"]).arg(&self.snapctl);
        self.run(command, node, arguments)
    }

    fn run(&self, mut command: Command, node: usize, arguments: &[&str]) -> anyhow::Result<Value> {
        command.arg("--json").args(arguments).arg("--config").arg(self.config(node));
        Ok(serde_json::from_str(&run(&mut command)?)?)
    }

    /// Waits for something.
    ///
    /// # Errors
    /// If it does not come in time, or a node has ended: with what the nodes have logged last.
    pub fn wait<T>(
        &mut self,
        what: &str,
        patience: Duration,
        mut look: impl FnMut(&Self) -> Option<T>,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + patience;
        loop {
            if let Some(found) = look(self) {
                return Ok(found);
            }
            let ended = self.nodes.iter_mut().flatten().any(Process::has_ended);
            if ended || Instant::now() > deadline {
                bail!(
                    "{what} did not come{}\n{}",
                    if ended { ": a node has ended" } else { "" },
                    self.last_words()
                );
            }
            std::thread::sleep(PACE);
        }
    }

    /// Cuts the network of a cluster that was started apart: nodes of different groups don't hear each other.
    pub fn cut(&mut self, groups: &[&[u8]]) {
        self.network.iter_mut().for_each(|network| network.part(groups));
    }

    /// Mends it.
    pub fn heal(&mut self) {
        self.network.iter_mut().for_each(Network::heal);
    }

    /// Limits what each node sends.
    pub fn slow(&self, megabits: u32) {
        let all =
            (0..self.nodes.len()).flat_map(|node| self.network.iter().map(move |network| (node, network)));
        all.for_each(|(node, network)| network.slow(node as u8, megabits));
    }

    /// Does something as a program on a node's machine would.
    pub fn at<T: Send>(&self, node: usize, work: impl FnOnce() -> T + Send) -> T {
        match &self.network {
            Some(network) => network.at(node as u8, work),
            None => work(),
        }
    }

    /// Waits until a snapshot is durable that began after this call.
    ///
    /// # Errors
    /// If none is for a long time.
    pub fn wait_for_durability(&mut self, server: usize, patience: Duration) -> anyhow::Result<()> {
        let number =
            |cluster: &Self, name: &str| cluster.get(server, "status").ok()?["services"][0][name].as_u64();
        let running = self.wait("a first snapshot", patience, |cluster| number(cluster, "running_seq"))?;
        // The next one may have begun already.
        let is_new = |durable: &u64| *durable >= running + 2;
        self.wait("a durable snapshot", patience, |cluster| number(cluster, "durable_seq").filter(is_new))?;
        Ok(())
    }

    /// Whether a VM runs on a node in which the state of another server is told, to be merged.
    #[must_use]
    pub fn is_telling(&self, node: usize) -> bool {
        // Its disk's folder is there as long as the VM is.
        self.config(node).with_file_name("run/mail/merge/disk").exists()
    }

    /// The first node that serves the clients, of these.
    #[must_use]
    pub fn server_of(&self, mut nodes: std::ops::Range<usize>) -> Option<usize> {
        nodes.find(|node| {
            self.get(*node, "status").is_ok_and(|status| status["services"][0]["role"] == "server")
        })
    }

    fn last_words(&self) -> String {
        let last = |node: usize| {
            let log = fs::read_to_string(self.config(node).with_file_name("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().rev().take(5).collect();
            lines.into_iter().rev().map(|line| format!("node-{}: {line}\n", node + 1)).collect::<String>()
        };
        (0..self.nodes.len()).map(last).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// One in which nobody listens, so that experiments and demos don't meet.
fn free_loopback() -> anyhow::Result<[u8; 2]> {
    let second = 100 + (std::process::id() % 100) as u8;
    let is_free = |third: &u8| TcpListener::bind((Ipv4Addr::new(127, second, *third, 1), PORTS[0].0)).is_ok();
    let third = (1..NETWORKS).find(is_free).context("no loopback network is free")?;
    Ok([second, third])
}
