//! Guests and standbys that are unwell. Every node must say so, and none may make it worse.

use std::fs::{self};
use std::time::{Duration, Instant};

use serde_json::Value;
use sustain_testkit::process::output;

use crate::cluster::{Cluster, get_text};
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT};
use crate::household::{set_available, start_with_limited_standbys};
use crate::marks::{enable_http, http_of};
use crate::support::{guest, snapctl};

/// A guest that was taken for dead would have been failed over several times within this time.
const PATIENCE: Duration = Duration::from_secs(5);

/// Starts the counter with further keys and a quick probe of `port`, on which a second server sends a file.
fn start(keys: &str, port: u16, banner: &str) -> Counter {
    let mut cluster = Cluster::planned(3, &[]);
    enable_http(&cluster);
    let mut add = snapctl();
    add.args(["service", "add", SERVICE, "--memory", "128M", "--forward", "8080", "--forward", "8081"])
        .args(SYNC);
    add.arg("--kernel")
        .arg(guest().join("vmlinuz"))
        .arg("--initramfs")
        .arg(guest().join("initramfs.cpio.gz"));
    for node in 0..3 {
        add.arg("--config").arg(cluster.config(node));
    }
    output(&mut add).unwrap();
    for node in 0..3 {
        let config = fs::read_to_string(cluster.config(node)).unwrap();
        let config = config.replace("[[services]]\n", &format!("[[services]]\n{keys}\n"));
        let config = config.replace("[services.vm]\n", "[services.vm]\nauto-reboot = true\n");
        let probe = format!("\n[services.probe]\nport = {port}\nbanner = '{banner}'\ninterval = '700ms'\n");
        fs::write(cluster.config(node), config + &probe).unwrap();
        cluster.spawn(node as u8);
    }
    let counter = Counter { cluster, timeout: TIMEOUT };
    set_reply(&counter, banner);
    counter.shell(&format!("setsid nc -ll -p {port} -e cat /tmp/reply < /dev/null > /dev/null 2>&1 &"));
    counter
}

fn set_reply(counter: &Counter, reply: &str) {
    counter.shell(&format!("echo '{reply}' > /tmp/next; mv /tmp/next /tmp/reply"));
}

/// Waits until each running node has this verdict, and these words among its problems. No words mean no problems.
fn expect_verdict(counter: &Counter, safety: &str, words: &str) {
    for node in counter.live() {
        counter.until(&format!("node-{} to say {safety} {words}", node + 1), || {
            let status = counter.admin(node, "/v1/status").ok()?;
            let problems = status["problems"].to_string();
            let has_words = if words.is_empty() { problems == "[]" } else { problems.contains(words) };
            let verdict = &status["verdicts"][0];
            (verdict["safety"] == safety && verdict["is_serving"] == (safety != "down") && has_words)
                .then_some(())
        });
    }
}

fn term(counter: &Counter) -> Value {
    counter.service(counter.primary())["term"].take()
}

/// Requires that the guest is neither failed over nor rebooted for a while.
fn expect_no_remedy(counter: &Counter, expected_term: &Value) {
    let began = Instant::now();
    counter.until("the end of the observation", || {
        assert_eq!(term(counter), *expected_term, "{}", counter.logs());
        (began.elapsed() > PATIENCE).then_some(())
    });
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_that_answers_its_probe_or_a_client_keeps_running() {
    let mut counter = start("", 8081, "220 ready");
    expect_verdict(&counter, "safe", "");
    let told = counter.read("/count");
    let first = term(&counter);
    set_reply(&counter, "421 closed for maintenance");
    expect_no_remedy(&counter, &first);
    expect_verdict(&counter, "at-risk", "421");

    // The successor never sees the probe pass, and must protect the guest all the same.
    let lost = counter.kill_primary();
    counter.wait_for_durability(counter.primary());
    assert_eq!(counter.read("/peek"), told);
    counter.restart(lost);

    let load = counter.load(&[lost]);
    let second = term(&counter);
    counter.shell("killall nc");
    expect_no_remedy(&counter, &second);
    expect_verdict(&counter, "at-risk", "fails its probe");
    counter.expect_service(&load, &[lost]);
}

/// The reports are those of the first appliance, which says `failing` for a container that has become unhealthy.
#[test]
#[ignore = "make test-sync runs it"]
fn guest_with_a_sick_container_is_reported_on_every_node_and_left_alone() {
    let counter = start("compose = true", 1021, "working");
    let report = |word: &str, state: &str| {
        let containers =
            format!(r#"[{{"name":"db","state":"running"}},{{"name":"side","state":"{state}"}}]"#);
        set_reply(&counter, &format!("{word}\n{containers}"));
    };
    report("working", "healthy");
    expect_verdict(&counter, "safe", "");
    let told = counter.read("/count");
    let first = term(&counter);

    report("failing", "unhealthy");
    expect_no_remedy(&counter, &first);
    expect_verdict(&counter, "at-risk", "side is unhealthy");
    for node in 0..3 {
        let metrics = counter.until("the metrics", || get_text(http_of(&counter, node), "/metrics"));
        for sample in [
            r#"sustain_service_containers{service="counter",container="side",state="unhealthy"} 1"#,
            r#"sustain_service_containers_failing{service="counter"} 1"#,
            r#"sustain_service_docker_up{service="counter"} 1"#,
        ] {
            assert!(metrics.contains(sample), "{metrics}");
        }
        assert_eq!(counter.until("a response", || get_text(http_of(&counter, node), "/readyz")), "ok\n");
    }
    report("working", "failed");
    expect_verdict(&counter, "at-risk", "side has failed");
    set_reply(&counter, "working\n[]\nnearly-full");
    let warns = || counter.status(0)?["verdicts"].to_string().contains("disk is nearly full").then_some(());
    counter.until("the warning of a full disk", warns);
    set_reply(&counter, "failing\nnull");
    expect_verdict(&counter, "down", "Docker does not run");
    report("working", "healthy");
    expect_verdict(&counter, "safe", "");
    assert_eq!(counter.read("/peek"), told);
    assert_eq!(term(&counter), first);
}

#[test]
#[ignore = "needs root; make test-sync runs it"]
fn guest_is_not_safe_while_its_standbys_lack_the_memory_to_take_over() {
    let mut cluster = Cluster::planned(3, &[]);
    start_with_limited_standbys(&mut cluster, 4_000);
    let mut counter = Counter::create(cluster, TIMEOUT, &SYNC);
    expect_verdict(&counter, "safe", "");
    let told = counter.read("/count");
    set_available(&counter, 20);
    expect_verdict(&counter, "at-risk", "memory");
    set_available(&counter, 4_000);
    expect_verdict(&counter, "safe", "");
    counter.kill_primary();
    assert_eq!(counter.read("/peek"), told);
}
