//! Observes the archive, and the commands that were released with it: `ls`, `cp`, and the joining of a witness.
//!
//! This module also records the archive that results. `archive::frozen` checks that record.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::http;
use sustain_testkit::releases::Release;

use super::daemons::{TIMEOUT, enable_http};
use super::surface::Surface;
use super::{Observer, check, record};
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::definitions::{count_up_to, create};
use crate::disk_files::shell;
use crate::support::{Bench, files_below, noise, patch, run_of};
use crate::upgrade::released_snapctl;

const ARCHIVE: (&str, Observer) = ("archive.txt", |program| Observation::of(program).surface);

/// A GET of a route that takes only POST is answered with 405, and that of an unknown route with 404.
const ADMIN_ROUTES: &str = "archive archive/run archive/damage invite/witness services/forecast update seed \
    gateway?service=counter";

const DISK: &str = "mkdir -p root/etc; echo web >root/etc/hostname; ln -s hostname root/etc/link
    mke2fs -qF -text4 -L root -d root disk 2M";

struct Observation {
    cluster: Cluster,
    bench: Bench,
    surface: Surface,
}

impl Observation {
    fn of(program: &Path) -> Self {
        let mut cluster = Cluster::planned_with(program, &std::env::temp_dir(), 2, &[]);
        let address = enable_http(&cluster, 0);
        for node in 0..2 {
            cluster.allow(node.into(), &["command-driver"]);
            cluster.spawn(node);
        }
        let mut observation = Self { cluster, bench: Bench::new(), surface: Surface::default() };
        observation.upload();
        observation.routes(address);
        observation.recover();
        observation.join_a_witness();
        observation.read_guest_files();
        observation
    }

    /// Runs a command line, followed by arguments that differ between runs.
    fn run(&mut self, line: &str, arguments: &[&str]) -> Value {
        let mut command = run_of(&self.cluster.programs[0]);
        command.current_dir(self.bench.path("")).args(line.split(' ')).args(arguments);
        self.surface.run(line, &mut command)
    }

    fn run_at_node(&mut self, line: &str) -> Value {
        let config = self.cluster.config(0);
        self.run(line, &["--config", config.to_str().unwrap()])
    }

    /// Archives a created service and pushed files, and leaves their contents in `expected`.
    fn upload(&mut self) {
        create(&self.cluster, 0, &example(&self.bench));
        count_up_to(&self.cluster, 0, 1);
        fs::create_dir(self.bench.path("expected")).unwrap();
        self.run_at_node("gather counter@latest --to gathered");
        fs::copy(&files_below(&self.bench.path("gathered"))[0], self.bench.path("expected/counter")).unwrap();
        self.run_at_node("key export --recovery --to recovery");
        let state = self.bench.write("state", &noise(1, 70_001));
        let region = format!("state={}", state.display());
        for (round, name) in (0..).zip(["first", "second", "third"]) {
            patch(&state, round * 30_000, &noise(round + 2, 3_000));
            fs::copy(&state, self.bench.path("expected").join(name)).unwrap();
            self.cluster.try_at(0, &["push", "files", "--region", &region]).unwrap();
        }
        self.run_at_node("pin files@-1 --name kept");
        for line in
            ["archive set s3:invalid", "archive set ./archive", "archive run", "archive ls", "archive verify"]
        {
            self.run_at_node(line);
        }
    }

    fn routes(&mut self, address: SocketAddr) {
        for route in ADMIN_ROUTES.split(' ').map(|route| format!("/v1/{route}")) {
            let response = http::get_unix(&self.cluster.admin_socket(0), &route, TIMEOUT).unwrap();
            self.surface.add_response(&route, &response);
        }
        self.surface.add_json("status: $.archive", &self.cluster.status(0).unwrap()["archive"]);
        let metrics = http::get(address, "/metrics", TIMEOUT).unwrap().body;
        for line in metrics.lines().filter(|line| line.contains("sustain_archive_")) {
            self.surface.add_metrics(line);
        }
    }

    fn recover(&mut self) {
        self.cluster.try_at(0, &["service", "delete", "counter", "--yes"]).unwrap();
        self.run_at_node("archive run");
        self.run_at_node("archive off");
        self.run_at_node("archive run");
        let address = self.cluster.address(3).to_string();
        for snapshot in ["counter@2001-01-01", "counter@latest"] {
            let line = format!("recover recovery --from ./archive --snapshot {snapshot}");
            self.run(&line, &["--yes", "--name", "new", "--dir", "new", "--address", &address]);
        }
    }

    fn join_a_witness(&mut self) {
        let invitation = self.run_at_node("invite --witness");
        let address = self.cluster.address(2).to_string();
        let arguments = [invitation["token"].as_str().unwrap(), "--address", &address];
        self.run("join --public-entry 8080 --name witness --dir witness", &arguments);
    }

    fn read_guest_files(&mut self) {
        shell(&self.bench, DISK);
        for line in [
            "push web --region disk0=disk",
            "ls web:/etc",
            "ls web:/absent",
            "cp web:/etc copy",
            "cp web:/etc/hostname disk",
        ] {
            self.run(line, &["--store", "store"]);
        }
    }
}

#[test]
fn archives_witnesses_and_file_copies_keep_their_json_routes_metrics_and_exit_codes() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    check(ARCHIVE);
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_the_archive() {
    record(ARCHIVE);
    let Observation { bench, .. } = Observation::of(&released_snapctl());
    Release::selected().pack("archive.tar.gz", &bench.path(""), &["archive", "recovery", "expected"]);
}
