//! The daemons. The last one starts each round with an empty store.

use std::fmt;
use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use sustain_testkit::cluster::{Cluster, Layout, Plan, try_wait};

use crate::link::{HERE, SlowLink, THERE};
use crate::{Options, Outcome};

/// The time allowed for any step.
const TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct BenchCluster<'a> {
    cluster: Cluster,
    snapctl: &'a Path,
    /// The number of nodes that hold the snapshot, and so the index of the empty one.
    nodes: usize,
    link: Option<&'a SlowLink>,
}

/// The measurements of one gather.
pub(crate) struct Gathered {
    /// From the command's start to its exit.
    pub(crate) whole: Duration,
    /// The time to write the files again once all packs are local.
    pub(crate) decode: Duration,
    /// The bytes fetched.
    pub(crate) bytes: u64,
}

impl fmt::Display for Gathered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, decode) = (self.whole.as_secs_f64(), self.decode.as_secs_f64());
        let mb = self.bytes as f64 / 1e6;
        write!(f, "{mb:.0} MB of packs in {whole:.3} s, of which decoding takes {decode:.3} s")
    }
}

impl<'a> BenchCluster<'a> {
    /// Starts all nodes but the empty one.
    pub(crate) fn start(options: &'a Options, scratch: &Path, link: Option<&'a SlowLink>) -> Outcome<Self> {
        let port = UdpSocket::bind("127.0.0.1:0")?.local_addr()?.port().min(60_000);
        let cluster = Cluster::create(&Plan {
            snapctl: &options.snapctl,
            parent: scratch,
            nodes: (options.nodes + 1).try_into()?,
            layout: Layout::SharedAddress,
            init_arguments: &["--port", &port.to_string()],
            log_filter: "info",
        })?;
        // Without this quota the node would replicate the snapshot, leaving less to gather.
        let empty = cluster.config(options.nodes);
        fs::write(&empty, fs::read_to_string(&empty)? + "\n[share]\nstorage = \"1KiB\"\n")?;
        let mut bench = Self { cluster, snapctl: &options.snapctl, nodes: options.nodes, link };
        if link.is_some() {
            bench.move_addresses(port)?;
        }
        for node in 0..options.nodes {
            bench.spawn(node)?;
        }
        Ok(bench)
    }

    /// Puts the last node that holds the snapshot behind the link.
    fn move_addresses(&self, port: u16) -> Outcome<()> {
        let slow = port + self.nodes as u16 - 1;
        for path in (0..=self.nodes).map(|node| self.cluster.config(node)) {
            let text = fs::read_to_string(&path)?;
            let text = text.replace(&format!("127.0.0.1:{slow}\""), &format!("{THERE}:{slow}\""));
            fs::write(&path, text.replace("127.0.0.1:", &format!("{HERE}:")))?;
        }
        Ok(())
    }

    fn spawn(&mut self, node: usize) -> Outcome<()> {
        let command = match self.link {
            Some(link) if node + 1 == self.nodes => link.inside(self.snapctl),
            _ => Command::new(self.snapctl),
        };
        let log = File::create(self.cluster.config(node).with_file_name("log"))?;
        self.cluster.try_spawn_with(node as u8, command, log)?;
        try_wait(TIMEOUT, "a node to start", || self.cluster.status(node))?;
        Ok(())
    }

    fn wait_for_peers(&self, node: usize, count: usize) -> Outcome<()> {
        Ok(try_wait(TIMEOUT, "the nodes to connect", || {
            let status = self.cluster.status(node)?;
            let reachable = status["peers"].as_array()?.iter().filter(|peer| peer["reachable"] == true);
            (reachable.count() >= count).then_some(())
        })?)
    }

    /// Pushes the state at the first node, and waits until all running nodes have it.
    pub(crate) fn push_everywhere(&mut self, state: &Path) -> Outcome<String> {
        self.wait_for_peers(0, self.nodes - 1)?;
        let pushed =
            self.cluster.try_at(0, &["push", "data", "--region", &format!("ram={}", state.display())])?;
        let snapshot = pushed["snapshot"].as_str().ok_or("the push reported no snapshot")?;
        for node in 1..self.nodes {
            try_wait(TIMEOUT, "a replica", || {
                let log = self.cluster.at(node, &["log", "data"])?;
                log.as_array()?.iter().any(|listed| listed["id"] == snapshot).then_some(())
            })?;
        }
        // Without a restart, the first node would replicate to the empty one.
        self.cluster.kill(0);
        self.spawn(0)?;
        Ok(snapshot.to_owned())
    }

    /// Gathers into the empty node, and then again with all packs local.
    pub(crate) fn gather_into_empty(&mut self, snapshot: &str) -> Outcome<Gathered> {
        let node = self.nodes;
        let _ = fs::remove_dir_all(self.cluster.config(node).with_file_name("store"));
        self.spawn(node)?;
        self.wait_for_peers(node, self.nodes)?;
        let out = self.cluster.directory().join("out");
        let gather = || -> Outcome<(Duration, u64)> {
            let _ = fs::remove_dir_all(&out);
            // Flush earlier writes. If `sync` is missing, the times are only less stable.
            let _ = Command::new("sync").status();
            let started = Instant::now();
            let report =
                self.cluster.try_at(node, &["gather", snapshot, "--to", &out.display().to_string()])?;
            Ok((started.elapsed(), report["bytes_fetched"].as_u64().unwrap_or(0)))
        };
        let (whole, bytes) = gather()?;
        let (decode, more) = gather()?;
        if bytes == 0 || more > 0 {
            return Err("the first gather must fetch data, and the second none".into());
        }
        self.cluster.kill(node);
        let _ = fs::remove_dir_all(&out);
        Ok(Gathered { whole, decode, bytes })
    }
}
