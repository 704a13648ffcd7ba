//! What members without the cluster's secret can do and reach.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use super::{run, stderr};
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::support::Bench;

const KEYLESS: i32 = 14;
const PORT: u16 = 8080;

fn edit_config(cluster: &Cluster, node: usize, edit: impl FnOnce(String) -> String) {
    let text = fs::read_to_string(cluster.config(node)).unwrap();
    fs::write(cluster.config(node), edit(text)).unwrap();
}

fn answers(cluster: &Cluster, node: u8, port: u16) -> bool {
    let entry = SocketAddr::from((cluster.address(node), port));
    sustain_testkit::http::get(entry, "/peek", Duration::from_secs(2)).is_ok_and(|got| got.status == 200)
}

/// Waits until a node has opened exactly this number of ports for the service.
fn wait_for_open_ports(cluster: &Cluster, node: usize, count: usize) {
    cluster.wait("the public ports", || {
        cluster.at(node, &["service", "ls"])?.get(0)?;
        let status = cluster.status(node)?;
        (status["public_entry"][0]["ports"].as_array().map_or(0, Vec::len) == count).then_some(())
    });
}

fn granted_ports(cluster: &Cluster, name: &str) -> Value {
    let status = cluster.status(0).unwrap();
    status["peers"].as_array().unwrap().iter().find(|peer| peer["name"] == name).unwrap()["granted_ports"]
        .clone()
}

#[test]
fn a_keyless_member_refuses_the_commands_that_change_the_cluster() {
    let mut cluster = Cluster::start(2, &[]);
    for kind in ["--witness", "--holder"] {
        let node = cluster.join_node(0, &[kind]);
        cluster.spawn(node);
        cluster.wait_for_peers(node.into());
        let config = cluster.config(node.into());
        for words in [
            "invite --holder",
            "invite --witness",
            "remove node-2 --yes --force",
            "drain node-1",
            "undrain node-1",
            "move web node-2",
            "resolve web --keep abcd",
            "declare-lost web abcd",
            "upgrade --yes",
        ] {
            let mut arguments: Vec<&str> = words.split(' ').collect();
            arguments.extend(["--config", config.to_str().unwrap()]);
            let output = run(&arguments);
            assert_eq!(output.status.code(), Some(KEYLESS), "{kind}: {words}: {}", stderr(&output));
        }
        assert_eq!(granted_ports(&cluster, &format!("node-{}", node + 1)), json!([]));
    }
}

#[test]
fn a_storage_only_node_reaches_only_public_services_at_the_ports_of_its_invitation() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(1, &[]);
    cluster.allow(0, &["command-driver"]);
    cluster.spawn(0);
    let uninvited = cluster.join_node(0, &["--holder"]);
    edit_config(&cluster, 1, |text| format!("public-entry = [{PORT}]\n{text}"));
    cluster.spawn(uninvited);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    wait_for_open_ports(&cluster, 1, 0);
    assert!(!answers(&cluster, uninvited, PORT), "a private service answers");

    cluster.try_at(0, &["service", "set", "counter", "--public"]).unwrap();
    wait_for_open_ports(&cluster, 1, 1);
    assert!(!answers(&cluster, uninvited, PORT), "a node has granted itself a port");
    let invited = cluster.join_node(0, &["--holder", "--public-entry", &PORT.to_string()]);
    cluster.spawn(invited);
    cluster.wait("an answer", || answers(&cluster, invited, PORT).then_some(()));
    assert_eq!(granted_ports(&cluster, "node-3"), json!([PORT]));

    cluster.try_at(0, &["service", "set", "counter", "--public=false"]).unwrap();
    wait_for_open_ports(&cluster, 2, 0);
    assert!(!answers(&cluster, invited, PORT) && answers(&cluster, 0, PORT));
}

#[test]
fn upgrade_restricts_an_existing_keyless_member_to_the_ports_that_it_has() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    (0..2).for_each(|node| cluster.allow(node, &["command-driver"]));
    // No admission restricts this node, like one that has joined under release 0.4.
    edit_config(&cluster, 2, |text| {
        format!("public-entry = [{PORT}]\n{}", text.replace("secret-file = ", "# secret-file = "))
    });
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.create_example(0, "counter", &example(&bench), &["--public"]);
    cluster.wait("an answer", || answers(&cluster, 2, PORT).then_some(()));

    let listed = || {
        let report = cluster.try_at(0, &["upgrade", "--dry-run"]).unwrap();
        let all = report["former_defaults"].as_array().unwrap().iter();
        all.filter_map(|former| former["node"].as_str().map(str::to_owned)).collect::<Vec<_>>()
    };
    assert_eq!(listed(), ["node-3"]);
    assert_eq!(granted_ports(&cluster, "node-3"), Value::Null);
    cluster.try_at(0, &["upgrade", "--restrict", "node-2"]).expect_err("it has the secret");
    cluster.try_at(0, &["upgrade", "--restrict", "node-3"]).unwrap();
    assert_eq!(granted_ports(&cluster, "node-3"), json!([PORT]));
    assert!(listed().is_empty());
    assert!(answers(&cluster, 2, PORT));
}
