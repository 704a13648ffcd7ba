//! The archive of a synchronous guest whose uplink is slow, and has a long queue.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use sustain_testkit::report::median;
use sustain_testkit::seaweed::Seaweed;
use sustain_testkit::timed::is_timed;

use crate::archive::burn_down;
use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC};
use crate::layouts::in_namespaces;
use crate::recovery::{export, recover_with};
use crate::support::Bench;

const LOCATION: &str = "s3://backups";

#[test]
#[ignore = "make test-sync runs it"]
fn guest_answers_during_an_upload_and_resumes_from_the_archive_alone() {
    in_namespaces(|| {
        let bench = Bench::new();
        // The bound assumes healthy voters, but the server's writes would stall a disk that all of them share.
        let mut cluster = Cluster::planned_in_network("/dev/shm".as_ref(), 3).unwrap();
        cluster.network().enter(2);
        export(&cluster, &bench.path("recovery"));
        let server = Seaweed::start(cluster.network(), 1);
        (0..3).for_each(|node| cluster.spawn(node));
        let mut counter = Counter::create(
            cluster,
            Duration::from_secs(180),
            &[&SYNC[..], &["--probe", "http:/peek"]].concat(),
        );
        counter.wait_until_safe();
        counter.network().route_upload(0, 20, 2_000);
        let load = counter.load(&[2]);
        let since = Instant::now();
        let [endpoint, credentials] = server.options(server.address());
        let recovery = format!("--recovery-to={}", counter.directory().join("recovery").display());
        counter.run(&["archive", "set", LOCATION, &endpoint, &credentials, &recovery]);
        let mut round_trips_ms = Vec::new();
        counter.until("the upload", || {
            let sent = Instant::now();
            TcpStream::connect((counter.address(0), 1)).unwrap_err();
            round_trips_ms.push(sent.elapsed().as_secs_f64() * 1e3);
            counter.admin(0, "/v1/archive").ok()?["services"][0]["age_ms"].as_u64()
        });
        let megabits = counter.network().uploaded_bytes(0) as f64 / 125e3 / since.elapsed().as_secs_f64();
        let what = format!(
            "an upload at {megabits:.1} Mbit/s, with round trips of {:.0} ms",
            median(&round_trips_ms)
        );
        counter.expect_gap(&load, 2, since, 2, &what);
        // An upload that does not yield fills the router's queue of 2 s.
        assert!(median(&round_trips_ms) < 500.0, "{what}");
        if is_timed() {
            assert!(median(&round_trips_ms) < 80.0 && megabits > 8.0, "{what}");
        }
        // Under load, the log nearly always has entries after the newest snapshot.
        let drilled = counter.until("a drill with a log", || {
            counter.at(1, &["drill", SERVICE]).filter(|drilled| drilled["log_entries"].is_u64())
        });
        assert!(drilled["answer_ms"].is_u64(), "{drilled}");
        counter.expect_service(&load, &[2]);
        drop(load);

        counter.network().route_upload(0, 1_000, 100);
        let (count, boot) = counter.read("/count");
        counter.run(&["archive", "run"]);
        let drilled = counter.run(&["drill", SERVICE, "--archive"]);
        assert!(
            drilled["bytes_fetched"].as_u64() > Some(1 << 20) && drilled["failure"].is_null(),
            "{drilled}"
        );
        burn_down(&mut counter);
        let (code, output) =
            recover_with(&counter, 2, &bench.path("recovery"), LOCATION.as_ref(), &[&endpoint, &credentials]);
        assert_eq!(code, Some(0), "{output}");
        counter.spawn(2);
        assert_eq!(counter.read("/peek"), (count, boot));
    });
}
