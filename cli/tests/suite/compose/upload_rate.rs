//! Measures how fast `snapctl cp` fills the appliance in disk mode. `make bench-upload` runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sustain_testkit::backbone::Conditions;
use sustain_testkit::cluster::try_wait;
use sustain_testkit::process::{Process, output};
use sustain_testkit::sites::{Access, Site, Sites};

use super::bed::{NODES, TIMEOUT};
use crate::support::{PROGRAM, noise};

const MEGABITS: u32 = 20;
const ROUND_TRIP: Duration = Duration::from_millis(40);
const SLOW_BYTES: usize = 128 << 20;
const FAST_BYTES: usize = 256 << 20;

/// Three nodes with an application, whose primary is the first.
struct Nodes<'a> {
    snapctl: PathBuf,
    /// Without sites, the nodes are on loopback.
    sites: Option<&'a Sites>,
    processes: Vec<Process>,
    directory: tempfile::TempDir,
}

impl<'a> Nodes<'a> {
    fn start(sites: Option<&'a Sites>) -> Self {
        let snapctl = std::env::var_os("SUSTAIN_BENCH_SNAPCTL").unwrap().into();
        let mut nodes =
            Self { snapctl, sites, processes: Vec::new(), directory: tempfile::tempdir().unwrap() };
        let mut init = Command::new(&nodes.snapctl);
        init.args(["init", "--cluster", "upload", "--nodes", "3", "--dir"]).arg(nodes.directory.path());
        for node in 0..NODES {
            let address = sites.map_or([127, 85, 0, node + 1].into(), |sites| sites.public_address(node));
            init.arg(format!("--address={address}"));
        }
        output(&mut init).unwrap();
        for node in 0..NODES {
            let log = nodes.directory.path().join(format!("{node}.log"));
            nodes.processes.push(Process::start_logged(&mut nodes.command(node, "node"), &log).unwrap());
        }
        nodes.until("status --check");
        let image = "--image localhost/httpd:1 --image-archive images/httpd-1.tar";
        nodes.run(0, &format!("service create app {image} --durability disk"));
        nodes.until("status --check");
        nodes
    }

    fn command(&self, node: u8, words: &str) -> Command {
        let mut command = match self.sites {
            Some(sites) => sites.hosts().command(node, &self.snapctl),
            None => Command::new(&self.snapctl),
        };
        let target = Path::new(PROGRAM).ancestors().nth(2).unwrap();
        let words = words.replace("images/", &format!("{}/compose-images/", target.display()));
        command.current_dir(self.directory.path()).env("SUSTAIN_APPLIANCE_DIR", target.join("appliance"));
        command.arg(format!("--config=node-{}/config.toml", node + 1)).args(shlex::split(&words).unwrap());
        command
    }

    fn until(&self, words: &str) {
        try_wait(TIMEOUT, words, || output(&mut self.command(0, words)).ok()).unwrap();
    }

    /// Returns the seconds that a command takes.
    fn run(&self, node: u8, words: &str) -> f64 {
        let began = Instant::now();
        output(&mut self.command(node, words)).unwrap();
        began.elapsed().as_secs_f64()
    }

    /// Uploads new random bytes from a node, and returns their rate in MB/s over the whole command.
    fn upload(&self, node: u8, bytes: usize, to: &str) -> f64 {
        fs::write(self.directory.path().join("random"), noise(rand::random(), bytes)).unwrap();
        bytes as f64 / self.run(node, &format!("cp --force random app:{to}")) / 1e6
    }
}

fn rounded(value: f64) -> Value {
    json!((value * 100.0).round() / 100.0)
}

#[test]
#[ignore = "a benchmark; make bench-upload runs it"]
fn guest_receives_files_on_loopback() {
    let nodes = Nodes::start(None);
    for round in 0..3 {
        // The guest copies from its memory, and each file has other bytes than all before it.
        nodes.upload(0, FAST_BYTES, "/tmp/source");
        let script = format!("exec app -- sh -c 'cp /tmp/source /data/local-{round}; sync'");
        let local = FAST_BYTES as f64 / (nodes.run(0, &script) - nodes.run(0, "exec app -- true")) / 1e6;
        nodes.run(0, "exec app -- rm /tmp/source");
        let rates =
            [0, 1].map(|node| rounded(nodes.upload(node, FAST_BYTES, &format!("/data/{round}-{node}"))));
        println!(
            "{}",
            json!({ "local_mb_s": rounded(local), "from_primary_mb_s": rates[0], "from_standby_mb_s": rates[1] })
        );
    }
}

#[test]
#[ignore = "a benchmark; make bench-upload runs it"]
fn guest_receives_files_over_slow_links() {
    let site = Site { access: Access::Public, hosts: 1, has_ipv6: false };
    let sites =
        Sites::new(&[site; NODES as usize], Conditions { round_trip: ROUND_TRIP, loss_percent: 0, seed: 1 })
            .unwrap();
    let nodes = Nodes::start(Some(&sites));
    (0..NODES).for_each(|node| sites.limit_upload(node, MEGABITS));
    for node in 0..NODES {
        let share = nodes.upload(node, SLOW_BYTES, &format!("/data/{node}")) * 8.0 / f64::from(MEGABITS);
        println!("{}", json!({ "from_node": node + 1, "share_of_link": rounded(share) }));
        nodes.until("status --check");
    }
}
