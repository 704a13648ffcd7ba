//! `make bench-archive`: the archive beside restic, with the same server, link and files.

use std::fs;
use std::net::TcpStream;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use sustain_testkit::process::output;
use sustain_testkit::report::{Report, Target, greatest};
use sustain_testkit::seaweed::{KEY_ID, SECRET};

use super::s3::Site;
use crate::layouts::in_namespaces;
use crate::support::{noise, patch};

const ROUNDS: u64 = 3;

/// The samples of one program.
#[derive(Default)]
struct Costs {
    seconds: Vec<f64>,
    megabytes: Vec<f64>,
    round_trips_ms: Vec<f64>,
}

impl Costs {
    /// Runs `work`, and meanwhile times TCP handshakes through the same queue.
    fn measure(&mut self, site: &Site, work: impl FnOnce() + Send) {
        let before = site.network.uploaded_bytes(0);
        let began = Instant::now();
        std::thread::scope(|scope| {
            let working = scope.spawn(|| {
                work();
                began.elapsed()
            });
            while !working.is_finished() {
                let sent = Instant::now();
                TcpStream::connect(site.server.address()).unwrap();
                self.round_trips_ms.push(sent.elapsed().as_secs_f64() * 1e3);
                std::thread::sleep(
                    (sent + Duration::from_millis(250)).saturating_duration_since(Instant::now()),
                );
            }
            self.seconds.push(working.join().unwrap().as_secs_f64());
        });
        self.megabytes.push((site.network.uploaded_bytes(0) - before) as f64 / 1e6);
    }

    fn report(&self, report: &mut Report, program: &str) {
        report.samples(&format!("{program}_seconds"), &self.seconds);
        report.samples(&format!("{program}_megabytes"), &self.megabytes);
        report.samples(&format!("{program}_round_trip_ms"), &self.round_trips_ms);
    }
}

fn restic(site: &Site, arguments: &[&str]) {
    let mut command = Command::new("restic");
    command.env_clear().envs([
        ("AWS_ACCESS_KEY_ID", KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("RESTIC_PASSWORD", "x"),
    ]);
    command.args(["--cache-dir=cache", "-o", "s3.region=us-east-1", "--repo"]);
    command.arg(format!("s3:http://{}/backups/restic", site.server.address()));
    output(command.args(arguments).current_dir(site.bench.path(""))).unwrap();
}

/// Both programs start from the changed file, so sustain's time includes the push.
fn compare(report: &mut Report, name: &'static str, site: &Site, rounds: u64, change: impl Fn(u64)) {
    report.section(name, |report| {
        let mut own = Costs::default();
        let mut peer = Costs::default();
        let mut ratios = Vec::new();
        for round in 0..rounds {
            change(round);
            let mut new_bytes = 0;
            own.measure(site, || {
                new_bytes = site.push();
                site.upload();
            });
            ratios.push(own.megabytes.last().unwrap() * 1e6 / new_bytes as f64);
            peer.measure(site, || restic(site, &["backup", "state"]));
        }
        own.report(report, "sustain");
        peer.report(report, "restic");
        report.judge("sent_per_new_pack_byte", greatest(&ratios), Target::AtMost(1.2));
        Ok(())
    });
}

#[test]
#[ignore = "make bench-archive runs it"]
fn beside_restic() {
    in_namespaces(|| {
        let mut report = Report::new(false).unwrap();
        let mut site = Site::start(&std::env::var("SUSTAIN_BENCH_SNAPCTL").unwrap());
        let state = site.bench.path("state");
        fs::copy(std::env::var("SUSTAIN_BENCH_IMAGE").unwrap(), &state).unwrap();
        site.set(site.server.address());
        restic(&site, &["init"]);
        site.network.limit_upload(0, 1_000);
        compare(&mut report, "first_upload_at_1_gbit", &site, 1, |_| ());
        site.network.route_upload(0, 20, 500);
        compare(&mut report, "one_run_of_24_mib", &site, ROUNDS, |round| {
            patch(&state, (300 + 24 * round) << 20, &noise(round, 24 << 20));
        });
        compare(&mut report, "scattered_128_pages_of_8_kib", &site, ROUNDS, |round| {
            for page in 0..128 {
                patch(
                    &state,
                    (100 << 20) + (page << 19) + (round << 16),
                    &noise((round + 1) << 8 | page, 8 << 10),
                );
            }
        });
        site.network.route_upload(0, 1_000, 100);
        site.network.limit_link(0, 1_000);
        report.section("restore_at_1_gbit", |report| {
            let began = Instant::now();
            site.recover(site.server.address());
            report.figure("sustain_seconds", began.elapsed().as_secs_f64());
            let began = Instant::now();
            restic(&site, &["restore", "latest", "--target", "restored"]);
            report.figure("restic_seconds", began.elapsed().as_secs_f64());
            site.assert_restored();
            Ok(())
        });
        assert_eq!(report.finish(), ExitCode::SUCCESS);
    });
}
