//! The archive on a real S3 server, with faults.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use serde_json::Value;
use sustain_testkit::network::Network;
use sustain_testkit::process::Process;
use sustain_testkit::s3_proxy::{Proxy, Treatment};
use sustain_testkit::seaweed::{KEY_ID, SECRET, Seaweed};

use super::{archive, attempt, burn_down};
use crate::cluster::Cluster;
use crate::layouts::in_namespaces;
use crate::recovery::{export, recover_with};
use crate::support::{Bench, PROGRAM, noise, patch, snapctl};

pub(super) const LOCATION: &str = "s3://backups/home";

/// One node with pushed files, and a server on another host.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) server: Seaweed,
    pub(super) network: Network,
    pub(super) bench: Bench,
}

impl Site {
    /// Moves this thread to the node's host.
    pub(super) fn start(snapctl: &str) -> Self {
        Self::start_with(snapctl, |network| Seaweed::start(network, 1))
    }

    pub(super) fn start_with(snapctl: &str, server: fn(&Network) -> Seaweed) -> Self {
        let network = Network::new(2).unwrap();
        network.enter(0);
        let bench = Bench::new();
        let mut cluster = Cluster::planned_with(snapctl.as_ref(), &std::env::temp_dir(), 1, &[]);
        export(&cluster, &bench.path("recovery"));
        cluster.spawn(0);
        cluster.wait("the node", || cluster.status(0));
        Self { cluster, server: server(&network), network, bench }
    }

    pub(super) fn set(&self, address: SocketAddr) {
        let [endpoint, credentials] = self.server.options(address);
        archive(
            &self.cluster,
            0,
            &["set", LOCATION, &endpoint, &credentials, "--keep-hourly=0", "--keep-daily=0", "--yes"],
        );
    }

    /// Pushes the file `state`, and returns the size of the new packs.
    pub(super) fn push(&self) -> u64 {
        let region = format!("state={}", self.bench.path("state").display());
        self.cluster.try_at(0, &["push", "files", "--region", &region]).unwrap()["bytes_new"]
            .as_u64()
            .unwrap()
    }

    pub(super) fn upload(&self) -> Value {
        archive(&self.cluster, 0, &["run"])["uploaded"][0].take()
    }

    /// Replaces the node by one from the archive, and restores its newest file into the directory `out`.
    pub(super) fn recover(&mut self, address: SocketAddr) {
        burn_down(&mut self.cluster);
        let [endpoint, credentials] = self.server.options(address);
        let file = self.bench.path("recovery");
        let (code, output) =
            recover_with(&self.cluster, 0, &file, LOCATION.as_ref(), &[&endpoint, &credentials]);
        assert_eq!(code, Some(0), "{output}");
        self.gather();
    }

    /// Starts the recovered node, and restores its newest file into the directory `out`.
    pub(super) fn gather(&mut self) {
        self.cluster.spawn(0);
        let out = self.bench.path("out");
        self.cluster.wait("a gather", || {
            self.cluster.at(0, &["gather", "files@latest", "--to", out.to_str().unwrap()])
        });
    }

    pub(super) fn assert_restored(&self) {
        assert!(
            fs::read(self.bench.path("out/state")).unwrap() == fs::read(self.bench.path("state")).unwrap()
        );
    }
}

fn is_pack_upload(line: &str) -> bool {
    line.starts_with("PUT") && line.contains("/packs/")
}

/// Makes the proxy hold the uploads of packs after the next one.
fn hold_the_second_pack(proxy: &Proxy) {
    let mut packs = 0;
    proxy.set_rule(move |line| {
        packs += usize::from(is_pack_upload(line));
        if is_pack_upload(line) && packs > 1 { Treatment::Hang } else { Treatment::Pass }
    });
}

#[test]
#[ignore = "make test-archive runs it"]
fn an_upload_resumes_after_kills_and_a_later_one_sends_only_the_new_packs() {
    in_namespaces(|| {
        let mut site = Site::start(PROGRAM);
        let proxy = Proxy::start(site.server.address());
        let state = site.bench.write("state", &noise(1, 70 << 20));
        site.push();
        hold_the_second_pack(&proxy);
        site.set(proxy.address);
        for kills in 1..=2 {
            site.cluster
                .wait("a held pack", || (proxy.requests(Treatment::Hang).len() == kills).then_some(()));
            site.cluster.kill(0);
            assert_eq!(archive(&site.cluster, 0, &["ls"]), Value::Array(Vec::new()));
            if kills == 1 {
                hold_the_second_pack(&proxy);
            } else {
                proxy.set_rule(|_| Treatment::Pass);
            }
            site.cluster.spawn(0);
        }
        site.cluster
            .wait("the upload", || site.cluster.status(0)?["archive"]["services"][0]["age_ms"].as_u64());
        let mut packs = proxy.requests(Treatment::Pass);
        packs.retain(|line| is_pack_upload(line));
        assert_eq!(BTreeSet::from_iter(&packs).len(), packs.len(), "a pack was sent twice");

        site.set(site.server.address());
        site.network.limit_upload(0, 20);
        for round in 0..3 {
            patch(&state, round << 22, &noise(round + 2, 1 << 20));
            let before = site.network.uploaded_bytes(0);
            let new_bytes = site.push();
            site.upload();
            let ratio = (site.network.uploaded_bytes(0) - before) as f64 / new_bytes as f64;
            assert!((1.0..=1.2).contains(&ratio), "the link has carried {ratio} times the new packs");
        }

        patch(&state, 0, &noise(9, 12 << 20));
        site.push();
        let before = site.network.uploaded_bytes(0);
        std::thread::scope(|scope| {
            scope.spawn(|| site.cluster.wait("the upload", || site.cluster.at(0, &["archive", "run"])));
            site.cluster.wait("data", || (site.network.uploaded_bytes(0) > before + (1 << 20)).then_some(()));
            site.server.restart();
        });
        assert_eq!(archive(&site.cluster, 0, &["verify"])["snapshots"], 3);
        site.network.unlimit_link(0);
        resumes_a_killed_download(&mut site, &proxy);
    });
}

/// Kills `recover` at its fourth pack, and checks that the next attempt downloads none of the earlier ones.
fn resumes_a_killed_download(site: &mut Site, proxy: &Proxy) {
    let is_pack_download = |line: &str| line.starts_with("GET") && line.contains("/packs/");
    let mut packs = 0;
    // The uploads have read packs too.
    let earlier = proxy.requests(Treatment::Pass).len();
    proxy.set_rule(move |line| {
        packs += usize::from(is_pack_download(line));
        if packs > 3 { Treatment::Hang } else { Treatment::Pass }
    });
    burn_down(&mut site.cluster);
    let home = site.cluster.config(0).parent().unwrap().to_owned();
    let held = proxy.requests(Treatment::Hang).len();
    let mut recover = snapctl();
    recover.args(["recover", "--yes", "--address", "127.0.0.1", "--from", LOCATION, "--dir"]).arg(&home);
    recover.arg(site.bench.path("recovery")).args(site.server.options(proxy.address));
    let killed = Process::start_logged(&mut recover, &site.bench.path("killed.log")).unwrap();
    site.cluster.wait("a held pack", || (proxy.requests(Treatment::Hang).len() > held).then_some(()));
    drop(killed);

    proxy.set_rule(|_| Treatment::Pass);
    let [endpoint, credentials] = site.server.options(proxy.address);
    let file = site.bench.path("recovery");
    let (code, output) = recover_with(&site.cluster, 0, &file, LOCATION.as_ref(), &[&endpoint, &credentials]);
    assert!(code == Some(0) && !home.join("store.downloads").exists(), "{output}");
    let mut packs = proxy.requests(Treatment::Pass).split_off(earlier);
    packs.retain(|line| is_pack_download(line));
    assert!(packs.len() > 4 && BTreeSet::from_iter(&packs).len() == packs.len(), "{packs:?}");
    site.gather();
    site.assert_restored();
}

#[test]
#[ignore = "make test-archive runs it"]
fn passing_faults_are_retried_and_a_refusal_is_explained_without_secrets() {
    in_namespaces(|| {
        let mut site = Site::start(PROGRAM);
        let proxy = Proxy::start(site.server.address());
        let [endpoint, _] = site.server.options(proxy.address);
        let wrong = site
            .bench
            .write("wrong", format!("AWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY=x").as_bytes());
        let set = ["archive", "set", LOCATION, &endpoint, "--credentials", wrong.to_str().unwrap()];
        let (code, output) = attempt(&site.cluster, 0, &set);
        assert!(code == 1 && output.contains("SignatureDoesNotMatch"), "{output}");
        assert_eq!(proxy.requests(Treatment::Pass).len(), 1, "a refusal is final");
        site.set(proxy.address);
        let faults = [
            Treatment::Refuse(503, "SlowDown"),
            Treatment::Refuse(500, "InternalError"),
            Treatment::Refuse(429, "TooManyRequests"),
            Treatment::Refuse(400, "RequestTimeout"),
            Treatment::Reset,
            Treatment::Cut,
        ];
        let fail_every_other = |fault| {
            let mut treatments = [fault, Treatment::Pass].into_iter().cycle();
            proxy.set_rule(move |_| treatments.next().unwrap());
        };
        for (seed, fault) in (0..).zip(faults) {
            fail_every_other(fault);
            site.bench.write("state", &noise(seed, 1 << 20));
            site.push();
            site.upload();
            assert!(proxy.requests(fault).len() > 10, "{fault:?}");
        }

        proxy.set_rule(|_| Treatment::Refuse(403, "AccessDenied"));
        let texts = [&["archive", "run"][..], &["status"], &["status", "--json"]]
            .map(|it| attempt(&site.cluster, 0, it).1);
        for text in texts.into_iter().chain([site.cluster.log(0)]) {
            assert!(
                text.contains("AccessDenied") && !text.contains(KEY_ID) && !text.contains(SECRET),
                "{text}"
            );
        }
        fail_every_other(Treatment::Cut);
        site.recover(proxy.address);
        site.assert_restored();
    });
}

#[test]
#[ignore = "make test-archive runs it"]
fn paged_listings_damage_and_a_full_bucket_cost_no_kept_snapshot() {
    in_namespaces(|| {
        let mut site = Site::start(PROGRAM);
        let proxy = Proxy::start(site.server.address());
        site.set(proxy.address);
        for seed in 0..3 {
            site.bench.write("state", &noise(seed, 2 << 20));
            site.push();
            site.upload();
        }
        let stored_bytes = site.upload()["stored_bytes"].take();
        let directory = archive(&site.cluster, 0, &["ls"])[0]["directory"].take();
        // These leftovers push all needed packs to the second page.
        for number in 0..1_100 {
            assert!(
                site.server
                    .put(&format!("home/{}/packs/00/{number:064x}.pack", directory.as_str().unwrap()), b"x")
            );
        }
        assert!(site.server.put("home/Icon%0D", b"x"));
        assert!(site.server.put(&format!("home/{}/Icon%0D", directory.as_str().unwrap()), b"x"));
        let uploaded = site.upload();
        assert!(uploaded["pack_bytes"] == 0 && uploaded["stored_bytes"] == stored_bytes, "{uploaded}");
        let requests = proxy.requests(Treatment::Pass);
        assert!(requests.iter().any(|line| line.contains("continuation-token")));

        let pack = requests.iter().find(|line| is_pack_upload(line)).unwrap().split(' ').nth(1).unwrap();
        assert!(site.server.put(pack.strip_prefix("/backups/").unwrap(), b"rot"));
        let (code, output) = attempt(&site.cluster, 0, &["archive", "verify"]);
        assert!(code == 13 && output.contains(pack.rsplit('/').next().unwrap()), "{output}");
        assert!(
            attempt(&site.cluster, 0, &["status", "--check"]).1.contains("files: its archive is damaged")
        );
        archive(&site.cluster, 0, &["verify", "--repair"]);
        assert_eq!(attempt(&site.cluster, 0, &["status", "--check"]).0, 0);

        site.server.set_full(true);
        site.bench.write("state", &noise(3, 2 << 20));
        site.push();
        archive(&site.cluster, 0, &["set", "--keep-last", "1", "--yes"]);
        let (code, output) = attempt(&site.cluster, 0, &["archive", "run"]);
        assert!(code == 1 && output.contains("has space"), "{output}");
        assert_eq!(archive(&site.cluster, 0, &["verify"])["snapshots"], 1, "a lower retention makes room");
        site.server.set_full(false);
        site.upload();
        site.recover(proxy.address);
        site.assert_restored();
    });
}
