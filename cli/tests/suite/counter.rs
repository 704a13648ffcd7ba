//! A service that counts, and what its clients and its operator do. The counter guest and the fake VM both provide it.

pub(crate) mod load;
pub(crate) mod operator;

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use sustain_testkit::cluster::try_wait;
use sustain_testkit::process::output;
use sustain_testkit::timed::time_max;

use crate::cluster::Cluster;
use crate::fake_vm;
use crate::support::run_of;
use load::{Load, request};

pub(crate) const SERVICE: &str = "counter";
pub(crate) const PORT: u16 = 8080;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// A wait may include a boot, which takes minutes under emulation on a busy machine.
const WAIT_TIMEOUT_MIN: Duration = Duration::from_secs(540);
pub(crate) const SYNC: [&str; 2] = ["--durability", "sync"];

/// Whether a service's status says that it lacks a quorum.
pub(crate) fn waits_for_quorum(service: &Value) -> bool {
    let what = service["problem"]["what"].as_str().unwrap_or_default();
    ["quorum", "majority", "voters"].iter().any(|word| what.contains(word))
}

/// Whether a primary has this many connected voters, which soon have everything that is committed now.
pub(crate) fn has_current_voters(count: usize, service: impl Fn() -> Option<Value>) -> bool {
    let Some(committed) = service().and_then(|it| it["log"]["committed_index"].as_u64()) else {
        return false;
    };
    let is_current = |voter: &Value| voter["connected"] == true && voter["index"].as_u64() >= Some(committed);
    let check = || {
        let voters = service()?["log"]["voters"].as_array()?.clone();
        (voters.len() == count && voters.iter().all(is_current)).then_some(())
    };
    try_wait(Duration::from_secs(2), "the voters", check).is_ok()
}

/// The counter as a created service.
pub(crate) struct Counter {
    pub(crate) cluster: Cluster,
    /// The time allowed for each step. Waits get at least `WAIT_TIMEOUT_MIN`.
    pub(crate) timeout: Duration,
}

impl Deref for Counter {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Counter {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

pub(crate) fn empty_file_system() -> tempfile::NamedTempFile {
    file_system_with(&[])
}

/// The image of a file system that has files with these names and contents.
pub(crate) fn file_system_with(files: &[(&str, &[u8])]) -> tempfile::NamedTempFile {
    let root = tempfile::tempdir().unwrap();
    for (name, contents) in files {
        std::fs::write(root.path().join(name), contents).unwrap();
    }
    let image = tempfile::NamedTempFile::new().unwrap();
    // A smaller file system would get blocks of 1 KiB, among which checkpoints find no copies.
    image.as_file().set_len(512 << 20).unwrap();
    output(
        sustain_testkit::host::tool("mke2fs")
            .args(["-q", "-t", "ext4", "-d"])
            .arg(root.path())
            .arg(image.path()),
    )
    .unwrap();
    image
}

/// Sends a request to a node, and returns the function that waits for the response.
pub(crate) fn post(
    cluster: &Cluster,
    node: usize,
    path: &str,
    body: &Value,
    timeout: Duration,
) -> impl FnOnce(&Cluster) -> Value + use<> {
    let mut stream = UnixStream::connect(cluster.admin_socket(node)).unwrap();
    stream.set_read_timeout(Some(timeout)).unwrap();
    let body = body.to_string();
    let headers = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
    write!(stream, "POST {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").unwrap();
    move |cluster| {
        let response = std::io::read_to_string(stream).unwrap_or_else(|error| error.to_string());
        assert!(response.contains(" 200 OK"), "{response}\n{}", cluster.logs());
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }
}

impl Counter {
    /// Creates the service at the first node, and waits until it answers.
    pub(crate) fn create(cluster: Cluster, timeout: Duration, options: &[&str]) -> Self {
        cluster.create_guest(SERVICE, options);
        let counter = Self { cluster, timeout };
        counter.read("/peek");
        counter
    }

    /// Like [`Self::create`], in a cluster of [`fake_vm::planned`].
    pub(crate) fn on_fake_vm(cluster: Cluster, options: &[&str]) -> Self {
        let kernel = fake_vm::kernel(cluster.directory());
        let forward = format!("--forward={PORT}:{}", fake_vm::GUEST_PORT);
        let usual = ["--kernel", kernel.to_str().unwrap(), "--disk-size=1M", &forward];
        cluster.create_service(0, SERVICE, &[&usual, options].concat());
        let counter = Self { cluster, timeout: TIMEOUT };
        counter.read("/peek");
        counter
    }

    /// The service on three nodes.
    pub(crate) fn on_three_nodes(options: &[&str]) -> Self {
        Self::create(Cluster::start(3, &[]), TIMEOUT, options)
    }

    /// Like [`Self::on_three_nodes`], in synchronous mode and with a file system at `/data`.
    pub(crate) fn with_disk(options: &[&str]) -> Self {
        let image = empty_file_system();
        Self::on_three_nodes(&[&SYNC, &["--disk", image.path().to_str().unwrap()], options].concat())
    }

    pub(crate) fn until<T>(&self, what: &str, get: impl FnMut() -> Option<T>) -> T {
        self.wait_up_to(self.timeout.max(WAIT_TIMEOUT_MIN), what, get)
    }

    pub(crate) fn live(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_some()).collect()
    }

    pub(crate) fn entry(&self, node: usize) -> SocketAddr {
        (self.address(node as u8), PORT).into()
    }

    /// The service's status at a node, or null.
    pub(crate) fn service(&self, node: usize) -> Value {
        self.admin(node, "/v1/status").map_or(Value::Null, |status| status["services"][0].clone())
    }

    pub(crate) fn primary(&self) -> usize {
        self.until("a primary", || self.find_primary(self.live()))
    }

    /// The running nodes other than the primary.
    pub(crate) fn standbys(&self) -> Vec<usize> {
        let primary = self.primary();
        self.live().into_iter().filter(|node| *node != primary).collect()
    }

    /// Waits for this many current voters, and returns their names in order.
    pub(crate) fn wait_for_voters(&self, count: usize) -> Vec<String> {
        let service = || Some(self.service(self.find_primary(self.live())?));
        self.until(&format!("{count} current voters"), || {
            let voters = has_current_voters(count, service).then(service)??["log"]["voters"].take();
            let names = voters.as_array()?.iter().map(|voter| voter["name"].as_str().map(String::from));
            let mut names = names.collect::<Option<Vec<_>>>()?;
            names.sort();
            Some(names)
        })
    }

    /// The count and the boot ID, through the first running node.
    pub(crate) fn read(&self, path: &str) -> (u64, String) {
        self.until("a response", || request(self.entry(self.live()[0]), path, self.timeout / 10))
    }

    /// Starts a client at each of these nodes.
    pub(crate) fn load(&self, nodes: &[usize]) -> Load {
        let load = Load::start(nodes.iter().map(|node| self.entry(*node)), self.timeout / 10);
        self.expect_service(&load, nodes);
        load
    }

    /// Waits until new increments are acknowledged through each of these nodes, and checks that none was ever lost.
    pub(crate) fn expect_service(&self, load: &Load, nodes: &[usize]) {
        for node in nodes {
            // The first may have been answered earlier.
            let wanted = load.acknowledged_at(self.entry(*node)) + 3;
            let is_served = || (load.acknowledged_at(self.entry(*node)) >= wanted).then_some(());
            self.until(&format!("increments through node-{}", node + 1), is_served);
        }
        assert_eq!(load.lost(), [0; 0], "acknowledged increments were lost\n{}", self.logs());
    }

    /// Kills nodes at the same moment.
    pub(crate) fn kill_all(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.signal(*node, Signal::KILL));
        nodes.iter().for_each(|node| self.kill(*node));
    }

    pub(crate) fn kill_primary(&mut self) -> usize {
        let primary = self.primary();
        self.kill(primary);
        primary
    }

    /// Starts a node again, and keeps its log.
    pub(crate) fn restart(&mut self, node: usize) {
        let log = File::options().append(true).open(self.config(node).with_file_name("log")).unwrap();
        let command = self.command(node as u8, &self.programs[0]);
        self.try_spawn_with(node as u8, command, log).unwrap();
    }

    /// Runs `snapctl` at the first running node.
    pub(crate) fn run(&self, arguments: &[&str]) -> Value {
        self.try_at(self.live()[0], arguments).unwrap_or_else(|error| panic!("{error}\n{}", self.logs()))
    }

    /// The names of a node's pins.
    pub(crate) fn pins(&self, node: usize) -> Vec<String> {
        let pins = self.admin(node, "/v1/pins").unwrap();
        pins.as_array().unwrap().iter().map(|pin| pin["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Sends a request to a node's admin API, and returns a function that waits for its successful response.
    pub(crate) fn post(&self, node: usize, path: &str, body: &Value) -> impl FnOnce(&Self) -> Value + use<> {
        let response = post(self, node, path, body, 2 * self.timeout);
        move |counter| response(counter)
    }

    /// Runs a script in the guest, and returns its output.
    pub(crate) fn shell(&self, script: &str) -> String {
        self.shell_of(SERVICE, script)
    }

    /// Like [`Self::shell`], in the guest of any service.
    pub(crate) fn shell_of(&self, service: &str, script: &str) -> String {
        let exec = |script: &str| {
            let mut command = run_of(&self.programs[0]);
            command.args(["exec", service, "--timeout", "5m", "--config"]).arg(self.config(self.live()[0]));
            output(command.args(["--", "sh", "-ec", script]))
        };
        self.until("the guest agent", || exec("true").ok());
        exec(script).unwrap_or_else(|error| panic!("{error}\n{}", self.logs()))
    }
}

/// Verdicts and waits.
impl Counter {
    pub(crate) fn verdict(&self, node: usize) -> Value {
        self.admin(node, "/v1/status").map_or(Value::Null, |status| status["verdicts"][0].clone())
    }

    pub(crate) fn safety(&self, node: usize) -> Value {
        self.verdict(node)["safety"].take()
    }

    pub(crate) fn wait_until_safe(&self) {
        let is_safe = || self.live().iter().all(|node| self.safety(*node) == "safe").then_some(());
        let Err(error) = try_wait(self.timeout, "safety", is_safe) else { return };
        let mut verdicts = String::new();
        for node in self.live() {
            let verdict = self.verdict(node);
            verdicts +=
                &format!("; node-{}: {} {}", node + 1, verdict["headline"], verdict["findings"][0]["what"]);
        }
        panic!("{error}{verdicts}\n{}", self.logs());
    }

    /// Requires that the clients of `node` are served now, and have not stalled since `since`. In a timed run, they
    /// may have waited at most `seconds`.
    #[expect(clippy::print_stderr, reason = "the margins show whether a bound is close to failing")]
    pub(crate) fn expect_gap(&self, load: &Load, node: usize, since: Instant, seconds: u64, what: &str) {
        self.expect_service(load, &[node]);
        let gap = load.longest_gap(since);
        eprintln!("{what}: the longest gap was {gap:?}");
        let gap_max = time_max(Duration::from_secs(seconds));
        assert!(gap <= gap_max, "no reply for {gap:.1?}: {what}\n{}", self.logs());
    }

    /// Waits until a node's verdict contains this text.
    pub(crate) fn wait_for_verdict(&self, node: usize, text: &str) {
        let has_text = || Some(self.admin(node, "/v1/status").ok()?["verdicts"].to_string().contains(text));
        self.until(text, || has_text()?.then_some(()));
    }

    pub(crate) fn wait_until_both_pcs_are_safe(&self) {
        (0..2).for_each(|node| self.wait_for_verdict(node, "survives the loss of any one node"));
    }
}
