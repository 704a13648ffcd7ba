//! The ports, traffic, restore points and last failover, in `snapctl status` and in the page's data.

use serde_json::{Value, json};

use super::planned;
use crate::cluster::{Cluster, get_text};
use crate::command_failover::example;
use crate::marks::http_of;
use crate::support::{Bench, snapctl};

/// Waits until a node's status contains `awaited`, and returns all of its text.
fn status_with(cluster: &Cluster, node: usize, awaited: &str) -> String {
    cluster.wait(awaited, || {
        let output = snapctl().args(["status", "--config"]).arg(cluster.config(node)).output().unwrap();
        String::from_utf8(output.stdout).ok().filter(|text| text.contains(awaited))
    })
}

#[test]
fn status_and_the_page_show_ports_traffic_restore_points_and_the_last_failover() {
    let bench = Bench::new();
    let mut cluster = planned(3, &example(&bench), &["--forward", "2525:25"]);
    (0..3).for_each(|node| cluster.spawn(node));
    assert_eq!(cluster.server(None), 0);
    let text = status_with(&cluster, 1, "counter is safe");
    assert!(text.starts_with("counter is safe. It runs on node-1"), "{text}");
    assert!(text.contains(":8080 to 80") && text.contains(":2525 to 25"), "{text}");
    assert!(text.contains("traffic: see the status on node-1") && !text.contains("last failover"), "{text}");
    cluster.wait("traffic", || {
        cluster.ask(0, "/count");
        cluster.status(0)?["services"][0]["traffic"]["snapshot_bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
    let pin = cluster.wait("a pin", || cluster.at(1, &["pin", "counter@latest", "--name", "private-name"]));

    cluster.kill(0);
    let text = status_with(&cluster, 1, "from node-1 to node-2 after");
    assert!(text.contains("\n  last failover: 2"), "{text}");
    status_with(&cluster, 1, "to do: node-1 is unreachable. Check power and network.");

    let text = status_with(&cluster, 1, "pinned on this node as private-name");
    let row = text.lines().find(|line| line.ends_with("private-name")).unwrap();
    let cells: Vec<&str> = row.trim().split("  ").collect();
    let chosen_seq = |to| {
        let report =
            cluster.wait("a dry run", || cluster.at(1, &["rollback", "counter", "--dry-run", "--to", to]));
        report["to"]["position"]["seq"].as_u64().unwrap()
    };
    assert_eq!(chosen_seq(cells[1]), pin["seq"]);
    assert!(chosen_seq(cells[0]) >= chosen_seq(cells[1]), "the date must not select an older snapshot");

    let data = cluster.wait("the pin on the page", || {
        get_text(http_of(&cluster, 1), "/page/data").filter(|data| data.contains(r#""is_pinned":true"#))
    });
    assert!(!data.contains("private-name") && !data.contains(&cluster.address(1).to_string()), "{data}");
    let data: Value = serde_json::from_str(&data).unwrap();
    let service = &data["services"][0];
    let port = json!({ "protocol": "tcp", "host_port": 2525, "guest_port": 25, "is_shared": false });
    assert!(service["ports"].as_array().unwrap().contains(&port), "{service}");
    assert_eq!(service["last_failover"]["from"], "node-1");
    assert!(service["traffic"].as_str().unwrap().contains("of snapshots"), "{service}");
}
