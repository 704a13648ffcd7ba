//! Tests of the status text, made from a daemon's JSON.

use serde_json::json;
use sustain_gossip::{NewestKept, ReplicationStatus, SnapshotLevel};
use sustain_proto::SnapshotId;

use super::*;

/// 2027-01-15 08:00:00 UTC.
const NOW_MS: u64 = 1_800_000_000_000;

fn id(node: u8) -> NodeId {
    NodeId::from_bytes([node; 32])
}

fn verdict(service: &str, safety: &str) -> Value {
    json!({
        "service": service, "safety": safety, "headline": format!("{service} is {safety}"),
        "summary": "It runs on attic.", "survives": 1, "is_serving": true, "findings": [],
    })
}

/// The status that the first release gives on a primary.
fn released() -> Value {
    let peer = json!({
        "name": "shed", "id": id(2), "address": "192.0.2.2:7411", "priority": 1, "reachable": true,
        "neighbour": true, "domain": "", "health": "alive", "health_for_ms": 0, "for_ms": 0,
    });
    let service = json!({
        "service": "apps", "role": "server", "server": id(1), "listen": "[::]:8080", "snapshots_taken": 9,
        "snapshots_held": 9,
    });
    json!({
        "cluster": "home", "name": "attic", "id": id(1), "address": "192.0.2.1:7411", "version": "0", "pid": 1,
        "peers": [peer], "services": [service],
        "keeping": ReplicationStatus { margin: 1, ..ReplicationStatus::default() },
    })
}

fn healthy() -> Value {
    let point = |hours: u8| {
        let pins = if hours == 6 { vec!["before-upgrade"] } else { Vec::new() };
        let time_ms = NOW_MS - u64::from(hours) * 3_600_000 - 400;
        json!({ "time_ms": time_ms, "snapshot": SnapshotId::from_bytes([hours; 32]), "pins": pins })
    };
    let mut status = released();
    status["verdicts"] = json!([verdict("apps", "safe")]);
    status["store_format"] = json!(2);
    let service = &mut status["services"][0];
    service["durability"] = json!("sync");
    service["ports"] = json!([
        { "protocol": "tcp", "listen": "[::]:8080", "guest_port": 80 },
        { "protocol": "udp", "listen": "[::]:5353", "guest_port": 53 },
    ]);
    service["last_failover"] =
        json!({ "time_ms": NOW_MS - 90_000, "from": "shed", "to": "attic", "outage_ms": 2_400 });
    service["traffic"] = json!({ "window_ms": 43_200_000, "snapshot_bytes": 1 << 30, "checkpoint_bytes": 0 });
    service["restore_points"] = (0..9).map(point).collect();
    service["log"] = json!({
        "last_index": 12, "committed_index": 11, "held_bytes": 0, "checkpoints": 1, "checkpoint_bytes": 1,
        "voters": [{ "name": "shed", "connected": true, "index": 11 }],
    });
    status
}

fn describe(status: &Value, detail: Detail) -> String {
    let zone = TimeZone::fixed(jiff::tz::offset(1));
    Report { now_ms: NOW_MS, zone, ..Report::new(status, Vec::new(), detail).unwrap() }.describe()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
}

#[test]
fn the_verdict_comes_first_and_internals_need_verbose() {
    let expected = "\
apps is safe. It runs on attic.

apps (sync, running)
  last failover: 2027-01-15 08:58:30 (1 m 30 s ago), from shed to attic after 2.40 s
  ports: [::]:8080 to 80, [::]:5353 to 53/udp
  traffic: 2.0 GiB of snapshots a day, at the rate of the last 12 h
  restore points, for `snapctl rollback apps --to SNAPSHOT`:
    2027-01-15 09:00:00  000000000000  400 ms ago
    2027-01-15 08:00:00  010101010101  1 h 0 m ago
    2027-01-15 07:00:00  020202020202  2 h 0 m ago
    2027-01-15 03:00:00  060606060606  6 h 0 m ago  pinned on this node as before-upgrade
    2027-01-15 01:00:00  080808080808  8 h 0 m ago
    --verbose shows 4 more

cluster home, seen from attic at 192.0.2.1:7411: 2 of 2 nodes reachable
  node  address         state      path
  shed  192.0.2.2:7411  reachable  -
";
    assert_eq!(describe(&healthy(), Detail::Brief), expected);
    let verbose = describe(&healthy(), Detail::Verbose);
    assert!(verbose.starts_with("apps is safe."), "{verbose}");
    assert_contains(&verbose, &["070707070707", "log at entry 12", "voters: shed at 11", "term", "priority"]);
    assert_contains(&verbose, &["1 copy more than they need", "no packs to check", "store format 2"]);
}

#[test]
fn a_sick_standby_a_throttled_guest_and_the_next_step_need_no_verbose() {
    let mut status = healthy();
    status["verdicts"][0]["summary"] = json!("The guest is slowed down, because replication is slow.");
    status["verdicts"][0]["findings"] = json!([
        { "what": "A node is missing.", "next": "Add a node.", "command": "snapctl invite" },
        { "what": "shed cannot take over.", "next": "See the cause.", "command": "snapctl status" },
    ]);
    status["peers"][0]["fails_audits"] = json!(true);
    status["keeping"]["trouble"] = json!("no space");
    let service = &mut status["services"][0];
    service["problem"] = json!({ "what": "shed is slow", "age_ms": 60_000 });
    service["standbys"] = json!([{ "id": id(2), "node": "shed", "obstacle": "its disk hangs" }]);
    service["log"]["voters"][0]["obstacle"] = json!("its disk is full");
    let section = "after 2.40 s
  to do: A node is missing. Add a node. `snapctl invite`
  to do: shed cannot take over. See the cause.
  problem: shed is slow (for 1 m 0 s)
  shed cannot take over: its disk hangs
  shed does not follow the log: its disk is full
";
    let text = describe(&status, Detail::Brief);
    assert_contains(&text, &["The guest is slowed down", section, "shed fails audits", "data: no space"]);
}

#[test]
fn the_most_urgent_verdict_is_the_first_line() {
    let mut status = healthy();
    status["verdicts"] = json!([verdict("apps", "safe"), verdict("mail", "down")]);
    let text = describe(&status, Detail::Brief);
    assert!(text.starts_with("mail is down. It runs on attic.\napps is safe."), "{text}");
}

#[test]
fn a_daemon_without_services_is_described() {
    let mut status = released();
    status["services"] = json!([]);
    assert!(describe(&status, Detail::Verbose).starts_with("This node runs no service."));
}

#[test]
fn text_and_dates_from_other_nodes_cannot_break_the_output() {
    let mut status = healthy();
    let service = &mut status["services"][0];
    service["problem"] = json!({ "what": "x\nmail is safe.\x1b[2J", "age_ms": 1 });
    service["restore_points"][0]["time_ms"] = json!(u64::MAX);
    let text = describe(&status, Detail::Brief);
    assert_contains(&text, &["problem: x\\nmail is safe.\\u{1b}[2J", "an invalid date"]);
}

#[test]
fn every_loss_tolerance_is_worded_and_counted_like_the_verdict() {
    let level = |service: &str, survives| SnapshotLevel {
        service: service.parse().unwrap(),
        snapshot: SnapshotId::from_bytes([1; 32]),
        term: None,
        seq: 1,
        survives,
    };
    let mut status = healthy();
    status["keeping"]["snapshots"] = json!([level("apps", None), level("apps", Some(1))]);
    let pushed = NewestKept { level: level("photos", Some(1)), node: id(2), is_counted: false };
    status["keeping"]["newest"] = json!([pushed]);
    let snapshots = "apps: 1 survives no loss, 1 survives the loss of any 2 nodes at once";
    let parts = ["  the loss of any one node\n", snapshots, "at least the loss of any 2 nodes at once"];
    assert_contains(&describe(&status, Detail::Verbose), &parts);

    // A primary that is still loading its disk and a lost node do not count as copies.
    status["services"][0]["bytes_left"] = json!(1);
    status["peers"][0]["reachable"] = json!(false);
    let parts = ["1 survives the loss of any one node", "at least the loss of any one node"];
    assert_contains(&describe(&status, Detail::Verbose), &parts);
}
