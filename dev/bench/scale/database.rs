//! The database guest as a created service on four nodes, each in a network namespace. Clients connect to a standby.

use std::time::{Duration, Instant};

use serde_json::Value;
use sustain_testkit::cluster::{Cluster, Layout, try_wait};
use sustain_testkit::process::output;

use crate::Outcome;
use crate::observe::{Events, Process, now_ms};
use crate::options::Options;

pub(crate) const NODES: u8 = 4;
pub(crate) const PRIMARY: usize = 0;
/// The snapshots after which a created service rebases at the latest.
pub(crate) const REBASE_AFTER: u32 = 200;
const ENTRY: u8 = 3;
const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Database {
    pub(crate) cluster: Cluster,
    /// From the start of the VM until PostgreSQL and nginx answered.
    pub(crate) boot_seconds: f64,
}

impl Database {
    pub(crate) fn boot(options: &Options, pace: &[&str]) -> Outcome<Self> {
        let mut cluster = options.cluster(NODES, Layout::Namespaces)?;
        (0..NODES).try_for_each(|node| cluster.try_spawn(node))?;
        let disk = options.guest_db.join("disk.raw").display().to_string();
        let hardware = ["--disk", &disk, "--memory", "768M", "--forward", "5432", "--forward", "8080:80"];
        cluster.create_service(PRIMARY, "db", &[&hardware[..], pace, &["--no-wait"]].concat());
        let (started, mut database) = (Instant::now(), Self { cluster, boot_seconds: 0.0 });
        try_wait(TIMEOUT, "nginx", || database.visit().ok())?;
        try_wait(TIMEOUT, "PostgreSQL", || database.client("psql", &["--command", "SELECT 1"]).ok())?;
        database.boot_seconds = started.elapsed().as_secs_f64();
        database.settle()?;
        Ok(database)
    }

    /// Requests a page on a new connection.
    pub(crate) fn visit(&self) -> Outcome<()> {
        let page = self.cluster.network().at(ENTRY, || self.cluster.text_from(ENTRY, 8080, "/"));
        if page.is_some_and(|page| page.contains("nginx")) {
            Ok(())
        } else {
            Err("nginx does not answer".into())
        }
    }

    /// Runs `work` while a client requests two pages a second, which keeps the service from being idle.
    pub(crate) fn visited<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            while !worker.is_finished() {
                // A slow answer is traffic too.
                let _ = self.visit();
                std::thread::sleep(Duration::from_millis(500));
            }
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Waits until the present state is durable.
    pub(crate) fn settle(&self) -> Outcome<()> {
        Ok(self.visited(|| self.cluster.try_wait_for_durability(PRIMARY, TIMEOUT))?)
    }

    /// Changes the service's settings.
    pub(crate) fn set(&self, settings: &[&str]) -> Outcome<()> {
        Ok(self.cluster.try_at(PRIMARY, &[&["service", "set", "db"], settings].concat()).map(drop)?)
    }

    /// Causes a rebase, and waits until the standbys have it.
    pub(crate) fn rebase(&self) -> Outcome<()> {
        let begun_ms = now_ms();
        self.set(&["--rebase-after", "2"])?;
        let is_rebased =
            || Events::since(&self.cluster, PRIMARY, begun_ms).ok()?.of("rebased").next().map(drop);
        self.visited(|| try_wait(TIMEOUT, "a rebase", is_rebased))?;
        self.set(&["--rebase-after", &REBASE_AFTER.to_string()])?;
        self.settle()
    }

    pub(crate) fn status(&self) -> Outcome<Value> {
        let status = self.cluster.admin(PRIMARY, "/v1/status")?["services"][0].clone();
        if status["role"] == "server" { Ok(status) } else { Err("the service has failed over".into()) }
    }

    pub(crate) fn daemons(&self) -> Outcome<Vec<Process>> {
        (0..NODES.into()).map(|node| Process::of_node(&self.cluster, node)).collect()
    }

    fn client(&self, program: &str, arguments: &[&str]) -> Outcome<String> {
        let mut command = self.cluster.command(ENTRY, program.as_ref());
        command.args(arguments).env("PGHOST", self.cluster.address(ENTRY).to_string()).env("LC_ALL", "C");
        command.envs([("PGUSER", "postgres"), ("PGSSLMODE", "disable"), ("PGCONNECT_TIMEOUT", "60")]);
        Ok(output(&mut command)?)
    }

    /// Creates pgbench's tables unless they exist, and warms the guest's caches.
    pub(crate) fn prepare_pgbench(&self) -> Outcome<()> {
        if self.client("psql", &["--command", "SELECT 1 FROM pgbench_branches"]).is_err() {
            self.client("pgbench", &["--initialize", "--scale", "2", "--quiet"])?;
            self.pgbench(10)?;
        }
        self.settle()
    }

    /// Runs pgbench with eight clients, and returns its transactions per second.
    pub(crate) fn pgbench(&self, seconds: u64) -> Outcome<f64> {
        let text =
            self.client("pgbench", &["--client", "8", "--no-vacuum", "--time", &seconds.to_string()])?;
        let rate = text.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        Ok(rate.ok_or("pgbench printed no rate")?.parse()?)
    }
}
