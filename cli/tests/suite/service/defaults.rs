//! What a service is if no option says otherwise, and what one from release 0.4 stays.

use std::fs;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::counter::{Counter, PORT, SERVICE, TIMEOUT};
use crate::fake_vm;
use crate::layouts::started;
use crate::support::{Bench, snapctl};

/// Runs a command at a node, and returns its exit code and all of its output.
fn run(cluster: &Cluster, node: usize, words: &str) -> (i32, String) {
    let output = snapctl().args(words.split(' ')).arg("--config").arg(cluster.config(node)).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// The options that run the counter on the fake VM.
fn vm_options(cluster: &Cluster) -> String {
    let kernel = fake_vm::kernel(cluster.directory());
    format!("--kernel {} --forward {PORT}:{}", kernel.display(), fake_vm::GUEST_PORT)
}

/// Appends the counter to a node's file, with no keys but those that it needs and these.
fn write_service(cluster: &Cluster, node: u8, keys: &str) {
    let table = format!(
        "\n[[services]]\nname = '{SERVICE}'\nfirst-server = 'node-1'\n{keys}\n\
         forwards = [{{ listen = '{}:{PORT}', guest-port = {} }}]\n\
         vm = {{ memory = '128MiB', kernel = {:?}, disk-size = '1MiB', accel = 'tcg' }}\n",
        cluster.address(node),
        fake_vm::GUEST_PORT,
        fake_vm::kernel(cluster.directory()),
    );
    let config = cluster.config(node.into());
    fs::write(&config, fs::read_to_string(&config).unwrap() + &table).unwrap();
}

fn edit(cluster: &Cluster, node: usize, from: &str, to: &str) {
    let text = fs::read_to_string(cluster.config(node)).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(cluster.config(node), text.replace(from, to)).unwrap();
}

fn planned(nodes: u8) -> Counter {
    let mut cluster = fake_vm::planned(nodes);
    cluster.has_product_defaults = true;
    Counter { cluster, timeout: TIMEOUT }
}

/// The names of the former defaults that `snapctl upgrade` lists.
fn former_defaults(cluster: &Cluster, node: usize) -> Vec<String> {
    let report = cluster.wait("the report", || cluster.at(node, &["upgrade", "--dry-run"]));
    let listed = report["former_defaults"].as_array().unwrap().iter();
    listed.map(|former| former["default"].as_str().unwrap().to_owned()).collect()
}

fn listed(cluster: &Cluster, node: usize) -> Value {
    cluster.wait("the list", || cluster.at(node, &["service", "ls"]))[0].take()
}

/// Regression: below three nodes, `create` chose asynchronous mode, and a restart lost acknowledged writes.
#[test]
fn a_service_that_is_created_on_one_node_is_private_and_keeps_every_acknowledged_write() {
    let mut counter = Counter { cluster: started(fake_vm::planned(1)), timeout: TIMEOUT };
    counter.wait_for_peers(0);
    let (code, printed) = run(&counter, 0, &format!("service create {SERVICE} {}", vm_options(&counter)));
    assert_eq!(code, 0, "{printed}");
    let told = (0..20).map(|_| counter.read("/count").0).last();
    counter.kill(0);
    counter.restart(0);
    assert_eq!(Some(counter.read("/peek").0), told);
    assert!(printed.contains("it is not public"), "{printed}");
    assert_eq!(listed(&counter, 0)["settings"]["options"]["public"], false);
    assert!(run(&counter, 0, &format!("service set {SERVICE} --public")).1.contains("it is public"));
}

#[test]
fn create_says_what_two_nodes_mean_and_a_mode_that_nothing_requires_any_more_must_be_confirmed() {
    let counter = Counter { cluster: started(fake_vm::planned(2)), timeout: TIMEOUT };
    let create = format!("service create {SERVICE} {}", vm_options(&counter));
    counter.wait_for_peers(0);
    let (_, printed) = run(&counter, 0, &create);
    assert!(printed.contains("durability is sync"), "{printed}");
    assert!(printed.contains("loses nothing") && printed.contains("invite --witness"), "{printed}");
    counter.run(&["service", "delete", SERVICE, "--purge", "--yes"]);

    let (_, printed) = run(&counter, 0, &format!("{create} --merge-helper /merge --cpu qemu64"));
    assert!(printed.contains("durability is async (a merge helper"), "{printed}");
    assert!(former_defaults(&counter, 0).is_empty());
    counter.run(&["service", "set", SERVICE, "--merge-helper", "none"]);
    assert_eq!(former_defaults(&counter, 0), ["async"]);
    counter.run(&["service", "set", SERVICE, "--durability", "async"]);
    assert!(former_defaults(&counter, 0).is_empty());
}

/// Regression: such a service was asynchronous, hid its clients' addresses and retained nothing.
#[test]
fn a_service_in_a_file_has_the_defaults_of_a_created_one() {
    let mut counter = planned(3);
    (0..3).for_each(|node| write_service(&counter, node, ""));
    (0..3).for_each(|node| counter.spawn(node));
    counter.read("/peek");
    let service = listed(&counter, 0);
    assert_eq!(service["durability"], "sync");
    assert_eq!(service["client_addresses"], "real");
    let config = &service["settings"]["config"];
    assert_eq!((&config["keep-hourly"], &config["keep-daily"]), (&24.into(), &7.into()));
    counter.wait_until_safe();
    assert!(former_defaults(&counter, 0).is_empty());

    let told = (0..20).map(|_| counter.read("/count").0).last();
    let primary = counter.kill_primary();
    assert_eq!(Some(counter.read("/peek").0), told);
    // Its own snapshots must not make the node take the service for one of release 0.4.
    counter.restart(primary);
    counter.wait_until_safe();
    assert_eq!(listed(&counter, primary)["durability"], "sync");
}

#[test]
fn a_pin_of_a_service_in_a_file_reaches_every_node() {
    let mut counter = planned(2);
    (0..2).for_each(|node| write_service(&counter, node, "defaults = '0.5'"));
    (0..2).for_each(|node| counter.spawn(node));
    counter.read("/count");
    counter.until("the pin", || counter.at(0, &["pin", &format!("{SERVICE}@latest"), "--name", "kept"]));
    counter.wait_up_to(TIMEOUT, "the other node's pin", || (counter.pins(1) == ["kept"]).then_some(()));
}

#[test]
fn a_service_that_release_0_4_has_run_keeps_its_defaults_and_is_not_safe_until_its_mode_is_confirmed() {
    const FORMER: &str = "defaults = '0.4'";
    let mut counter = planned(3);
    (0..3).for_each(|node| write_service(&counter, node, FORMER));
    (0..3).for_each(|node| counter.spawn(node));
    counter.read("/count");
    counter.wait_for_durability(0);

    // That release leaves snapshots, but neither the key nor the record. The third node is replaced by an empty one.
    for node in [1, 2, 0] {
        counter.kill(node);
        edit(&counter, node, FORMER, "");
        let store = counter.config(node).with_file_name("store");
        fs::remove_file(store.join("service-defaults")).unwrap();
        if node == 2 {
            fs::remove_dir_all(store).unwrap();
        }
        counter.restart(node);
        let kept = former_defaults(&counter, node);
        assert_eq!(kept, ["async", "hidden-addresses", "no-retention", "minority-takeover"], "node {node}");
        assert_eq!(listed(&counter, node)["durability"], "async");
        counter.read("/count");
    }
    counter.wait_for_verdict(0, "asynchronous");
    assert_ne!(run(&counter, 0, "status --check").0, 0);
    assert!(run(&counter, 0, "upgrade --dry-run").1.contains(r#"to change it: write `durability = "sync"`"#));

    for node in 0..3 {
        counter.kill(node);
        edit(&counter, node, "[[services]]", "[[services]]\ndurability = 'async'");
        counter.restart(node);
    }
    counter.wait_until_safe();
    assert_eq!(former_defaults(&counter, 0), ["hidden-addresses", "no-retention", "minority-takeover"]);

    // A node that joins gets the same settings, and the confirmation with them.
    let invited = counter.at(0, &["invite"]).unwrap();
    let mut join = snapctl();
    join.args([
        "join",
        invited["token"].as_str().unwrap(),
        "--with-services",
        "--name",
        "node-4",
        "--address",
    ]);
    join.arg(format!("{}:7411", counter.address(3))).arg("--dir").arg(counter.config(3).parent().unwrap());
    sustain_testkit::process::output(&mut join).unwrap();
    let joined = listed(&counter, 3);
    assert_eq!(joined["settings"]["options"], listed(&counter, 0)["settings"]["options"]);
    assert_eq!(joined["settings"]["config"]["keep-daily"], 0);
}

/// Regression: a mail server under the command driver became an open relay, with only a warning.
#[test]
fn programs_do_not_see_clients_as_local_unless_that_was_accepted() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(1, &[]);
    cluster.has_product_defaults = true;
    cluster.allow(0, &["command-driver"]);
    let programs = format!("--command-dir {}", example(&bench).display());
    let (code, printed) = run(&cluster, 0, &format!("service add old {programs} --forward 8081:80"));
    assert!(code == 1 && printed.contains("proxy-protocol"), "{printed}");
    assert_eq!(run(&cluster, 0, &format!("service add old {programs} --forward 8081:80 --force")).0, 3);
    cluster.spawn(0);
    cluster.wait("the refusal", || cluster.status(0)?.to_string().contains("open relay").then_some(()));
    assert_eq!(cluster.text_from(0, 8081, "/peek"), None);

    let create = format!("service create new {programs} --forward 8080:80");
    assert_eq!(run(&cluster, 0, &create).0, 2);
    assert_eq!(run(&cluster, 0, &format!("{create} --proxy-protocol 80")).0, 0);
    assert_eq!(run(&cluster, 0, "service set new --remove-proxy-protocol 80").0, 2);
    assert_eq!(run(&cluster, 0, "service set new --remove-proxy-protocol 80 --client-addresses hidden").0, 0);
    assert!(cluster.ask(0, "/count").is_some());
}
