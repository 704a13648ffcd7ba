//! Three nodes over the fake VM, each with its own network namespace and file system, and their faults.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use sustain_gossip::WITNESS_DOMAIN;
use sustain_testkit::http;
use sustain_testkit::process::output;

use super::plan::{Fault, Origin, Plan, Third};
use crate::cluster::Cluster;
use crate::fake_vm::{Handicap, daemon, set_handicap};
use crate::faults::disk::Disk;
use crate::faults::testbed::{SERVICE, ensure, json_output, move_to_disk, name, retry};
use crate::support::{PROGRAM, run_of};

pub(super) const NODES: [u8; 3] = [0, 1, 2];

/// The time after which anything that must happen counts as not having happened.
pub(super) const PATIENCE: Duration = Duration::from_secs(90);

const UPLINK_MEGABITS: u32 = 20;

pub(super) struct Bed {
    /// A hung disk must be repaired before its node is killed, so the disks are dropped first.
    disks: Vec<Disk>,
    pub(super) cluster: Cluster,
    third: Third,
    disk_delay_ms: u64,
    pub(super) faults: [Option<Fault>; 3],
    logs: PathBuf,
    random: StdRng,
}

impl Bed {
    pub(super) fn start(plan: &Plan, logs: &Path, random: StdRng) -> Self {
        let Plan { third, disk_delay_ms, .. } = *plan;
        // The disks' images are in memory, so that a sync takes the seeded time and not that of the host's disk.
        let cluster = Cluster::planned_in_network("/dev/shm".as_ref(), 3).unwrap();
        let logs = logs.to_owned();
        let mut bed =
            Self { disks: Vec::new(), cluster, third, disk_delay_ms, faults: [None; 3], logs, random };
        if plan.origin == Origin::Grown {
            bed.found();
            return bed;
        }
        for node in NODES {
            let path = bed.cluster.config(node.into());
            let mut config: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
            if third == Third::Witness {
                config["nodes"][2].as_table_mut().unwrap().insert("domain".to_owned(), WITNESS_DOMAIN.into());
            }
            if third != Third::Pc && node == 2 {
                config.remove("secret-file");
            }
            fs::write(&path, config.to_string()).unwrap();
            bed.add_node(node);
        }
        bed
    }

    /// Gives the next node, which has its configuration, its disk and its uplink, and starts it.
    fn add_node(&mut self, node: u8) {
        let path = self.cluster.config(node.into());
        move_to_disk(&path, "store");
        self.disks.push(Disk::mount_ext4(path.with_file_name("disk")));
        self.cluster.network().limit_upload(node, UPLINK_MEGABITS);
        self.start_node(node);
    }

    /// Replaces the planned cluster with one that has only the first node.
    fn found(&mut self) {
        for node in NODES {
            fs::remove_dir_all(self.cluster.config(node.into()).parent().unwrap()).unwrap();
        }
        let mut init = run_of(PROGRAM.as_ref());
        init.args(["init", "--cluster", "test", "--nodes", "1", "--address"]);
        init.arg(self.cluster.address(0).to_string()).arg("--dir").arg(self.cluster.directory());
        output(&mut init).unwrap();
        self.add_node(0);
    }

    /// Lets the next node join by an invitation of the first.
    pub(super) fn join(&mut self, node: u8) -> Result<(), String> {
        let line = match self.third {
            Third::Witness if node == 2 => "invite --witness",
            Third::StorageOnly if node == 2 => "invite --holder",
            _ => "invite",
        };
        let invitation = self.snapctl(0, line, PATIENCE)?;
        let mut join = self.cluster.command(node, PROGRAM.as_ref());
        join.args(["join", invitation["token"].as_str().unwrap(), "--name", &name(node), "--address"]);
        join.arg(self.cluster.address(node).to_string());
        join.arg("--dir").arg(self.cluster.config(node.into()).parent().unwrap());
        output(&mut join).map_err(|error| error.to_string())?;
        self.add_node(node);
        self.cluster.wait_for_peers(node.into());
        Ok(())
    }

    /// The nodes that have joined so far.
    pub(super) fn members(&self) -> Vec<u8> {
        NODES[..self.disks.len()].to_vec()
    }

    pub(super) fn pcs(&self) -> Vec<u8> {
        self.members().into_iter().filter(|node| *node != 2 || self.third == Third::Pc).collect()
    }

    fn log_file(&self, name: &str) -> File {
        File::options().create(true).append(true).open(self.logs.join(name)).unwrap()
    }

    /// Adds a line to the timeline. Times are UTC, as in the nodes' logs.
    pub(super) fn note(&self, text: &str) {
        let now = jiff::Timestamp::try_from(SystemTime::now()).unwrap();
        writeln!(self.log_file("timeline.log"), "{now:.6} {text}").unwrap();
    }

    fn start_node(&mut self, node: u8) {
        let daemon =
            daemon::command(&self.cluster.config(node.into()), self.random.random(), self.disk_delay_ms);
        let mut command = self.cluster.command(node, daemon.get_program().as_ref());
        command.args(daemon.get_args());
        let command = self.disks[usize::from(node)].wrap(&command);
        let log = self.log_file(&format!("{}.log", name(node)));
        self.cluster.try_spawn_with(node, command, log).unwrap();
    }

    /// Gives a node a fault, unless it has one.
    pub(super) fn inject(&mut self, fault: Fault, node: u8) {
        let index = usize::from(node);
        if self.faults[index].is_some() {
            return;
        }
        self.faults[index] = Some(fault);
        match fault {
            Fault::Kill => self.cluster.kill(index),
            Fault::Freeze => self.cluster.signal(index, Signal::STOP),
            Fault::Stop => self.cluster.signal(index, Signal::TERM),
            Fault::PowerCut => {
                self.cluster.kill(index);
                self.disks[index].cut_power();
            }
            Fault::Isolate | Fault::Deaf | Fault::Mute => self.apply_partitions(),
            Fault::FullDisk => self.disks[index].fill(),
            Fault::FailedDisk => self.disks[index].fail(),
            Fault::HungDisk => self.disks[index].hang(),
        }
    }

    pub(super) fn set_handicap(&self, node: u8, handicap: Option<Handicap>) {
        set_handicap(&self.cluster.config(node.into()), handicap);
    }

    pub(super) fn set_congested(&self, node: u8, is_congested: bool) {
        self.cluster.network().limit_upload(node, if is_congested { 1 } else { UPLINK_MEGABITS });
    }

    /// Waits until a node that was told to stop has exited, for as long as systemd would.
    pub(super) fn await_exit(&mut self, node: u8) -> Result<(), String> {
        let process = self.cluster.nodes[usize::from(node)].as_mut().unwrap();
        retry(PATIENCE, "the end of a node", || ensure(process.try_wait().unwrap().is_some(), || name(node)))
    }

    /// Ends the fault of a node, if it has one.
    pub(super) fn repair(&mut self, node: u8) {
        let index = usize::from(node);
        match self.faults[index].take() {
            None => {}
            Some(Fault::Kill | Fault::PowerCut) => self.start_node(node),
            Some(Fault::Freeze) => self.cluster.signal(index, Signal::CONT),
            // A shutdown that has not ended yet is cut short.
            Some(Fault::Stop | Fault::FailedDisk) => {
                self.cluster.kill(index);
                self.disks[index].repair();
                self.start_node(node);
            }
            Some(Fault::Isolate | Fault::Deaf | Fault::Mute) => self.apply_partitions(),
            Some(Fault::FullDisk) => self.disks[index].free(),
            Some(Fault::HungDisk) => self.disks[index].repair(),
        }
    }

    fn apply_partitions(&mut self) {
        let network = self.cluster.network_mut();
        network.heal();
        for node in NODES {
            let others: Vec<u8> = NODES.into_iter().filter(|other| *other != node).collect();
            let fault = self.faults[usize::from(node)];
            if matches!(fault, Some(Fault::Isolate | Fault::Deaf)) {
                network.block_groups(&others, &[node]);
            }
            if matches!(fault, Some(Fault::Isolate | Fault::Mute)) {
                network.block_groups(&[node], &others);
            }
        }
    }

    /// A command that runs `snapctl` at a node, and interrupts it after `patience`.
    fn command(&self, node: u8, line: &str, patience: Duration) -> Command {
        let mut command = run_of("timeout".as_ref());
        command.args(["--kill-after=1", &patience.as_secs().to_string(), PROGRAM, "--json"]);
        command.args(line.split(' ')).arg("--config").arg(self.cluster.config(node.into()));
        self.disks[usize::from(node)].wrap(&command)
    }

    /// Orders a move at a node, and interrupts the command when the target runs the service.
    pub(super) fn begin_move(&self, node: u8, target: u8) -> Result<(), String> {
        let line = format!("move {SERVICE} {}", name(target));
        let mut command = self.command(node, &line, PATIENCE);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let is_moved =
            || self.get(target, "/v1/status").is_ok_and(|it| it["services"][0]["role"] == "server");
        while child.try_wait().unwrap().is_none() {
            if is_moved() {
                kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
                child.wait().unwrap();
                self.note(&format!("`{line}` at {} is interrupted", name(node)));
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        let output = child.wait_with_output().unwrap();
        ensure(output.status.success(), || {
            format!("`{line}` at {}: {}", name(node), String::from_utf8_lossy(&output.stderr).trim())
        })
    }

    /// Runs `snapctl` at a node, and interrupts it after `patience`.
    pub(super) fn snapctl(&self, node: u8, line: &str, patience: Duration) -> Result<Value, String> {
        let outcome = json_output(&mut self.command(node, line, patience));
        let outcome = outcome.map_err(|error| format!("`{line}` at {}: {error}", name(node)));
        self.note(&outcome.as_ref().map_or_else(String::clone, |_| format!("`{line}` at {}", name(node))));
        outcome
    }

    /// Runs `snapctl` at a node, and also accepts the exit code of a result that is not durable or not current.
    pub(super) fn snapctl_with_warnings(&self, node: u8, line: &str) -> Result<Value, String> {
        let output = self.command(node, line, PATIENCE).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let outcome = format!("`{line}` at {}: {}: {}", name(node), output.status, stderr.trim());
        self.note(&outcome);
        ensure(matches!(output.status.code(), Some(0 | 3)), || outcome)?;
        serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
    }

    /// Applies a revision as `service update` does once it has staged it, and returns whether that was undone.
    pub(super) fn update(&self, node: u8, revision: u64, patience: Duration) -> Result<bool, String> {
        let body = json!({ "service": SERVICE, "revision": revision, "timeout_ms": 10_000 });
        Ok(self.post(node, "/v1/update", &body, patience)?["undone"].is_string())
    }

    /// Calls a route of a node's admin API.
    pub(super) fn post(
        &self,
        node: u8,
        path: &str,
        body: &Value,
        patience: Duration,
    ) -> Result<Value, String> {
        let body = body.to_string();
        let head = format!("POST {path} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length");
        let mut response = String::new();
        let mut exchange = || {
            let mut stream = UnixStream::connect(self.cluster.admin_socket(node.into()))?;
            stream.set_read_timeout(Some(patience))?;
            write!(stream, "{head}: {}\r\n\r\n{body}", body.len())?;
            stream.read_to_string(&mut response)
        };
        exchange().map_err(|error| format!("{path} at {}: {error}", name(node)))?;
        ensure(response.starts_with("HTTP/1.0 200"), || format!("{path} at {}: {response}", name(node)))?;
        let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        serde_json::from_str(body).map_err(|error| format!("{path} at {}: {error}", name(node)))
    }

    /// Reads a route of a node's admin API.
    pub(super) fn get(&self, node: u8, path: &str) -> Result<Value, String> {
        let response = http::get_unix(&self.cluster.admin_socket(node.into()), path, Duration::from_secs(3));
        response.and_then(http::Response::json).map_err(|error| format!("{}: {error}", name(node)))
    }

    /// Waits until all PCs follow one primary, and returns it.
    pub(super) fn primary(&self) -> Result<u8, String> {
        retry(PATIENCE, "all PCs to follow one primary", || {
            let service = |node| Ok(self.get(node, "/v1/status")?["services"][0].clone());
            let all = self.pcs().into_iter().map(service).collect::<Result<Vec<Value>, String>>()?;
            let standbys =
                all.iter().filter(|it| it["role"] == "candidate" && it["term"] == all[0]["term"]).count();
            let primary = all.iter().position(|it| it["role"] == "server" && it["term"] == all[0]["term"]);
            let primary = primary.filter(|_| standbys + 1 == all.len());
            primary.map(|node| node as u8).ok_or_else(|| json!(all).to_string())
        })
    }

    /// Checks that no daemon has panicked.
    pub(super) fn check_logs(&self) -> Result<(), String> {
        for node in NODES {
            let log = fs::read_to_string(self.logs.join(format!("{}.log", name(node)))).unwrap();
            ensure(!log.contains("panicked at"), || format!("{} has panicked", name(node)))?;
        }
        Ok(())
    }

    pub(super) fn save_statuses(&self) {
        for node in NODES {
            let status = self.get(node, "/v1/status").unwrap_or_else(Value::from);
            writeln!(self.log_file(&format!("{}.json", name(node))), "{status:#}").unwrap();
        }
    }
}
