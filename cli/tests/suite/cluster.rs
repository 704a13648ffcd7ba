//! Clusters of the `snapctl` under test.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use sustain_node::events::NodeEvent;
use sustain_testkit::cluster::{self, Layout, Plan};
use sustain_testkit::http;
use sustain_testkit::process::output;

use crate::support::{PROGRAM, guest_options};

/// Includes each change in a peer's reachability, which some tests look for.
const LOG_FILTER: &str = "info,sustain_mesh::membership::driver::prober=debug";

/// Adds constructors to [`cluster::Cluster`], which cannot know the path of the program under test.
pub(crate) struct Cluster(cluster::Cluster);

impl Cluster {
    /// Starts nodes on loopback addresses, with extra arguments for `snapctl init`.
    pub(crate) fn start(nodes: u8, init_arguments: &[&str]) -> Self {
        let mut cluster = Self::planned(nodes, init_arguments);
        (0..nodes).for_each(|node| cluster.spawn(node));
        cluster
    }

    /// Configures the nodes without starting them.
    pub(crate) fn planned(nodes: u8, init_arguments: &[&str]) -> Self {
        Self::planned_with(PROGRAM.as_ref(), &std::env::temp_dir(), nodes, init_arguments)
    }

    /// Like [`Self::planned`], with a given `snapctl`, and with the nodes' files under `parent`.
    pub(crate) fn planned_with(snapctl: &Path, parent: &Path, nodes: u8, init_arguments: &[&str]) -> Self {
        let plan =
            Plan { snapctl, parent, nodes, layout: Layout::Loopback, init_arguments, log_filter: LOG_FILTER };
        Self(cluster::Cluster::create(&plan).unwrap())
    }

    /// Configures nodes in network namespaces, with their files under `parent`. Fails if the host does not allow it.
    pub(crate) fn planned_in_network(parent: &Path, nodes: u8) -> io::Result<Self> {
        let (snapctl, layout) = (PROGRAM.as_ref(), Layout::Namespaces);
        let plan = Plan { snapctl, parent, nodes, layout, init_arguments: &[], log_filter: LOG_FILTER };
        cluster::Cluster::create(&plan).map(Self)
    }

    /// Starts a node whose QEMU is this script. That may read the files in [`Self::qemu_libraries`].
    pub(crate) fn spawn_with_qemu(&mut self, node: u8, script: &str) {
        let bin = self.install_qemu(node, script);
        let mut command = self.command(node, &self.programs[0]);
        command.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
        let log = File::create(self.config(node.into()).with_file_name("log")).unwrap();
        self.try_spawn_with(node, command, log).unwrap();
    }

    /// Writes or replaces the script that stands for a node's QEMU, and returns its directory.
    pub(crate) fn install_qemu(&self, node: u8, script: &str) -> PathBuf {
        let bin = self.qemu_libraries(node).with_file_name("bin");
        // Another process writes the script, because a fork of this one could keep it open and make it unusable.
        let write = r#"mkdir -p "$1" && cd "$1" && printf %s "$2" > qemu-system-x86_64 && chmod +x qemu-system-x86_64"#;
        output(Command::new("sh").args(["-c", write, "sh"]).arg(&bin).arg(script)).unwrap();
        bin
    }

    pub(crate) fn qemu_libraries(&self, node: u8) -> PathBuf {
        self.config(node.into()).with_file_name("qemu").join("lib")
    }

    /// Creates a service of the test guest at the first node, and forwards the counter's port.
    pub(crate) fn create_guest(&self, name: &str, options: &[&str]) {
        let guest = guest_options();
        let mut arguments = vec!["--forward=8080"];
        arguments.extend(guest.iter().map(String::as_str));
        arguments.extend(options);
        self.create_service(0, name, &arguments);
    }
}

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// The body of an HTTP response, whatever its status.
pub(crate) fn get_text(at: SocketAddr, path: &str) -> Option<String> {
    Some(http::get(at, path, Duration::from_secs(2)).ok()?.body)
}

/// The events after number `after`, from a node's admin socket.
pub(crate) fn events_at(socket: &Path, after: u64) -> Option<Vec<NodeEvent>> {
    let response =
        http::get_unix(socket, &format!("/v1/events?after={after}&wait_ms=0"), Duration::from_secs(60));
    serde_json::from_str(&response.ok()?.body).ok()
}
