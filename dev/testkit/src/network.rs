//! A virtual network with fault injection: one namespace per node, all on one bridge.
//!
//! Requires root (or `CAP_SYS_ADMIN` and `CAP_NET_ADMIN`), `ip` and `tc` from iproute2, and `nft`. Dropping a network
//! removes its namespaces. Namespaces left by a killed process are removed when the next network is created.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::JoinHandle;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::process::output;

const PREFIX: &str = "sustain-test-";

/// Network namespaces, each with an address on a common bridge.
pub struct Network {
    name: String,
    nodes: u8,
    /// For each node, the nodes whose packets it drops.
    blocked: Vec<BTreeSet<u8>>,
    /// The percentage of incoming packets that each node drops.
    loss_percent: u8,
}

impl Network {
    /// Creates a network, or reports why this host cannot.
    pub fn new(nodes: u8) -> io::Result<Self> {
        let mut network = Self::named(nodes);
        network.loss_percent = 1;
        run("ip", &["netns", "add", &network.hub()])?;
        network.inside_hub(&["ip", "link", "add", "bridge", "type", "bridge"])?;
        network.inside_hub(&["ip", "link", "set", "bridge", "up"])?;
        (0..nodes).try_for_each(|node| network.add(node))?;
        // Try each kind of fault once, so that a missing kernel feature is reported here.
        network.apply_rules(0)?;
        network.loss_percent = 0;
        network.apply_rules(0)?;
        network.shape(0, 1_000)?;
        network.inside(0, &["tc", "qdisc", "delete", "dev", "eth0", "root"])?;
        Ok(network)
    }

    /// Namespaces without any link, for a caller that connects them itself.
    pub fn unconnected(nodes: u8) -> io::Result<Self> {
        let network = Self::named(nodes);
        (0..nodes).try_for_each(|node| run("ip", &["netns", "add", &network.namespace(node)]))?;
        Ok(network)
    }

    fn named(nodes: u8) -> Self {
        remove_stale_namespaces();
        let name = format!("{PREFIX}{}-{}", std::process::id(), unique());
        Self { name, nodes, blocked: vec![BTreeSet::new(); nodes.into()], loss_percent: 0 }
    }

    /// Connects a further machine, for a node that joins later.
    pub fn add_host(&mut self) -> io::Result<()> {
        self.nodes += 1;
        self.blocked.push(BTreeSet::new());
        self.add(self.nodes - 1)
    }

    fn add(&self, node: u8) -> io::Result<()> {
        let (namespace, hub, port) = (self.namespace(node), self.hub(), format!("port{node}"));
        run("ip", &["netns", "add", &namespace])?;
        let pair = [
            "link", "add", &port, "netns", &hub, "type", "veth", "peer", "name", "eth0", "netns", &namespace,
        ];
        run("ip", &pair)?;
        self.inside_hub(&["ip", "link", "set", &port, "master", "bridge", "up"])?;
        let address = format!("{}/24", self.address(node));
        self.inside(node, &["ip", "address", "add", &address, "dev", "eth0"])?;
        self.inside(node, &["ip", "link", "set", "eth0", "up"])?;
        self.inside(node, &["ip", "link", "set", "lo", "up"])
    }

    /// A node's address.
    pub fn address(&self, node: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, node + 1)
    }

    /// A command that runs a program inside a node's namespace.
    pub fn command(&self, node: u8, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(node)]).arg(program);
        command
    }

    /// Brings a node's link up or down.
    pub fn set_link(&self, node: u8, is_up: bool) {
        let port = format!("port{node}");
        self.inside_hub(&["ip", "link", "set", &port, if is_up { "up" } else { "down" }]).unwrap();
    }

    /// Runs a command inside a node's namespace and returns its standard output.
    pub fn run(&self, node: u8, command: &[&str]) -> String {
        let output = self.command(node, command[0].as_ref()).args(&command[1..]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `work` inside a node's namespace.
    pub fn at<T: Send>(&self, node: u8, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| scope.spawn(self.inside_thread(node, work)).join()).unwrap()
    }

    /// Like [`Self::at`], in the background.
    pub fn spawn_at<T: Send + 'static>(
        &self,
        node: u8,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        std::thread::spawn(self.inside_thread(node, work))
    }

    /// Moves the calling thread into a node's namespace for good, with the threads and processes that it starts.
    pub fn enter(&self, node: u8) {
        self.inside_thread(node, || ())();
    }

    /// The closure needs its own thread, which it moves into the namespace permanently.
    fn inside_thread<T, W: FnOnce() -> T>(&self, node: u8, work: W) -> impl FnOnce() -> T + use<T, W> {
        let namespace = File::open(Path::new("/var/run/netns").join(self.namespace(node))).unwrap();
        move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        }
    }

    /// Like [`Self::enter`], for the namespace of the switch, whose interface is `bridge`.
    pub fn enter_hub(&self) {
        let namespace = File::open(Path::new("/var/run/netns").join(self.hub())).unwrap();
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    /// Partitions the network into groups. A node that is in no group is isolated.
    pub fn partition(&mut self, groups: &[&[u8]]) {
        for node in 0..self.nodes {
            let near = groups.iter().find(|group| group.contains(&node)).copied().unwrap_or(&[]);
            self.blocked[usize::from(node)] = (0..self.nodes).filter(|other| !near.contains(other)).collect();
        }
        self.apply_all_rules();
    }

    /// Drops all packets from one node to another, but not those in the opposite direction.
    pub fn block(&mut self, from: u8, to: u8) {
        self.block_groups(&[from], &[to]);
    }

    /// Drops all packets from one group of nodes to another, but not those in the opposite direction.
    pub fn block_groups(&mut self, from: &[u8], to: &[u8]) {
        for &node in to {
            self.blocked[usize::from(node)].extend(from);
        }
        self.apply_all_rules();
    }

    /// Makes every node drop a percentage of its incoming packets at random.
    pub fn set_loss(&mut self, percent: u8) {
        self.loss_percent = percent;
        self.apply_all_rules();
    }

    /// The number of packets dropped at random since the rules last changed.
    pub fn lost_packets(&self) -> u64 {
        let lost = |node| {
            let rules = self.run(node, &["nft", "list", "table", "inet", "faults"]);
            let (_, rest) = rules.split_once("counter packets ").unwrap_or_default();
            rest.split(' ').next().unwrap_or_default().parse().unwrap_or(0)
        };
        (0..self.nodes).map(lost).sum::<u64>()
    }

    /// Removes all partitions and packet loss.
    pub fn heal(&mut self) {
        self.blocked.iter_mut().for_each(BTreeSet::clear);
        self.set_loss(0);
    }

    /// Limits a node's upload rate with a token bucket.
    pub fn limit_upload(&self, node: u8, megabits: u32) {
        self.shape(node, megabits).unwrap();
    }

    /// Limits a node's upload and download rates with token buckets.
    pub fn limit_link(&self, node: u8, megabits: u32) {
        self.limit_upload(node, megabits);
        let port = format!("port{node}");
        let rate = format!("{megabits}mbit");
        let shape = ["tc", "qdisc", "replace", "dev", &port, "root", "tbf", "rate", &rate];
        self.inside_hub(&[&shape[..], &["burst", "32kb", "latency", "100ms"]].concat()).unwrap();
    }

    /// Sends a node's packets through a router with this rate and queue. TCP keeps a queue on its own host short, so
    /// only this one shows whether a sender yields. [`Self::uploaded_bytes`] counts the packets too.
    pub fn route_upload(&self, node: u8, megabits: u32, queue_ms: u32) {
        let script = format!(
            "ip address replace 10.77.0.254/24 dev bridge
             cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects
             tc qdisc replace dev bridge root tbf rate {megabits}mbit burst 32kb latency {queue_ms}ms"
        );
        self.inside_hub(&["sh", "-ec", &script]).unwrap();
        // CUBIC is Debian's default.
        self.inside(node, &["sh", "-c", "ip route replace 10.77.0.0/25 via 10.77.0.254 congctl cubic"])
            .unwrap();
        self.limit_upload(node, 1_000);
    }

    /// Removes the limits on a node's rates.
    pub fn unlimit_link(&self, node: u8) {
        // Each command fails if there is no such limit.
        let _ = self.inside(node, &["tc", "qdisc", "delete", "dev", "eth0", "root"]);
        let _ = self.inside_hub(&["tc", "qdisc", "delete", "dev", &format!("port{node}"), "root"]);
    }

    /// The bytes that a node has sent since its upload was first limited, as the token bucket counts them.
    pub fn uploaded_bytes(&self, node: u8) -> u64 {
        let statistics = self.run(node, &["tc", "-s", "qdisc", "show", "dev", "eth0"]);
        let (_, rest) = statistics.split_once("Sent ").unwrap();
        rest.split(' ').next().unwrap().parse().unwrap()
    }

    fn shape(&self, node: u8, megabits: u32) -> io::Result<()> {
        let rate = format!("{megabits}mbit");
        let shape = ["tc", "qdisc", "replace", "dev", "eth0", "root", "tbf", "rate", &rate];
        self.inside(node, &[&shape[..], &["burst", "32kb", "latency", "100ms"]].concat())
    }

    /// Updates all nodes in parallel, so that a partition begins and ends at nearly the same time for each.
    fn apply_all_rules(&self) {
        std::thread::scope(|scope| {
            for node in 0..self.nodes {
                scope.spawn(move || self.apply_rules(node).unwrap());
            }
        });
    }

    /// Installs a node's packet filter.
    fn apply_rules(&self, node: u8) -> io::Result<()> {
        let mut rules =
            String::from("table inet faults {\n}\nflush table inet faults\ntable inet faults {\n");
        rules.push_str("chain incoming {\ntype filter hook input priority 0;\n");
        for other in &self.blocked[usize::from(node)] {
            rules.push_str(&format!("ip saddr {} drop\n", self.address(*other)));
        }
        if self.loss_percent > 0 {
            rules.push_str(&format!(
                "iifname eth0 numgen random mod 100 < {} counter drop\n",
                self.loss_percent
            ));
        }
        rules.push_str("}\n}\n");
        let mut nft = self.command(node, Path::new("nft"));
        let nft = nft.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut nft = nft?;
        // If nft exits before reading, its standard error has the reason.
        let _ = nft.stdin.take().unwrap().write_all(rules.as_bytes());
        let output = nft.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("nft: {}", stderr.trim())))
        }
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    pub(crate) fn namespace(&self, node: u8) -> String {
        format!("{}-{node}", self.name)
    }

    pub(crate) fn inside(&self, node: u8, command: &[&str]) -> io::Result<()> {
        run("ip", &[&["netns", "exec", &self.namespace(node)], command].concat())
    }

    fn inside_hub(&self, command: &[&str]) -> io::Result<()> {
        run("ip", &[&["netns", "exec", &self.hub()], command].concat())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in (0..self.nodes).map(|node| self.namespace(node)).chain([self.hub()]) {
            // After a failed setup some namespaces do not exist.
            let _ = run("ip", &["netns", "delete", &namespace]);
        }
    }
}

/// Removes the namespaces of tests that were killed.
fn remove_stale_namespaces() {
    let Ok(output) = Command::new("ip").args(["netns", "list"]).output() else { return };
    let listed = String::from_utf8_lossy(&output.stdout).into_owned();
    for namespace in listed.lines().filter_map(|line| line.split_whitespace().next()) {
        let process = namespace.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            // Another test may have removed it already.
            let _ = run("ip", &["netns", "delete", namespace]);
        }
    }
}

fn unique() -> u32 {
    static NETWORKS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    NETWORKS.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
}

fn run(program: &str, arguments: &[&str]) -> io::Result<()> {
    output(Command::new(program).args(arguments)).map(drop)
}
