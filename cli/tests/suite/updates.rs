//! The transaction of an update, with a script in place of the appliance's program.

use std::io::{ErrorKind, Write};
use std::net::TcpListener;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT, empty_file_system};
use crate::layouts::started;

/// Appends its revision to a file. An odd revision then destroys the service's data in memory and on disk, and fails.
pub(crate) const APPLY: &str = r#"#!/bin/sh
revision=$((0x$1))
grep -qx $revision /data/applied || echo $revision >> /data/applied
[ $((revision % 2)) = 0 ] || { rm /data/file; killall counter; }
sync
echo "applying $revision" > /dev/console
sleep 2
[ -e /data/file ] || { echo "the database is damaged" >&2; exit 1; }
"#;

pub(crate) fn update(
    counter: &Counter,
    node: usize,
    revision: u64,
) -> impl FnOnce(&Counter) -> Value + use<> {
    counter.post(
        node,
        "/v1/update",
        &json!({ "service": SERVICE, "revision": revision, "timeout_ms": 30_000 }),
    )
}

fn wait_for_trial(counter: &Counter, primary: usize, revision: u64) {
    let console =
        counter.config(primary).with_file_name("run").join(SERVICE).join(sustain_vmdriver::CONSOLE_FILE);
    counter.until("the update's program", || {
        let output = std::fs::read(&console).ok()?;
        String::from_utf8_lossy(&output).contains(&format!("applying {revision}")).then_some(())
    });
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_is_updated_or_returned_to_its_pin_whenever_the_primary_fails() {
    let mut counter = Counter::with_disk(&["--probe", "http:/peek"]);
    counter.shell(&format!(
        "mkdir -p /usr/lib/sustain; cd /usr/lib/sustain; touch /data/file /data/applied
         cat > apply <<'END'\n{APPLY}END\nchmod +x apply"
    ));
    let load = counter.load(&[0, 1, 2]);
    let mut applied = String::new();
    for revision in 1..=6 {
        counter.wait_for_voters(3);
        let primary = counter.primary();
        let pins = counter.pins(primary);
        let outcome = update(&counter, counter.standbys()[0], revision);
        match revision {
            // The primary dies once it has pinned the state.
            2 => {
                counter.until("the pin", || (counter.pins(primary) != pins).then_some(()));
                counter.kill(primary);
            }
            3 | 4 => {
                wait_for_trial(&counter, primary, revision);
                counter.kill(primary);
            }
            // A handover must not save the damaged state either.
            5 => {
                wait_for_trial(&counter, primary, revision);
                counter.signal(primary, Signal::TERM);
            }
            _ => {}
        }
        let outcome = outcome(&counter);
        if revision % 2 == 0 {
            assert!(outcome["pinned"].as_str().unwrap().starts_with("before-update-"), "{outcome}");
            assert_eq!(outcome["undone"], Value::Null);
            applied += &format!("{revision}\n");
        } else {
            assert_eq!(outcome["undone"], "the database is damaged");
        }
        if revision == 1 {
            assert_eq!(counter.pins(primary), pins, "the pins of failed updates would displace the others");
        }
        // Otherwise the primary dies just after the commit or the undo.
        if counter.live().contains(&primary) {
            counter.kill(primary);
        }
        counter.expect_service(&load, &counter.live());
        assert_eq!(counter.shell("cat /data/file /data/applied"), applied);
        counter.restart(primary);
        counter.expect_service(&load, &[primary]);
    }
}

fn run_as_update(
    counter: &Counter,
    script: &str,
    timeout_ms: u64,
    may_download: bool,
) -> impl FnOnce(&Counter) -> Value + use<> {
    counter.shell(&format!(
        "mkdir -p /usr/lib/sustain; cd /usr/lib/sustain; printf '#!/bin/sh\\n{script}' >apply; chmod +x apply"
    ));
    let call =
        json!({ "service": SERVICE, "revision": 1, "timeout_ms": timeout_ms, "may_download": may_download });
    counter.post(0, "/v1/update", &call)
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_must_pass_its_probe_in_an_update_and_downloads_only_with_permission() {
    let cluster = Cluster::planned(3, &[]);
    (0..3).for_each(|node| cluster.allow(node, &["outbound", "outbound-host"]));
    let image = empty_file_system();
    let options = ["--outbound", "--probe", "http:/peek", "--disk", image.path().to_str().unwrap()];
    let counter = Counter::create(started(cluster), TIMEOUT, &[&SYNC[..], &options].concat());
    let outcome = run_as_update(&counter, "killall -STOP counter", 20_000, false)(&counter);
    assert!(outcome["undone"].to_string().contains("fails the service's probe"), "{outcome}");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let download = format!("exec nc 10.0.2.2 {} -e grep -q plugin", listener.local_addr().unwrap().port());
    for mode in ["sync", "disk", "async"] {
        counter.run(&["service", "set", SERVICE, "--yes", "--durability", mode]);
        let outcome = run_as_update(&counter, &download, 5_000, false)(&counter);
        assert!(outcome["undone"].is_string(), "{outcome}");
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "{mode}");
        let outcome = run_as_update(&counter, &download, 120_000, true);
        writeln!(counter.until("the download", || listener.accept().ok()).0, "plugin").unwrap();
        assert_eq!(outcome(&counter)["undone"], Value::Null, "{mode}");
    }
}

/// Regression: the new version of an asynchronous service fetched mail, which the undoing then discarded.
#[test]
#[ignore = "make test-sync runs it"]
fn guest_of_an_asynchronous_service_connects_only_once_its_update_is_committed() {
    let cluster = Cluster::planned(1, &[]);
    cluster.allow(0, &["outbound", "outbound-host"]);
    let options = ["--durability", "async", "--outbound", "--probe", "http:/peek"];
    let counter = Counter::create(started(cluster), TIMEOUT, &options);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let fetch = format!("setsid nc 10.0.2.2 {port} -e cat >/dev/null 2>&1 & sleep 2");

    let outcome = run_as_update(&counter, &format!("{fetch}; exit 1"), 60_000, false)(&counter);
    assert!(outcome["undone"].is_string(), "{outcome}");
    counter.read("/peek");
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    assert_eq!(run_as_update(&counter, &fetch, 60_000, false)(&counter)["undone"], Value::Null);
    counter.until("the connection", || listener.accept().ok());
    counter.read("/peek");
}
