//! Nodes that join, change their address or are removed while the cluster runs.

mod erasure;
mod keyless;

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::support::{Bench, noise, snapctl};

fn run(arguments: &[&str]) -> Output {
    snapctl().args(arguments).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Whether a node has exactly `others` peers, all of them reachable, live neighbours.
fn is_healthy(cluster: &Cluster, node: usize, others: usize) -> Option<()> {
    let status = cluster.status(node)?;
    let peers = status["peers"].as_array()?;
    let is_healthy =
        |peer: &Value| peer["reachable"] == true && peer["health"] == "alive" && peer["neighbour"] == true;
    (peers.len() == others && peers.iter().all(is_healthy)).then_some(())
}

pub(crate) fn wait_until_healthy(cluster: &Cluster, nodes: &[usize]) {
    for node in nodes {
        cluster.wait("the others", || is_healthy(cluster, *node, nodes.len() - 1));
    }
}

/// Joins a new node through `inviter` and starts it. Returns the token.
pub(crate) fn join(cluster: &mut Cluster, inviter: usize, more: &[&str]) -> String {
    let token =
        cluster.at(inviter, &[&["invite"], more].concat()).unwrap()["token"].as_str().unwrap().to_owned();
    let number = cluster.nodes.len();
    let config = cluster.config(number);
    let address = format!("{}:7411", cluster.address(u8::try_from(number).unwrap()));
    let name = format!("node-{}", number + 1);
    let output = snapctl()
        .args(["join", &token, "--name", &name, "--domain", "attic", "--address", &address, "--dir"])
        .arg(config.parent().unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    assert!(String::from_utf8_lossy(&output.stdout).contains("start it with: snapctl node --config"));
    cluster.nodes.push(None);
    cluster.spawn(u8::try_from(number).unwrap());
    token
}

#[test]
fn a_node_joins_through_any_member_and_receives_snapshots() {
    let bench = Bench::new();
    let bytes = noise(5, 2 << 20);
    let region = format!("ram={}", bench.write("ram", &bytes).display());
    let mut cluster = Cluster::start(3, &[]);
    wait_until_healthy(&cluster, &[0, 1, 2]);
    let pushed = cluster.at(0, &["push", "files", "--region", &region]).unwrap();
    let snapshot = pushed["snapshot"].as_str().unwrap().to_owned();
    let token = join(&mut cluster, 2, &[]);
    wait_until_healthy(&cluster, &[0, 1, 2, 3]);
    let status = cluster.status(0).unwrap();
    let joined = status["peers"].as_array().unwrap().iter().find(|peer| peer["name"] == "node-4").unwrap();
    assert_eq!(joined["domain"], "attic");
    assert!(joined["rtt_ms"].is_u64());
    // The new node receives existing snapshots without a further push.
    let held = || {
        cluster
            .at(3, &["log", "files"])?
            .as_array()?
            .iter()
            .any(|it| it["id"] == snapshot.as_str())
            .then_some(())
    };
    cluster.wait("the snapshot", held);
    let out = bench.path("out");
    cluster.wait("a gather", || cluster.at(3, &["gather", &snapshot, "--to", out.to_str().unwrap()]));
    assert_eq!(fs::read(out.join("ram")).unwrap(), bytes);
    // The membership survives a restart of all nodes.
    (0..4).for_each(|node| cluster.kill(node));
    (0..4).for_each(|node| cluster.spawn(node));
    wait_until_healthy(&cluster, &[0, 1, 2, 3]);

    let dir = bench.path("second");
    let dir = dir.to_str().unwrap();
    let again = run(&["join", &token, "--dir", dir, "--name", "fifth", "--address", "127.0.0.1:1"]);
    assert_eq!(again.status.code(), Some(1), "{}", stderr(&again));
    assert!(
        stderr(&again).contains("hint: create another token with `snapctl invite`"),
        "{}",
        stderr(&again)
    );
    assert!(!bench.path("second/config.toml").exists());
    let four = cluster.config(3);
    let there = run(&["join", &token, "--name", "x", "--dir", four.parent().unwrap().to_str().unwrap()]);
    assert!(stderr(&there).contains("already contains a node"), "{}", stderr(&there));
    for (token, code, what) in
        [("sustain-join-00", 2, "copy the complete token"), ("hello", 2, "not an invitation")]
    {
        let wrong = run(&["join", token, "--dir", dir, "--name", "fifth"]);
        assert_eq!(wrong.status.code(), Some(code), "{}", stderr(&wrong));
        assert!(stderr(&wrong).contains(what), "{}", stderr(&wrong));
    }
    // With the inviter down the exit code differs, and the token works once it is back.
    let invited = cluster.at(1, &["invite", "--holder", "--valid", "1h"]).unwrap();
    assert_eq!(invited["holder"], true);
    let token = invited["token"].as_str().unwrap();
    cluster.kill(1);
    let call = ["join", token, "--dir", dir, "--name", "fifth", "--listen", "127.0.0.1:7499"];
    let away = run(&call);
    assert_eq!(away.status.code(), Some(12), "{}", stderr(&away));
    cluster.spawn(1);
    cluster.wait("the inviter", || cluster.status(1));
    let joined = run(&call);
    assert!(joined.status.success(), "{}", stderr(&joined));
    assert!(!bench.path("second/cluster.secret").exists(), "a storage-only node must not receive the secret");
    let config = fs::read_to_string(bench.path("second/config.toml")).unwrap();
    assert!(!config.contains("secret-file"), "{config}");
}

#[test]
fn a_removed_node_stops_and_is_refused_permanently() {
    let mut cluster = Cluster::start(4, &[]);
    wait_until_healthy(&cluster, &[0, 1, 2, 3]);
    let configs: Vec<String> = (0..4).map(|node| cluster.config(node).to_str().unwrap().to_owned()).collect();
    let config = |node: usize| configs[node].clone();
    let secret = |node: usize| Path::new(&configs[node]).with_file_name("cluster.secret");
    let asks = run(&["remove", "node-4", "--config", &config(0)]);
    assert!(stderr(&asks).contains("hint: use `--yes`"), "{}", stderr(&asks));
    let itself = run(&["remove", "node-1", "--yes", "--config", &config(0)]);
    assert_eq!(itself.status.code(), Some(2), "{}", stderr(&itself));
    assert!(stderr(&itself).contains("on another node"), "{}", stderr(&itself));
    let nobody = run(&["remove", "node-9", "--yes", "--config", &config(0)]);
    assert_eq!(nobody.status.code(), Some(10), "{}", stderr(&nobody));
    let id = cluster.status(3).unwrap()["id"].as_str().unwrap().to_owned();
    let removed = run(&["remove", &id[..12], "--yes", "--config", &config(0)]);
    assert!(removed.status.success(), "{}", stderr(&removed));
    // The node learns of its removal and exits.
    let mut process = cluster.nodes[3].take().unwrap();
    let ended = cluster.wait("the node to exit", || process.try_wait().unwrap());
    assert_eq!(ended.code(), Some(15), "{}", cluster.log(3));
    assert!(cluster.log(3).contains("removed from the cluster by node-1"), "{}", cluster.log(3));
    wait_until_healthy(&cluster, &[0, 1, 2]);
    let status = cluster.status(2).unwrap();
    assert_eq!(status["removed"][0]["name"], "node-4");
    let again = run(&["node", "--config", &config(3)]);
    assert_eq!(again.status.code(), Some(15), "{}", stderr(&again));
    assert!(stderr(&again).contains("hint: to rejoin with a new key"), "{}", stderr(&again));
    // After a restart of all nodes, the others still refuse it, even if it has lost its roster.
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.spawn(node));
    let roster = cluster.config(3).with_file_name("node.roster");
    fs::remove_file(&roster).unwrap();
    fs::copy(secret(0), secret(3)).unwrap();
    cluster.spawn(3);
    let mut process = cluster.nodes[3].take().unwrap();
    let ended = cluster.wait("the node to exit", || process.try_wait().unwrap());
    assert_eq!(ended.code(), Some(15), "{}", cluster.log(3));
    wait_until_healthy(&cluster, &[0, 1, 2]);
    assert!((0..3).any(|node| cluster.log(node).contains("refused a connection from a removed node")));
    // A corrupt roster is an error.
    fs::write(&roster, b"SURf").unwrap();
    fs::copy(secret(0), secret(3)).unwrap();
    let damaged = run(&["node", "--config", cluster.config(3).to_str().unwrap()]);
    assert_eq!(damaged.status.code(), Some(13), "{}", stderr(&damaged));
    assert!(stderr(&damaged).contains("hint: move that file away"), "{}", stderr(&damaged));
}

#[test]
fn a_node_whose_address_changes_is_found_by_all() {
    let mut cluster = Cluster::start(3, &[]);
    wait_until_healthy(&cluster, &[0, 1, 2]);
    cluster.kill(2);
    let (old, new) = (format!("{}:7411", cluster.address(2)), format!("{}:7411", cluster.address(9)));
    let path = cluster.config(2);
    let config = fs::read_to_string(&path).unwrap();
    assert!(config.contains(&old));
    fs::write(&path, config.replace(&old, &new)).unwrap();
    cluster.spawn(2);
    wait_until_healthy(&cluster, &[0, 1, 2]);
    // The other configurations still list the old address. The announced one takes precedence, also after a restart.
    (0..2).for_each(|node| cluster.kill(node));
    (0..2).for_each(|node| cluster.spawn(node));
    wait_until_healthy(&cluster, &[0, 1, 2]);
    for node in 0..2 {
        let status = cluster.status(node).unwrap();
        assert!(status["peers"].as_array().unwrap().iter().any(|peer| peer["address"] == new.as_str()));
    }
}

#[test]
fn nodes_that_never_ran_together_meet_through_the_others() {
    let mut cluster = Cluster::start(3, &[]);
    wait_until_healthy(&cluster, &[0, 1, 2]);
    // The fourth node joins while the third is down, so the third can learn of it only from the others.
    cluster.kill(2);
    join(&mut cluster, 0, &[]);
    for node in [0, 1] {
        let knows = || (cluster.status(node)?["peers"].as_array()?.len() == 3).then_some(());
        cluster.wait("the fourth node", knows);
    }
    cluster.kill(0);
    cluster.kill(3);
    cluster.kill(1);
    cluster.spawn(2);
    cluster.spawn(3);
    let started = Instant::now();
    // The fourth node finds the third in its roster and connects, but is refused as unknown.
    for node in [2, 3] {
        cluster.wait("the restarted node", || cluster.status(node));
    }
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(cluster.status(2).unwrap()["peers"].as_array().unwrap().len(), 2);
    cluster.spawn(0);
    cluster.spawn(1);
    wait_until_healthy(&cluster, &[0, 1, 2, 3]);
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
}

/// Regression: `join` did not mention the services, so a new node stored their snapshots but never ran one.
#[test]
fn join_lists_the_services_and_how_to_run_them() {
    let bench = Bench::new();
    let programs = crate::command_failover::example(&bench);
    let mut cluster = crate::command_failover::planned(&programs);
    cluster.spawn(0);
    cluster.wait("the first node", || cluster.status(0));
    let join = |number: u8, invite: &[&str], more: &[&str]| {
        let invited = cluster.at(0, &[&["invite"], invite].concat()).unwrap();
        let dir = bench.path(&format!("joined-{number}"));
        let address = cluster.address(number);
        let output = snapctl()
            .args(["join", invited["token"].as_str().unwrap(), "--name", &format!("joined-{number}")])
            .args(["--address", &format!("{address}:7411"), "--dir", dir.to_str().unwrap()])
            .args(more)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        (dir.join("config.toml"), address, String::from_utf8(output.stdout).unwrap())
    };
    let services = |config: &Path| -> Value {
        let output = run(&["--json", "service", "ls", "--config", config.to_str().unwrap()]);
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let (config, address, printed) = join(4, &[], &[]);
    assert!(printed.contains("service counter: this node does not run it\n"), "{printed}");
    let command = printed.lines().find_map(|line| line.split_once("to run it here: snapctl ")).unwrap().1;
    let added = run(&command.split_whitespace().collect::<Vec<_>>());
    assert!(added.status.success(), "{command}: {}", stderr(&added));
    let by_hand = services(&config);
    assert_eq!(by_hand[0]["service"], "counter");
    assert_eq!(by_hand[0]["forwards"][0]["listen"], format!("{address}:8080"));

    let (config, address, printed) = join(5, &[], &["--with-services"]);
    assert!(printed.contains("service counter: configured to run here\n"), "{printed}");
    let adopted = services(&config);
    assert_eq!(adopted[0]["command_folder"], programs.to_str().unwrap());
    assert_eq!(adopted[0]["forwards"][0]["listen"], format!("{address}:8080"));
    assert_eq!(adopted[0]["first_server"], by_hand[0]["first_server"]);

    // A storage-only node learns only the names.
    let (config, _, printed) = join(6, &["--holder"], &["--with-services"]);
    assert!(printed.contains("service counter: this node stores its snapshots\n"), "{printed}");
    assert!(!printed.contains("service add"), "{printed}");
    assert_eq!(services(&config), serde_json::json!([]));

    // Missing files are reported, and a service that could not run is not added.
    let elsewhere = bench.path("elsewhere");
    fs::rename(&programs, &elsewhere).unwrap();
    let (config, _, printed) = join(7, &[], &["--with-services"]);
    assert!(
        printed.contains(&format!("there is no directory {} on this machine", programs.display())),
        "{printed}"
    );
    assert_eq!(services(&config), serde_json::json!([]));
    cluster.kill(0);
}

/// Regression: `join` dropped these keys, so the new standby differed from its primary.
#[test]
fn join_writes_or_names_the_keys_that_service_add_lacks() {
    let bench = Bench::new();
    let mut cluster = crate::command_failover::planned(&crate::command_failover::example(&bench));
    let keys = "site-durability = true\nminority-takeover = false\nidle-interval = \"30s\"";
    let vm_keys =
        "firmware = \"uefi\"\ncpu = \"max\"\ndisk-size = \"1GiB\"\niso = \"/a.iso\"\ncold-boot = true";
    let text = fs::read_to_string(cluster.config(0)).unwrap();
    let text = text.replace("[[services]]", &format!("[[services]]\n{keys}"));
    // The VM never boots, because its first node is not started.
    let vm = "[[services]]\nname = 'vm'\nfirst-server = 'node-2'\n[services.vm]\nmemory = '128MiB'";
    fs::write(cluster.config(0), format!("{text}\n{vm}\n{vm_keys}\n")).unwrap();
    cluster.spawn(0);
    cluster.wait("the first node", || cluster.status(0));
    for (number, adds) in [(4, false), (5, true)] {
        let invited = cluster.at(0, &["invite"]).unwrap();
        let name = format!("joined-{number}");
        let dir = bench.path(&name);
        let output = snapctl()
            .args(["join", invited["token"].as_str().unwrap(), "--name", &name])
            .args(["--address", &format!("{}:7411", cluster.address(number)), "--dir", dir.to_str().unwrap()])
            .args(adds.then_some("--with-services"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        let written = fs::read_to_string(dir.join("config.toml")).unwrap();
        for key in keys.lines().chain(vm_keys.lines()) {
            assert_eq!(written.contains(key), adds, "{key}: {written}");
            assert_eq!(stderr(&output).contains(key), !adds, "{key}: {}", stderr(&output));
        }
    }
    cluster.kill(0);
}

#[test]
fn an_address_that_cannot_work_is_refused_before_the_token_is_used() {
    let (directory, inviter) = (tempfile::tempdir().unwrap(), sustain_proto::NodeId::from_bytes([1; 32]));
    let addresses = vec!["192.0.2.1:7411".parse().unwrap()];
    let token = sustain_proto::join::Token { inviter, addresses, secret: [0; 16] }.to_text().unwrap();
    let node = directory.path().join("node");
    for (address, cause) in [
        ("LocalHost", "cannot reach the cluster"),
        ("127.0.0.1:9", "cannot reach the cluster"),
        ("https://pc.example.org", "an IP address or a host name"),
        ("pc.example.org:74111", "needs a port"),
    ] {
        let output = run(&["join", &token, "--address", address, "--dir", node.to_str().unwrap()]);
        assert!(output.status.code() == Some(2) && stderr(&output).contains(cause), "{}", stderr(&output));
        assert!(!node.exists());
    }
}

#[test]
fn the_invitation_of_a_second_pc_names_the_witness() {
    let mut cluster = Cluster::start(1, &[]);
    let warnings =
        |cluster: &Cluster| cluster.wait("a token", || cluster.at(0, &["invite"]))["warnings"].to_string();
    let first = warnings(&cluster);
    assert!(first.contains("loses nothing") && first.contains("invite --witness"), "{first}");
    cluster.join_node(0, &[]);
    assert!(!warnings(&cluster).contains("witness"));
}
