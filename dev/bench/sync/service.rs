//! The database guest as a created service on three nodes.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use sustain_testkit::cluster::{Cluster, Layout, Plan, try_wait};
use sustain_testkit::http;
use sustain_testkit::process::{output, run_of};
use sustain_testkit::report::Report;

use crate::Outcome;
use crate::database::{Database, TIMEOUT};
use crate::options::Options;
use crate::places::{Host, NODES, Place, Places};

pub(crate) const NAME: &str = "db";
pub(crate) const REDIS_PORT: u16 = 6379;
const HTTP_PORT: u16 = 8080;
/// No snapshot falls into a measurement, so nothing is paused or sent.
const UNREPLICATED: [&str; 4] = ["--durability", "async", "--interval", "1h"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Async,
    Disk,
    Sync,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Disk => "disk",
            Self::Sync => "sync",
        }
    }
}

pub(crate) struct Service<'a> {
    pub(crate) cluster: Cluster,
    pub(crate) places: &'a Places,
    place: Place,
    mode: Mode,
    /// The median latency of a small write without replication, once it has been measured.
    pub(crate) unreplicated_ms: Option<f64>,
}

impl<'a> Service<'a> {
    /// Boots the guest on loopback, without replication.
    pub(crate) fn boot(options: &Options, places: &'a Places, report: &mut Report) -> Outcome<Self> {
        let started = Instant::now();
        let addresses: Vec<String> =
            (0..NODES).map(|node| format!("--address={}", places.address(node))).collect();
        let cluster = Cluster::create(&Plan {
            snapctl: &options.snapctl,
            parent: &options.scratch,
            nodes: NODES,
            layout: Layout::SharedAddress,
            init_arguments: &Vec::from_iter(addresses.iter().map(String::as_str)),
            log_filter: std::env::var("SUSTAIN_BENCH_LOG").map_or("info", |filter| filter.leak()),
        })?;
        let mut service =
            Self { cluster, places, place: Place::Loopback, mode: Mode::Async, unreplicated_ms: None };
        for node in 0..NODES {
            let path = service.cluster.config(node.into());
            let config = fs::read_to_string(&path)?;
            fs::write(path, format!("service-address = \"{}\"\n{config}", places.address(node)))?;
            service.spawn(node)?;
        }
        let disk = options.disk.display().to_string();
        let hardware = ["--disk", &disk, "--memory", "768M", "--forward", "5432", "--forward", "8080:80"];
        service.cluster.create_service(
            0,
            NAME,
            &[&hardware[..], &UNREPLICATED, &["--forward", &REDIS_PORT.to_string(), "--no-wait"]].concat(),
        );
        service.database()?.initialize()?;
        service.settle()?;
        report.figure("boot_seconds", started.elapsed().as_secs_f64());
        Ok(service)
    }

    pub(crate) fn spawn(&mut self, node: u8) -> io::Result<()> {
        let log = self.cluster.config(node.into()).with_file_name("log");
        let command = self.host(node).command(&self.cluster.programs[0]);
        self.cluster.try_spawn_with(node, command, File::options().create(true).append(true).open(log)?)
    }

    /// Keeps the nodes' logs after a part has failed.
    pub(crate) fn save_logs(&self, options: &Options, part: &str) {
        // The part's own error is the one to report.
        let _ = fs::write(options.scratch.join(format!("{part}.log")), self.cluster.logs());
    }

    pub(crate) fn host(&self, node: u8) -> Host<'a> {
        self.places.host(self.place, node)
    }

    pub(crate) fn web(&self, node: u8) -> SocketAddr {
        (self.places.address(node), HTTP_PORT).into()
    }

    pub(crate) fn primary(&self) -> io::Result<u8> {
        try_wait(TIMEOUT, "a primary", || self.cluster.find_primary(0..NODES.into())).map(|node| node as u8)
    }

    /// The database as a client on the primary's host sees it.
    pub(crate) fn database(&self) -> io::Result<Database<'a>> {
        let primary = self.primary()?;
        Ok(Database { host: self.host(primary), server: (self.places.address(primary), 5432).into() })
    }

    /// The service's status on the primary.
    pub(crate) fn status(&self) -> io::Result<Value> {
        Ok(self.cluster.admin(self.primary()?.into(), "/v1/status")?["services"][0].take())
    }

    pub(crate) fn set(&self, settings: &[&str]) -> io::Result<()> {
        self.cluster
            .try_at(self.primary()?.into(), &[&["service", "set", NAME, "--yes"], settings].concat())
            .map(drop)
    }

    /// Waits until a standby has loaded the guest's memory, as it has in a cluster's steady state.
    pub(crate) fn await_hot_standby(&self) -> io::Result<()> {
        try_wait(TIMEOUT, "a hot standby", || {
            self.status().ok()?["standbys"]
                .as_array()?
                .iter()
                .find(|standby| standby["hot"] == true)
                .map(drop)
        })
    }

    /// Runs a script in the guest.
    pub(crate) fn shell(&self, script: &str) -> io::Result<String> {
        let mut exec = run_of(&self.cluster.programs[0]);
        exec.args(["exec", NAME, "--timeout", "10m", "--config"])
            .arg(self.cluster.config(self.primary()?.into()));
        output(exec.args(["--", "sh", "-ec", script]))
    }

    pub(crate) fn synchronous(&mut self, place: Place) -> Outcome<()> {
        self.logged(Mode::Sync, place)
    }

    /// Switches to a mode that has a log, in a place. The nodes move by being killed together, which loses nothing.
    pub(crate) fn logged(&mut self, mode: Mode, place: Place) -> Outcome<()> {
        if self.mode == Mode::Async {
            // The default interval of one mode becomes that of the other.
            self.set(&["--interval", "1s"])?;
        }
        if self.mode != mode {
            self.set(&["--durability", mode.name()])?;
            self.mode = mode;
        }
        self.settle()?;
        if self.place != place {
            (0..NODES.into()).for_each(|node| self.cluster.signal(node, Signal::KILL));
            (0..NODES.into()).for_each(|node| self.cluster.kill(node));
            self.place = place;
            (0..NODES).try_for_each(|node| self.spawn(node))?;
            self.settle()?;
        }
        Ok(())
    }

    /// Switches a synchronous service to asynchronous mode, with that mode's default interval.
    pub(crate) fn asynchronous(&mut self) -> Outcome<()> {
        self.set(&["--durability", "async"])?;
        self.mode = Mode::Async;
        self.settle()
    }

    /// Turns replication off, on loopback.
    pub(crate) fn unreplicated(&mut self) -> Outcome<()> {
        if self.mode != Mode::Async {
            self.logged(self.mode, Place::Loopback)?;
            self.set(&UNREPLICATED)?;
            self.mode = Mode::Async;
        }
        self.settle()
    }

    /// Waits until the guest answers, and the replicas have caught up with what the mode sends them.
    pub(crate) fn settle(&self) -> Outcome<()> {
        let visit = || {
            let primary = self.primary().ok()?;
            let web = self.web(primary);
            self.host(primary).run(|| http::get(web, "/", Duration::from_secs(30))?.text()).ok()
        };
        try_wait(TIMEOUT, "nginx", visit)?;
        let has_log = self.mode != Mode::Async;
        let first = try_wait(TIMEOUT, "the mode and a snapshot", || {
            let status = self.status().ok()?;
            let is_ready = status["durability"] == self.mode.name() && status["log"].is_object() == has_log;
            (is_ready && status["running_seq"].is_u64()).then_some(status)
        })?;
        let committed = first["log"]["committed_index"].as_u64();
        let is_current = |voter: &Value| voter["connected"] == true && voter["index"].as_u64() >= committed;
        let is_complete =
            |node| self.cluster.admin(node, "/v1/status").is_ok_and(|it| it["keeping"]["missing_parts"] == 0);
        Ok(try_wait(TIMEOUT, "current replicas", || {
            let status = self.status().ok()?;
            let voters =
                status["log"]["voters"].as_array().into_iter().flatten().filter(|it| is_current(it)).count();
            let is_durable = status["durable_seq"].as_u64() >= first["running_seq"].as_u64();
            let has_voters = !has_log || voters == usize::from(NODES);
            (is_durable && has_voters && (0..NODES.into()).all(is_complete)).then_some(())
        })?)
    }
}
