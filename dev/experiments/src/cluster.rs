//! A running cluster with a workload.

use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use serde_json::Value;
use sustain_testkit::cluster::{self, Layout, try_wait};
use sustain_testkit::process::bound;

use crate::service::{PORTS, Workload};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The description of a cluster.
#[derive(Debug, Clone)]
pub struct Plan<'a> {
    /// The program under test.
    pub snapctl: &'a Path,
    /// The cluster's files go under this directory.
    pub scratch: &'a Path,
    /// The number of nodes.
    pub nodes: u8,
    /// Namespaces allow partitions and throttling, and require root.
    pub layout: Layout,
    /// The workload. A service starts on the first node.
    pub workload: Workload,
    /// A node that stores no replicas.
    pub empty: Option<usize>,
}

/// Adds the experiments' workloads to [`cluster::Cluster`].
pub struct Cluster {
    inner: cluster::Cluster,
    layout: Layout,
}

impl Cluster {
    /// Starts all nodes and waits until they respond.
    ///
    /// # Errors
    /// If the nodes do not start, or the host cannot create the network.
    pub fn start(plan: &Plan<'_>) -> anyhow::Result<Self> {
        let parent = &plan.scratch.join("cluster");
        // A killed run may have left files.
        let _ = fs::remove_dir_all(parent);
        fs::create_dir_all(parent)?;
        let snapctl =
            &plan.snapctl.canonicalize().with_context(|| format!("{} is missing", plan.snapctl.display()))?;
        let arguments = plan.workload.init_arguments();
        let init_arguments = &arguments.iter().map(String::as_str).collect::<Vec<_>>();
        let Plan { nodes, layout, .. } = *plan;
        let inner = cluster::Plan { snapctl, parent, nodes, layout, init_arguments, log_filter: "info" };
        let mut cluster = Self { inner: cluster::Cluster::create(&inner)?, layout };
        let configs: Vec<PathBuf> = (0..nodes.into()).map(|node| cluster.config(node)).collect();
        plan.workload.configure(snapctl, &configs)?;
        if let Some(node) = plan.empty {
            File::options()
                .append(true)
                .open(&configs[node])?
                .write_all(b"\n[share]\nstorage = \"1KiB\"\n")?;
        }
        (0..nodes).try_for_each(|node| cluster.try_spawn(node))?;
        for node in 0..nodes.into() {
            cluster.wait_for("a node's status", START_TIMEOUT, |cluster| {
                cluster.admin(node, "/v1/status").ok()
            })?;
        }
        Ok(cluster)
    }

    /// A command that runs a program on a node's machine, and is killed when the calling thread exits.
    #[must_use]
    pub fn bound_command(&self, node: usize, program: &Path) -> Command {
        let inner = self.command(node as u8, program);
        let mut command = bound(inner.get_program());
        command.args(inner.get_args());
        command
    }

    /// The address at which a node forwards clients to a port of the guest.
    #[must_use]
    pub fn port(&self, node: usize, guest_port: u16) -> SocketAddr {
        let port = PORTS.iter().find(|(_, guest)| *guest == guest_port).map_or(guest_port, |(port, _)| *port);
        SocketAddr::from((self.address(node as u8), port))
    }

    /// A node's events after number `after`.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn events(&self, node: usize, after: u64) -> anyhow::Result<Vec<Value>> {
        match self.admin(node, &format!("/v1/events?after={after}"))? {
            Value::Array(events) => Ok(events),
            other => bail!("unexpected events: {other}"),
        }
    }

    /// Runs `snapctl` with a node's configuration, at idle priority.
    ///
    /// # Errors
    /// If the command fails.
    pub fn try_at_idle(&self, node: usize, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut command = Command::new("chrt");
        command.args(["--idle", "0"]).arg(&self.programs[node]);
        Ok(self.try_at_with(command, node, arguments)?)
    }

    /// Polls until `get` returns a value.
    ///
    /// # Errors
    /// On timeout, or as soon as a node exits. The error includes the end of each log.
    pub fn wait_for<T>(
        &mut self,
        what: &str,
        timeout: Duration,
        mut get: impl FnMut(&Self) -> Option<T>,
    ) -> anyhow::Result<T> {
        let found = try_wait(timeout, what, || {
            get(self).map(Ok).or_else(|| {
                let has_exited =
                    self.nodes.iter_mut().flatten().any(|node| !matches!(node.try_wait(), Ok(None)));
                has_exited.then(|| Err(std::io::Error::other(format!("a node exited before {what}"))))
            })
        });
        found.and_then(|found| found).map_err(|error| anyhow!("{error}\n{}", self.log_tails()))
    }

    /// Limits every node's upload rate. Requires [`Layout::Namespaces`].
    pub fn limit_uploads(&self, megabits: u32) {
        (0..self.nodes.len()).for_each(|node| self.network().limit_upload(node as u8, megabits));
    }

    /// Runs `work` on a node's machine: in its namespace, if it has one.
    pub fn on<T: Send>(&self, node: usize, work: impl FnOnce() -> T + Send) -> T {
        if self.layout == Layout::Namespaces { self.network().at(node as u8, work) } else { work() }
    }

    /// Whether a node is running the VM that exports another primary's state for a merge.
    #[must_use]
    pub fn is_exporting(&self, node: usize) -> bool {
        // The disk's directory exists for as long as that VM does.
        self.config(node).with_file_name("run/mail/merge/disk").exists()
    }

    fn log_tails(&self) -> String {
        let tail = |node: usize| {
            let log = self.log(node);
            let lines: Vec<&str> = log.lines().rev().take(5).collect();
            lines.into_iter().rev().map(|line| format!("node-{}: {line}\n", node + 1)).collect::<String>()
        };
        (0..self.nodes.len()).map(tail).collect()
    }
}

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}
