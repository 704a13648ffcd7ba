//! What "durable" means for a client when the nodes are in two sites.

use std::fs;

use serde_json::Value;

use crate::cluster::{Cluster, get_text};
use crate::command_failover::example;
use crate::marks::{enable_http, http_of, mark_of, mark_state};
use crate::support::{Bench, snapctl};

/// The node at the site `away`. The first two are at `home`.
const AWAY: u8 = 2;

fn service(cluster: &Cluster, node: u8) -> Option<Value> {
    Some(cluster.admin(node.into(), "/v1/status").ok()?["services"][0].clone())
}

/// Increments the counter at the primary, and returns the count and a mark that covers it.
fn write(cluster: &Cluster) -> (u64, String) {
    let (count, _) = cluster.wait("a write", || cluster.ask(0, "/count"));
    (count, cluster.wait("a mark", || mark_of("counter", http_of(cluster, 0), None)))
}

fn wait_until_durable(cluster: &Cluster, mark: &str) {
    let state = || mark_state("counter", http_of(cluster, 0), mark);
    cluster.wait("a durable mark", || state().filter(|state| state == "durable"));
}

fn status_text(cluster: &Cluster, node: usize) -> String {
    let output = snapctl().args(["status", "--config"]).arg(cluster.config(node)).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_write_reported_durable_survives_the_loss_of_the_whole_site() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    enable_http(&cluster);
    for node in 0..3 {
        let mut config = fs::read_to_string(cluster.config(node)).unwrap();
        for (number, domain) in [(1, "home"), (2, "home"), (3, "away")] {
            let entry = format!("[[nodes]]\nname = \"node-{number}\"\n");
            config = config.replace(&entry, &format!("{entry}domain = \"{domain}\"\n"));
        }
        fs::write(cluster.config(node), config).unwrap();
        cluster.allow(node, &["command-driver"]);
        cluster.spawn(node as u8);
    }
    // With this tolerance, the copy on the second node at home would be enough.
    cluster.create_example(0, "counter", &example(&bench), &["--tolerance", "0", "--minority-takeover"]);
    let site = service(&cluster, 0).unwrap()["site"].clone();
    assert!(site["domain"] == "home" && site["is_required"] == true && site["durable_survives"] == true);

    cluster.kill(AWAY.into());
    let (_, mark) = write(&cluster);
    cluster.wait("the cause on a standby", || {
        service(&cluster, 1).filter(|it| it["site"]["is_cut_off"] == true)
    });
    assert_eq!(mark_state("counter", http_of(&cluster, 0), &mark).unwrap(), "pending");
    let text = status_text(&cluster, 0);
    assert!(
        text.contains("counter is at risk") && text.contains("does not survive the loss of the site home")
    );
    assert!(text.contains("nothing becomes durable until a node outside it is reachable"), "{text}");

    cluster.try_at(0, &["service", "set", "counter", "--site-durability=false"]).unwrap();
    wait_until_durable(&cluster, &mark);
    assert_eq!(service(&cluster, 0).unwrap()["site"]["durable_survives"], false);
    let metrics = cluster.wait("the metrics", || get_text(http_of(&cluster, 0), "/metrics"));
    assert!(metrics.contains("sustain_service_survives_site_loss{service=\"counter\"} 0"), "{metrics}");

    cluster.try_at(0, &["service", "set", "counter", "--site-durability"]).unwrap();
    let (count, mark) = write(&cluster);
    cluster.spawn(AWAY);
    wait_until_durable(&cluster, &mark);
    // A node that has not heard a primary since it started waits a minute for a majority.
    cluster.wait("a heartbeat", || service(&cluster, AWAY).filter(|it| !it["server"].is_null()));
    (0..2).for_each(|node| cluster.kill(node));
    let (survived, _) = cluster.wait("the service at the other site", || cluster.ask(AWAY, "/peek"));
    assert_eq!(survived, count);
}
