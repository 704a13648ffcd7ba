//! The throttle under a guest that writes memory as fast as one under KVM does.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use sustain_testkit::process::output;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT};
use crate::layouts::in_namespaces;
use crate::support::guest_options;

const WRITER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../testdata/native-writer.c");

/// Starts a service whose QEMU fills 128 MiB with random bytes while the returned file exists.
fn start() -> (Counter, std::path::PathBuf) {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
    if let Some(program) = std::env::var_os("SUSTAIN_BENCH_SNAPCTL") {
        cluster.programs.fill(program.into());
    }
    let libraries = cluster.qemu_libraries(0);
    let trigger = libraries.join("trigger");
    let library = libraries.join("writer.so");
    fs::create_dir_all(&libraries).unwrap();
    let mut compile = Command::new("cc");
    compile.args(["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", WRITER]);
    output(compile.arg(format!("-DTRIGGER={trigger:?}")).arg("-o").arg(&library)).unwrap();
    let qemu = format!(
        "#!/bin/sh\nLD_PRELOAD=$LD_PRELOAD:{library:?} PATH=${{PATH#*:}} exec qemu-system-x86_64 \"$@\"\n"
    );
    // The limit also counts the uploads, and the cost in the status may include the first snapshot.
    cluster.network().limit_upload(0, 1_000);
    cluster.spawn_with_qemu(0, &qemu);
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.network().enter(2);
    let [kernel, initramfs, _, arguments] = guest_options();
    let options = [&kernel, &initramfs, &format!("{arguments} mem=128M"), "--memory=256M", "--disk-size=8M"];
    cluster.create_service(0, SERVICE, &[&SYNC[..], &options, &["--forward=8080"]].concat());
    (Counter { cluster, timeout: 3 * TIMEOUT }, trigger)
}

#[test]
#[ignore = "make test-sync runs it"]
#[expect(clippy::print_stdout, reason = "the test is also the measurement of make bench-throttle")]
fn guest_answers_beside_memory_writes_at_native_speed_and_its_status_shows_the_cost() {
    in_namespaces(|| {
        let (counter, trigger) = start();
        let load = counter.load(&[2]);
        counter.wait_until_safe();
        counter.network().limit_upload(0, 20);
        // The throttle believes its measurement of the faster link for two more seconds.
        let limited = Instant::now();
        counter.until("replies on the slow link", || load.first_answer(limited + Duration::from_secs(2)));
        counter.expect_service(&load, &[2]);
        let since = Instant::now();
        let uploaded_before = counter.network().uploaded_bytes(0);
        fs::write(&trigger, "").unwrap();
        counter.until("the upload", || {
            (counter.network().uploaded_bytes(0) - uploaded_before > 40 << 20).then_some(())
        });
        counter.expect_service(&load, &[2]);
        println!("longest gap between replies: {:.1?} (target 2 s)", load.longest_gap(since));
        counter.expect_gap(&load, 2, since, 2, "the guest writes memory at native speed");

        let cost = counter.wait_up_to(Duration::from_secs(120), "the advice", || {
            let cost = counter.service(0)["cost"].take();
            cost["advice"].as_str()?.contains("--durability disk").then_some(cost)
        });
        assert!(
            cost["held_percent"].as_u64() > Some(10) && cost["added_delay_ms"].as_u64() > Some(0),
            "{cost}"
        );
        let sent_bytes = cost["node_sent_bytes"].as_u64().unwrap();
        assert!((8 << 20..2 * counter.network().uploaded_bytes(0)).contains(&sent_bytes), "{cost}");
    });
}
