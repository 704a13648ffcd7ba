//! What the status page shows in Chromium. Screenshots of each state are left in `target/tmp/status-page`.

use std::fs;

use rustix::process::Signal;

use super::browser::Browser;
use super::{edit_config, planned};
use crate::cluster::{Cluster, get_text};
use crate::command_failover::example;
use crate::marks::{enable_http, http_of};
use crate::support::Bench;

#[test]
#[ignore = "needs Chromium; make test-connections SLICE=page runs it"]
fn pages_on_the_primary_and_on_a_standby_follow_a_failover() {
    let (bench, browser) = (Bench::new(), Browser::start());
    let programs = example(&bench);
    // A restore waits while this file exists, so that the page is sure to see the failover in progress.
    let (gate, restore) = (bench.write("gate", b""), programs.join("restore"));
    let wait = format!("\nwhile [ -e '{}' ]; do sleep 0.1; done\n", gate.display());
    fs::write(&restore, fs::read_to_string(&restore).unwrap().replacen('\n', &wait, 1)).unwrap();
    let mut cluster = planned(4, &programs, &[]);
    (0..4).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    let [primary, standby] = [0, 2].map(|node| browser.open(http_of(&cluster, node)));
    for tab in [&primary, &standby] {
        tab.expect(
            ".verdict",
            &["counter is safe", "It runs on node-1 and survives the loss of any 3 nodes at once."],
        );
        tab.expect(".chart:first-child", &["Replication lag", "highest"]);
        tab.expect(".chart:last-child", &["Pause", "highest"]);
        tab.expect(".branches", &["node-1 Snapshots 1 to", "Current"]);
    }
    standby.expect(".nodes", &["Primary node-2", "node-3 This node", "free Standby node-4"]);
    standby.expect(".facts", &["None seen since", "8080 to 80/tcp", "See the page of node-1"]);
    primary.expect(".facts", &["of snapshots", "This node has no archive", "of history"]);
    primary.expect(".facts a", &[":8080"]);
    primary.expect(".nodes", &["of disk, with"]);
    cluster.wait("a pin", || cluster.at(2, &["pin", "counter@latest", "--name", "kept"]));
    standby.expect(".restore-points", &["Pinned"]);
    standby.inspect("safe");

    cluster.kill(0);
    standby.expect(".verdict", &["counter is failing over", "node-2 is restoring the service"]);
    standby.inspect("failing-over");
    fs::remove_file(gate).unwrap();
    primary.expect("h1", &["Status unknown: node-1 does not answer"]);
    primary.expect("body", &["Not live", "Everything below is out of date"]);
    assert_eq!(primary.text(".verdicts"), "");
    assert_eq!(primary.evaluate("document.title"), "Status unknown \u{b7} sustain");
    primary.inspect("stale");
    standby.expect(
        ".verdict",
        &["counter is safe", "It runs on node-2", "any 2 nodes", "node-1 is unreachable."],
    );
    standby.expect(".nodes", &["node-1 Unreachable for"]);
    standby.expect(".branches", &["node-2 Snapshots", "Current", "node-1 Snapshots 1 to", "Continued"]);
    standby.expect(".events", &["counter failed over from node-1 to node-2 after"]);
    standby.expect(".chart", &["hatched: not serving"]);
    standby.expect(".facts", &["from node-1 to node-2 after"]);
    standby.inspect("failed-over");

    cluster.kill(3);
    standby.expect(
        ".verdict",
        &["counter is at risk", "takes 2 other nodes, and only 1 is reachable", "Bring the"],
    );
    standby.inspect("at-risk");
    cluster.spawn(0);
    primary.expect("h1", &["counter is safe"]);
    // A frozen node accepts connections and never answers.
    cluster.signal(0, Signal::STOP);
    primary.expect("h1", &["node-1 does not answer"]);
    standby.evaluate("[...document.querySelectorAll('.choices a')].at(-1).click()");
    standby.expect(".chart", &["24 hours ago"]);
    standby.inspect("day");
}

#[test]
#[ignore = "needs Chromium; make test-connections SLICE=page runs it"]
fn hostile_names_stay_text_and_a_minority_does_not_claim_safety() {
    let (bench, browser) = (Bench::new(), Browser::start());
    let (markup, long) = (r#"<img src=x onerror=alert(1)>"'&lt;</svg><script>b()</script>"#, "W".repeat(63));
    let mut cluster = planned(3, &example(&bench), &["--type", "2"]);
    for node in 0..3 {
        edit_config(&cluster, node.into(), |text| {
            let renamed =
                [("node-1", markup), ("node-2", &long), ("node-3", "a\u{202e}b"), ("test", "<b>c</b>")];
            let quoted = |name: &str| toml::Value::from(name).to_string();
            renamed.iter().fold(text, |text, (old, new)| text.replace(&quoted(old), &quoted(new)))
        });
        cluster.spawn(node);
    }
    let tab = browser.open(http_of(&cluster, 1));
    tab.expect(".verdict", &[&format!("It runs on {markup} and survives the loss of any one node.")]);
    tab.expect("header", &["Cluster <b>c</b>", &long]);
    tab.expect(".nodes", &[markup, &long, "a\u{fffd}b"]);
    tab.expect(".facts", &[markup]);
    tab.expect(".branches", &[markup]);
    tab.expect(".events", &[markup]);
    assert_eq!(tab.evaluate("document.querySelectorAll('main img, main script, b').length"), 0);
    tab.inspect("hostile");

    [0, 2].into_iter().for_each(|node| cluster.kill(node));
    tab.expect(".verdict", &["counter is down, as seen from this node", "1 of 3 nodes", "needs a majority"]);
    tab.inspect("down");
    let parses = "try { document.createElement('p').innerHTML = '<i>'; true } catch { false }";
    assert_eq!(tab.evaluate(parses), false, "the policy must forbid parsing text as markup");
}

#[test]
#[ignore = "needs Chromium; make test-connections SLICE=page runs it"]
fn services_appear_and_disappear_while_the_page_is_open() {
    let (bench, browser) = (Bench::new(), Browser::start());
    let (programs, mut cluster) = (example(&bench), Cluster::planned(2, &[]));
    enable_http(&cluster);
    for node in 0..2 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    cluster.wait_for_peers(1);
    let tab = browser.open(http_of(&cluster, 1));
    tab.expect(".verdict", &["No services yet", "snapctl service create"]);
    tab.inspect("empty");
    cluster.create_example(0, "shop", &programs, &[]);
    cluster.create_service(0, "mail", &["--command-dir", programs.to_str().unwrap(), "--forward", "8081:80"]);
    tab.expect("h1", &["Both services are safe"]);
    cluster.try_at(0, &["service", "stop", "mail", "--yes"]).unwrap();
    tab.expect("h1", &["1 service safe, 1 stopped"]);
    tab.expect(".several", &["mail is stopped It is powered off and survives the loss of any one node."]);
    tab.evaluate("document.querySelector('.choices a').click()");
    tab.expect("#content", &["Replication of mail", "Branches of mail"]);
    tab.inspect("several");
    let ready = |path| cluster.wait("a response", || get_text(http_of(&cluster, 1), path));
    assert_eq!([ready("/readyz"), ready("/readyz?service=mail")], ["ok\n", "mail is stopped\n"]);

    for service in ["mail", "shop"] {
        cluster.try_at(0, &["service", "delete", service, "--yes"]).unwrap();
    }
    tab.expect("h1", &["No services yet"]);
    let region = format!("data={}", bench.write("data", b"contents").display());
    cluster.try_at(0, &["push", "files", "--region", &region]).unwrap();
    tab.expect(".verdict", &["This node only stores data", "It has snapshots of files."]);
    tab.inspect("storage");
}

#[test]
#[ignore = "needs Chromium; make test-connections SLICE=page runs it"]
fn a_conflict_is_drawn_as_a_branch() {
    let (bench, browser) = (Bench::new(), Browser::start());
    let mut cluster = planned(3, &example(&bench), &[]);
    (0..3).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    cluster.wait_for_durability(0);
    let seq = |cluster: &Cluster| cluster.status(0)?["services"][0]["running_seq"].as_u64();
    // Each side serves a client while the other is down.
    [1, 2].into_iter().for_each(|node| cluster.kill(node));
    cluster.wait("a write", || cluster.ask(0, "/count"));
    let written = cluster.wait("the status", || seq(&cluster));
    cluster.wait("its snapshot", || seq(&cluster).filter(|seq| *seq > written + 4));
    cluster.kill(0);
    [1, 2].into_iter().for_each(|node| cluster.spawn(node));
    let tab = browser
        .open(cluster.wait("HTTP", || Some(http_of(&cluster, 2)).filter(|at| get_text(*at, "/").is_some())));
    assert_eq!(cluster.server(Some(0)), 1);
    let taken =
        || cluster.ask(2, "/count").and(cluster.status(1))?["services"][0]["snapshots_taken"].as_u64();
    cluster.wait("sustained writes", || taken().filter(|taken| *taken > 12));
    cluster.spawn(0);
    tab.expect(".verdict", &["counter needs your decision", "snapctl resolve counter --keep SNAPSHOT"]);
    tab.expect(".branches", &["Current", "Conflict", "Continued"]);
    tab.inspect("conflict");
}
