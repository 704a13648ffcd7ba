//! Listing, exporting and changing keys, and the errors for missing keys.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::{add_to, count_durably, example, planned};
use crate::definitions::{self, STORAGE_ONLY, count_up_to, create, keys};
use crate::support::{Bench, PROGRAM, noise, patch, snapctl};

fn code_and_stderr(output: &std::process::Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Creates two services, one of them with three snapshots.
fn two_services(bench: &Bench) -> PathBuf {
    let path = bench.write("ram", &noise(1, 300_000));
    bench.push("web", &[("ram", &path)]);
    for step in 0..3 {
        patch(&path, step * 70_000, &noise(step + 2, 5_000));
        bench.push("mail", &[("ram", &path)]);
    }
    path
}

fn ids(list: &Value, service: &str) -> Vec<String> {
    let of = |keys: &&Value| keys["service"] == service;
    let keys = list.as_array().unwrap().iter().find(of).unwrap()["keys"].as_array().unwrap();
    keys.iter().map(|key| key["id"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_rebase_reencrypts_with_a_changed_key_and_an_exported_key_restores_access() {
    let bench = Bench::new();
    let path = two_services(&bench);
    let before = bench.json(&["key", "list"]);
    assert_eq!((ids(&before, "mail").len(), ids(&before, "web").len()), (1, 1));
    let changed = bench.json(&["key", "change", "mail"]);
    let waiting = bench.json(&["key", "list", "mail"]);
    assert_eq!(ids(&waiting, "mail"), [ids(&before, "mail")[0].as_str(), changed["key"].as_str().unwrap()]);
    let rebased = bench.json(&["rebase", "mail", "--if-due"]);
    assert_eq!(rebased["dropped"].as_array().unwrap().len(), 2, "{rebased}");
    let after = bench.json(&["key", "list"]);
    assert_eq!(ids(&after, "mail"), [changed["key"].as_str().unwrap()]);
    assert_eq!(ids(&after, "web"), ids(&before, "web"));

    let copy = bench.path("mail.copy");
    let export = ["key", "export", "mail", "--to", copy.to_str().unwrap()];
    assert_eq!(bench.json(&export)["keys"], serde_json::json!([changed["key"]]));
    assert_eq!(fs::metadata(&copy).unwrap().permissions().mode() & 0o777, 0o600);
    let (code, stderr) = code_and_stderr(&bench.run(&export));
    assert!(code == Some(1) && stderr.contains("never overwritten"), "{stderr}");

    let file = bench.store().join("keys/mail");
    fs::copy(bench.store().join("keys/web"), &file).unwrap();
    let (code, stderr) = code_and_stderr(&bench.run(&["gather", "mail@latest", "--to", "/nonexistent/x"]));
    assert!(code == Some(14) && stderr.contains(changed["key"].as_str().unwrap()), "{stderr}");
    assert!(stderr.contains("docs/operations/encryption.md"), "{stderr}");
    assert_eq!(bench.run(&["key", "list"]).status.code(), Some(14));
    assert_eq!(bench.run(&["verify"]).status.code(), Some(13), "verify must report the missing key");
    // The key comes back from a password manager.
    let text = fs::read_to_string(&copy).unwrap();
    fs::write(&file, format!("\u{feff} {}", text.trim_end().replace('\n', "\r\n"))).unwrap();
    assert!(fs::read(bench.gather("mail@latest", "out").join("ram")).unwrap() == fs::read(path).unwrap());
}

#[test]
fn a_missing_key_is_reported_with_a_hint() {
    let bench = Bench::new();
    two_services(&bench);
    for (arguments, expected) in [
        (&["key", "change", "nobody"][..], 10),
        (&["key", "list", "nobody"], 10),
        (&["key", "export", "nobody", "--to", "/nonexistent/x"], 14),
        (&["key", "change"], 2),
    ] {
        let (code, stderr) = code_and_stderr(&bench.run(arguments));
        assert_eq!(code, Some(expected), "{arguments:?}: {stderr}");
        assert!(stderr.contains("hint"), "{arguments:?}: {stderr}");
    }
}

/// Runs one command with all of these configurations.
fn for_all(configs: &[PathBuf], arguments: &[&str]) -> (Option<i32>, String, Value) {
    let mut command = snapctl();
    command.arg("--json").args(arguments);
    for config in configs {
        command.arg("--config").arg(config);
    }
    let output = command.output().unwrap();
    let (code, stderr) = code_and_stderr(&output);
    (code, stderr, serde_json::from_slice(&output.stdout).unwrap_or_default())
}

fn secret_of(config: &Path) -> PathBuf {
    config.with_file_name("counter.secret")
}

#[test]
fn a_service_gets_its_own_secret_on_all_nodes_and_a_missing_one_is_reported() {
    let bench = Bench::new();
    let cluster = planned(&example(&bench));
    let configs: Vec<PathBuf> = (0..4).map(|node| cluster.config(node)).collect();
    let (code, stderr, _) = for_all(&configs, &["key", "change", "counter"]);
    assert_eq!(code, Some(0), "{stderr}");
    let files: Vec<Vec<u8>> = configs.iter().map(|config| fs::read(secret_of(config)).unwrap()).collect();
    assert!(files.iter().all(|file| *file == files[0]));
    assert_eq!(fs::metadata(secret_of(&configs[0])).unwrap().permissions().mode() & 0o777, 0o600);
    for config in &configs {
        assert!(fs::read_to_string(config).unwrap().contains("secret-file = \"counter.secret\""));
    }
    // A further change appends a secret. After a change on one node only, the nodes differ.
    let (code, stderr, changed) = for_all(&configs[..1], &["key", "change", "counter"]);
    assert_eq!(code, Some(0), "{stderr}");
    let (code, stderr, _) = for_all(&configs, &["key", "change", "counter"]);
    assert!(code == Some(14) && stderr.contains("same secrets"), "{stderr}");
    fs::copy(secret_of(&configs[0]), secret_of(&configs[1])).unwrap();
    let copy = bench.path("copy");
    let (code, stderr, exported) =
        for_all(&configs[1..2], &["key", "export", "counter", "--to", copy.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(exported["keys"].as_array().unwrap().last(), Some(&changed["key"]));
    fs::remove_file(secret_of(&configs[1])).unwrap();
    let (code, _, checked) = for_all(&configs[1..2], &["service", "check"]);
    assert_eq!(code, Some(1));
    assert!(checked[0]["problems"].to_string().contains("counter.secret is not here"), "{checked}");
    // Without a service name, the command changes the cluster secret.
    let (code, stderr, _) = for_all(&configs, &["key", "change"]);
    assert_eq!(code, Some(0), "{stderr}");
    let text = fs::read_to_string(configs[2].with_file_name("cluster.secret")).unwrap();
    assert_eq!(text.lines().filter(|line| line.starts_with("secret ")).count(), 2);
}

/// An installed node has its configuration in /etc, which a guest's QEMU may be allowed to read.
#[test]
fn a_new_secret_file_is_beside_the_nodes_key() {
    let bench = Bench::new();
    let cluster = planned(&example(&bench));
    let config = cluster.config(0);
    let text = fs::read_to_string(&config).unwrap();
    let kept: Vec<&str> = text.lines().filter(|line| !line.starts_with("key-file")).collect();
    fs::copy(config.with_file_name("node.key"), bench.path("node.key")).unwrap();
    fs::write(&config, format!("key-file = {:?}\n{}", bench.path("node.key"), kept.join("\n"))).unwrap();
    let changed = cluster.try_at(0, &["key", "change", "counter"]).unwrap();
    assert_eq!(changed["files"], serde_json::json!([bench.path("counter.secret")]));
    let exported =
        cluster.try_at(0, &["key", "export", "counter", "--to", bench.path("copy").to_str().unwrap()]);
    assert_eq!(exported.unwrap()["keys"].as_array().unwrap().last(), Some(&changed["key"]));
}

/// The node has the highest remaining priority, but could not decrypt the snapshot if it took over.
#[test]
fn a_node_without_the_key_stores_and_serves_and_is_not_elected() {
    let bench = Bench::new();
    let mut cluster = planned(&example(&bench));
    let configs: Vec<PathBuf> = (0..4).map(|node| cluster.config(node)).collect();
    assert_eq!(for_all(&configs, &["key", "change", "counter"]).0, Some(0));
    fs::remove_file(secret_of(&configs[1])).unwrap();
    (0..4).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    assert_eq!(primary, 0);
    let (counted, id) = count_durably(&cluster, primary);
    let problem = cluster.wait("a report of the missing key", || {
        Some(cluster.status(1)?["services"][0]["problem"]["what"].as_str()?.to_owned())
    });
    assert!(problem.contains("counter.secret is not here"), "{problem}");
    cluster.wait("snapshots at the node without the key", || {
        (cluster.at(1, &["log", "counter"])?.as_array()?.len() > 2).then_some(())
    });
    let verified = cluster.at(1, &["verify"]).unwrap();
    assert!(verified["packs_sealed"].as_u64().unwrap() > 0 && verified["chunks"] == 0, "{verified}");
    cluster.kill(primary);
    assert_eq!(cluster.server(Some(primary)), 2, "the next standby with the key must take over");
    let (restored, same) = cluster.wait("a response after the failover", || cluster.ask(3, "/peek"));
    assert_eq!(same, id);
    assert!(restored >= counted, "{counted} was durable, but {restored} was restored");
    assert_eq!(cluster.at(3, &["key", "list", "counter"]).unwrap()[0]["keys"][0]["here"], true);
}

/// Changes the key of `counter` on a node, and waits until `holder` has snapshots under that key only.
pub(crate) fn change_key(cluster: &Cluster, node: usize, options: &[&str], holder: usize) -> Value {
    let key = cluster.try_at(node, &[&["key", "change", "counter"], options].concat()).unwrap()["key"].take();
    cluster.wait("the re-encryption", || {
        let mut used = keys(cluster, holder)?;
        used.retain(|used| used["snapshots"] != 0);
        (used.len() == 1 && used[0]["id"] == key).then_some(())
    });
    key
}

#[test]
fn a_created_service_changes_its_key_on_a_standby_and_then_fails_over() {
    let bench = Bench::new();
    let mut cluster = definitions::planned();
    (0..3).for_each(|node| cluster.spawn(node));
    let id = create(&cluster, 0, &example(&bench));
    count_up_to(&cluster, 0, 1);
    let old = keys(&cluster, 1).unwrap()[0]["id"].clone();
    let (code, stderr, _) = for_all(&[cluster.config(STORAGE_ONLY)], &["key", "change", "counter"]);
    assert!(code == Some(14) && stderr.contains("only stores data"), "{stderr}");
    let new = change_key(&cluster, 1, &[], 1);
    let forget = || cluster.at(1, &["key", "forget", "counter"])?["forgotten"].get(0).cloned();
    assert_eq!(cluster.wait("the old key to be unused", forget), old);
    cluster.wait("the primary to forget it", || (keys(&cluster, 0)?.len() == 1).then_some(()));
    assert!(keys(&cluster, STORAGE_ONLY).unwrap().iter().all(|key| key["here"] == false));

    let counted = count_up_to(&cluster, 0, 1);
    cluster.kill(0);
    let (count, same) = cluster.wait("a response after the failover", || cluster.ask(1, "/peek"));
    assert!(same == id && count >= counted, "{same} counts {count}, but {id} had {counted}");
    // A stopped node's store can still be read, and its key exported.
    let copy = bench.path("copy");
    let exported = cluster.try_at(0, &["key", "export", "counter", "--to", copy.to_str().unwrap()]).unwrap();
    assert_eq!(exported["keys"], serde_json::json!([new]));
    let (code, stderr, _) = for_all(&[cluster.config(0)], &["diff", "counter@latest", "counter@latest"]);
    assert!(code == Some(3) && stderr.contains("other nodes may have newer snapshots"), "{stderr}");
}

#[test]
fn a_configured_service_gets_a_distributed_key_and_keeps_it_under_a_new_cluster_secret() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(2, &[]);
    add_to(&cluster, PROGRAM.as_ref(), &example(&bench), &["--tolerance", "0"]);
    (0..2).for_each(|node| cluster.spawn(node));
    cluster.wait_for_peers(0);
    let (_, id) = cluster.wait("the first response", || cluster.ask(0, "/count"));
    change_key(&cluster, 0, &["--distribute"], 1);
    let counted = count_up_to(&cluster, 0, 1);

    let configs = [cluster.config(0), cluster.config(1)];
    assert_eq!(for_all(&configs, &["key", "change"]).0, Some(0));
    let (code, stderr, _) = for_all(&configs[1..], &["key", "forget"]);
    assert!(code == Some(2) && stderr.contains("restart this node"), "{stderr}");
    for is_last in [false, true] {
        (0..2).for_each(|node| cluster.kill(node));
        (0..2).for_each(|node| cluster.spawn(node));
        for node in (0..2).filter(|_| !is_last) {
            let forget = || cluster.at(node, &["key", "forget"])?["forgotten"].get(0).cloned();
            cluster.wait("the old cluster secret to be unused", forget);
        }
    }
    let (count, same) = cluster.wait("a response under the new secret", || cluster.ask(1, "/peek"));
    assert!(same == id && count >= counted, "{same} counts {count}, but {id} had {counted}");
}
