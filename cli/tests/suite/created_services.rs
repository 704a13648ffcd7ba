//! Services that are created, changed and deleted on a running cluster, as their clients see them.

mod drain;
mod first_boot;
mod hooks;
mod pins;

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, get_text};
use crate::command_failover::example;
use crate::membership::wait_until_healthy;
use crate::support::{Bench, files_below, guest, noise, snapctl};

/// Configures nodes that allow the command driver, and starts the first `running` of them.
fn cluster(nodes: u8, running: u8) -> Cluster {
    let mut cluster = Cluster::planned(nodes, &[]);
    (0..nodes).for_each(|node| cluster.allow(node.into(), &["command-driver"]));
    (0..running).for_each(|node| cluster.spawn(node));
    cluster
}

/// Runs a command, given as words separated by spaces. Returns its exit code and all of its text.
fn run(cluster: &Cluster, node: usize, words: &str) -> (i32, String) {
    let mut command = snapctl();
    let output =
        command.args(words.split(' ')).arg("--config").arg(cluster.config(node)).stdin(Stdio::null());
    let output = output.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn expect(cluster: &Cluster, node: usize, words: &str, code: i32, text: &str) {
    let (found, printed) = run(cluster, node, words);
    assert!(
        found == code && printed.contains(text),
        "{words}: exit code {found}: {printed}\n{}",
        cluster.logs()
    );
}

fn wait_for_text(cluster: &Cluster, node: usize, words: &str, text: &str) {
    cluster.wait(text, || run(cluster, node, words).1.contains(text).then_some(()));
}

fn count(cluster: &Cluster, node: u8) -> (u64, String) {
    // A request that times out while the service starts may still be counted later.
    peek(cluster, node);
    cluster.wait("a count", || cluster.ask(node, "/count"))
}

fn peek(cluster: &Cluster, node: u8) -> (u64, String) {
    cluster.wait("a response", || cluster.ask(node, "/peek"))
}

fn wait_for_level(cluster: &Cluster, node: usize, levels: RangeInclusive<u64>) {
    let level = |status: &Value| status["services"][0]["durable_survives"].as_u64();
    let is_reached = |status: &Value| level(status).is_some_and(|level| levels.contains(&level));
    cluster.wait("the level", || cluster.admin(node, "/v1/status").ok().filter(is_reached));
}

/// A node's packs, and everything in its run directory.
fn service_files(cluster: &Cluster, node: usize) -> Vec<PathBuf> {
    let below = |name: &str| Some(cluster.config(node).with_file_name(name)).filter(|path| path.exists());
    ["store/packs", "run"].into_iter().filter_map(below).flat_map(|path| files_below(&path)).collect()
}

#[test]
fn nodes_that_were_offline_or_joined_later_take_over() {
    let bench = Bench::new();
    let mut cluster = cluster(3, 2);
    let created = cluster.create_example(1, "counter", &example(&bench), &[]);
    assert_eq!((&created["primary"], &created["durable_survives"]), (&"node-2".into(), &0.into()));
    assert!(cluster.ask(0, "/peek").is_some(), "every node serves clients when the command returns");
    let joined = cluster.join_node(0, &[]);
    cluster.allow(joined.into(), &["command-driver"]);
    cluster.spawn(joined);
    cluster.spawn(2);
    wait_for_level(&cluster, 1, 1..=2);
    let state = count(&cluster, joined);
    assert_eq!(peek(&cluster, 2), state);
    cluster.wait_for_durability(1);

    // Half of the members remain, and neither has seen the creation.
    cluster.kill(0);
    cluster.kill_with_vm(1);
    assert_eq!(cluster.server(None), 2);
    assert_eq!(peek(&cluster, joined), state);
    let state = count(&cluster, joined);
    cluster.wait_for_durability(2);
    wait_for_level(&cluster, 2, 0..=0);

    expect(&cluster, 3, "service set counter --type 3", 12, "--force");
    expect(&cluster, 3, "service delete counter --yes", 12, "--force");
    expect(&cluster, 2, "move counter node-4", 0, "moved from node-3 to node-4");
    assert_eq!(peek(&cluster, 2), state);
}

#[test]
fn several_host_ports_lead_to_one_port_of_the_service() {
    let bench = Bench::new();
    let cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    let (_, boot) = peek(&cluster, 0);
    expect(
        &cluster,
        0,
        "service set counter --forward 8080:80 --forward 9090:80",
        0,
        ":9090 leads to its port 80",
    );
    for (node, port) in [(0, 8080), (0, 9090), (1, 8080), (1, 9090)] {
        cluster.wait("a response", || {
            let mut client = TcpStream::connect((cluster.address(node), port)).ok()?;
            client.write_all(b"GET /peek HTTP/1.0\r\n\r\n").ok()?;
            std::io::read_to_string(client).ok()?.contains(&boot).then_some(())
        });
    }
}

#[test]
fn two_nodes_change_delete_and_recreate_a_service() {
    let bench = Bench::new();
    let (mut cluster, programs) = (cluster(2, 2), example(&bench));
    let created = cluster.create_example(0, "counter", &programs, &["--interval", "1h"]);
    assert_eq!(created["durable_survives"], 0);
    let (_, boot) = count(&cluster, 1);

    // The example waits two seconds for a request, so a starved machine may need another attempt.
    let mut ports = [9090, 8080].into_iter().cycle();
    let mut port = 8080;
    cluster.wait("a connection that outlives its port", || {
        let mut client = TcpStream::connect((cluster.address(1), port)).ok()?;
        client.write_all(b"GET /peek HTTP/1.0\r\n").ok()?;
        port = ports.next()?;
        expect(
            &cluster,
            1,
            &format!("service set counter --forward {port}:80 --keep-daily 3"),
            0,
            "leads to its port 80",
        );
        let mut response = String::new();
        client.write_all(b"\r\n").and_then(|()| client.read_to_string(&mut response)).ok()?;
        (response.contains(&boot) && port == 9090).then_some(())
    });
    assert!(TcpStream::connect((cluster.address(1), 8080)).is_err());
    cluster.wait("the new port on the other node", || cluster.text_from(0, 9090, "/peek"));
    expect(&cluster, 0, "service set counter --forward 8080:80", 0, "changed counter");
    assert_eq!(cluster.at(1, &["service", "ls"]).unwrap()[0]["settings"]["config"]["keep-daily"], 3);

    // No snapshot is due for an hour, so only the deletion's own can save this.
    let state = count(&cluster, 1);
    expect(&cluster, 1, "service delete counter", 2, "--yes");
    expect(&cluster, 1, "service delete counter --yes", 0, "undelete");
    assert!(TcpStream::connect((cluster.address(1), 8080)).is_err());
    expect(&cluster, 0, "status", 0, "counter: deleted");
    let again = format!("service create counter --command-dir {}", programs.display());
    expect(&cluster, 0, &again, 2, "still has its snapshots");
    expect(&cluster, 0, "service undelete counter", 0, "resumes");
    assert_eq!(peek(&cluster, 1), state);

    expect(&cluster, 1, "service set counter --probe banner:mistyped", 0, "changed counter");
    let primary = cluster.server(None);
    wait_for_text(&cluster, primary, "status", "the new probe has never passed");
    assert!(!run(&cluster, primary, "status").1.contains("is down"), "clients are still served");
    expect(&cluster, 1, "service set counter --probe none", 0, "changed counter");

    expect(&cluster, 1, "service set counter --interval 0.2s --type 0", 0, "changed counter");
    let primary = cluster.server(None);
    cluster.wait_for_durability(primary);
    cluster.kill_with_vm(primary);
    let survivor = 1 - primary;
    assert_eq!(peek(&cluster, survivor as u8), state);

    expect(&cluster, survivor, "service delete counter --purge --yes --force", 0, "follows when it returns");
    assert!(!service_files(&cluster, primary).is_empty());
    cluster.spawn(primary as u8);
    for node in 0..2 {
        cluster.wait("the freed space", || service_files(&cluster, node).is_empty().then_some(()));
    }
    cluster.create_example(survivor, "counter", &programs, &[]);
    let (counted, new_boot) = count(&cluster, primary as u8);
    assert!(counted == 1 && new_boot != boot, "the new service has state of the old one");
}

#[test]
fn refusals_change_nothing_and_obstacles_are_reported() {
    let bench = Bench::new();
    let (mut cluster, programs) = (cluster(2, 1), example(&bench));
    cluster.allow(1, &[]);
    cluster.spawn(1);
    let holder = cluster.join_node(0, &["--holder"]);
    let (http, config) = (std::net::SocketAddr::from((cluster.address(holder), 7480)), cluster.config(2));
    fs::write(&config, format!("http = \"{http}\"\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    cluster.spawn(holder);
    (0..3).for_each(|node| cluster.wait_for_peers(node));
    let create =
        |options: &str| format!("service create counter --command-dir {} {options}", programs.display());
    let occupied = [0, 1].map(|node| TcpListener::bind((cluster.address(node), 8080)).unwrap());
    expect(&cluster, 0, &create("--forward 8080:80"), 2, "cannot listen on");
    expect(&cluster, 0, &create("--hook true"), 2, "snapctl allow hooks");
    expect(&cluster, 0, &create("--interval 1ms"), 2, "interval");
    expect(&cluster, 1, &create("--type 1"), 2, "snapctl allow command-driver");
    expect(&cluster, 2, &create("--type 1"), 14, "storage-only");
    expect(&cluster, 0, "service create vm --disk /nowhere/disk.qcow2", 2, "/nowhere/disk.qcow2");
    let broken = bench.path("broken");
    sustain_testkit::example::copy_example(env!("CARGO_TARGET_TMPDIR"), &broken);
    fs::remove_file(broken.join("start")).unwrap();
    std::os::unix::fs::symlink("/bin/false", broken.join("start")).unwrap();
    expect(
        &cluster,
        0,
        &format!("service create counter --command-dir {}", broken.display()),
        1,
        "did not start",
    );
    assert_eq!(cluster.at(1, &["service", "ls"]).unwrap(), serde_json::json!([]));

    let [first, second] = occupied;
    drop(first);
    let created = cluster.create_example(0, "counter", &programs, &[]);
    assert!(created["durable_survives"].is_u64());
    wait_for_text(&cluster, 1, "status", "problem: this node cannot listen on");
    wait_for_text(&cluster, 0, "status", "which node-2 does not allow");
    for words in
        ["service set counter --interval 2s", "service delete counter --yes", "service undelete counter"]
    {
        expect(&cluster, 2, words, 14, "storage-only");
    }
    cluster
        .wait("unreadiness", || get_text(http, "/readyz").filter(|body| body.contains("only stores data")));
    expect(&cluster, 0, "service set counter --memory 1G", 2, "no virtual hardware");
    expect(&cluster, 0, "service rm counter", 2, "service delete counter");

    drop(second);
    expect(&cluster, 1, "allow command-driver", 0, "node-2 allows command-driver");
    let state = count(&cluster, 1);
    cluster.wait("the move", || cluster.at(0, &["move", "counter", "node-2"]));
    assert_eq!(peek(&cluster, 1), state);
}

#[test]
fn a_single_node_says_that_nothing_is_protected_and_explains_file_services() {
    let bench = Bench::new();
    let (mut cluster, programs) = (cluster(1, 0), example(&bench));
    let options = format!("--client-addresses=hidden --command-dir {}", programs.display());
    expect(&cluster, 0, &format!("service add old {options}"), 0, "added to");
    let http = format!("http = \"{}:7480\"\n", cluster.address(0));
    fs::write(cluster.config(0), http + &fs::read_to_string(cluster.config(0)).unwrap()).unwrap();
    expect(&cluster, 0, &format!("service check new {options} --forward 7480:80"), 1, "also listens on");
    // As an editor on Windows would save it, with a socket path that does not fit into a socket's address.
    let socket = format!("\"{}.sock\"", "s".repeat(200));
    let text = fs::read_to_string(cluster.config(0)).unwrap().replace("\"admin.sock\"", &socket);
    assert!(text.contains(&socket));
    fs::write(cluster.config(0), format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    cluster.spawn(0);
    cluster.wait("the node", || cluster.status(0));
    expect(
        &cluster,
        0,
        &format!("service create counter {options} --forward 8080:80"),
        0,
        "nothing is protected",
    );
    assert_eq!(count(&cluster, 0).0, 1);
    expect(&cluster, 0, &format!("service create old {options}"), 2, "already has a service old");
    expect(
        &cluster,
        0,
        &format!("service create new {options} --forward 8080:80"),
        2,
        "counter uses that port",
    );
    expect(&cluster, 0, &format!("service add counter {options}"), 1, "already defines");
    expect(&cluster, 0, "service set old --interval 2s", 2, "[[services]]");
    expect(&cluster, 0, "service delete old --yes", 2, "service rm old");
}

#[test]
fn the_command_driver_stays_asynchronous_and_two_nodes_are_warned_of_synchronous_mode() {
    let bench = Bench::new();
    let (cluster, programs) = (cluster(2, 2), example(&bench));
    let created = cluster.create_example(0, "counter", &programs, &[]);
    assert_eq!(created["durability"], "async");
    assert!(created["durability_reason"].as_str().unwrap().contains("command driver"), "{created}");
    let refusal = "cannot be sync: the command driver";
    expect(&cluster, 1, "service set counter --durability sync", 2, refusal);
    let create = format!("service create other --command-dir {} --durability sync", programs.display());
    expect(&cluster, 0, &create, 2, refusal);
    expect(&cluster, 1, "service set counter --durability async", 0, "changed counter");
    expect(&cluster, 1, "service set counter --durability async", 0, "already has these settings");
    expect(&cluster, 1, "service take-over counter --accept-data-loss --yes", 2, "is asynchronous");

    let kernel = bench.write("vmlinuz", b"");
    let check = format!("service check vm --kernel {} --accel tcg --durability sync", kernel.display());
    let (_, printed) = run(&cluster, 0, &check);
    assert!(printed.contains("warning: with two nodes, the loss of either stops"), "{printed}");
}

/// Creates the test guest on the first of two nodes, from a compressed disk and from files that are then removed.
fn create_guest(bench: &Bench) -> Cluster {
    let cluster = cluster(2, 2);
    let copy = |name: &str| bench.write(name, &fs::read(guest().join(name)).unwrap());
    let disk = bench.write("a disk\n.raw", &noise(1, 1 << 20));
    assert!(Command::new("gzip").arg(&disk).status().unwrap().success());
    let files = [copy("vmlinuz"), copy("initramfs.cpio.gz"), disk.with_extension("raw.gz")];
    let [kernel, initramfs, disk] = [0, 1, 2].map(|file| files[file].to_str().unwrap());
    let boot = ["--kernel", kernel, "--initramfs", initramfs, "--disk", disk, "--disk-size", "4M"];
    let rest = ["--memory", "128M", "--accel", "tcg", "--forward", "8080", "--probe", "http:/peek"];
    cluster.create_service(0, "guest", &[&boot[..], &rest].concat());
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    cluster
}

fn boot_files(cluster: &Cluster) -> PathBuf {
    cluster.config(0).with_file_name("run").join(Path::new(".boot/guest"))
}

#[test]
#[ignore = "make test-vm runs it"]
fn guest_needs_its_files_only_for_the_first_boot() {
    let bench = Bench::new();
    let cluster = create_guest(&bench);
    let state = count(&cluster, 1);
    assert!(boot_files(&cluster).exists());
    expect(&cluster, 1, "service set guest --disk-size 2M --yes", 2, "cannot shrink");
    expect(&cluster, 1, "service set guest --memory 256G --yes", 2, "cannot run this hardware");
    expect(&cluster, 1, "service set guest --memory 160M", 2, "--yes");
    assert_eq!(cluster.at(0, &["service", "ls"]).unwrap()[0]["version"], 1);
    expect(&cluster, 1, "service set guest --memory 160M --no-restart", 0, "pending");
    wait_for_text(&cluster, 0, "service ls", "pending until `snapctl service restart guest`: 160");
    expect(&cluster, 1, "move guest node-2", 0, "moved");
    assert_eq!(peek(&cluster, 0), state);
    cluster.wait("the removal of the boot files", || (!boot_files(&cluster).exists()).then_some(()));
}

#[test]
#[ignore = "boots the guest twice; `make test-long` runs it"]
fn long_guest_restarts_with_new_hardware_on_a_node_that_never_had_its_files() {
    let bench = Bench::new();
    let cluster = create_guest(&bench);
    let (_, boot) = count(&cluster, 1);
    expect(&cluster, 0, "move guest node-2", 0, "moved");
    expect(&cluster, 0, "service set guest --memory 192M --cpus 2 --disk-size 8M --yes", 0, "has restarted");
    assert_ne!(peek(&cluster, 0).1, boot);
    let hardware = cluster.status(1).unwrap()["services"][0]["hardware"].clone();
    let found = ["memory_bytes", "cpus", "disk_bytes"].map(|field| hardware[field].as_u64().unwrap());
    assert_eq!(found, [192 << 20, 2, 8 << 20]);

    let (_, boot) = peek(&cluster, 0);
    expect(&cluster, 0, "service set guest --cpu no-such-model --yes", 2, "cannot run this hardware");
    if hardware["uses_kvm"] == false {
        expect(&cluster, 0, "service set guest --accel kvm --yes", 2, "cannot run this hardware");
    }
    expect(&cluster, 1, "service set guest --memory 160M --no-restart", 0, "pending");
    assert_eq!(peek(&cluster, 0).1, boot);
    expect(&cluster, 1, "service set guest --memory 160M --yes", 0, "has restarted");
    assert_ne!(peek(&cluster, 0).1, boot);
}

#[test]
fn a_move_waits_for_a_node_that_is_still_starting_the_service() {
    let bench = Bench::new();
    // A starting node waits for the absent member before it starts its services.
    let mut cluster = cluster(3, 2);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    cluster.signal(1, Signal::TERM);
    cluster.nodes[1].take().unwrap().wait().unwrap();
    cluster.wait_for_peers(0);
    cluster.spawn(1);
    cluster.wait_for_peers(0);
    expect(&cluster, 0, "move counter node-2", 0, "moved from node-1 to node-2");
}

#[test]
fn two_services_never_share_a_port() {
    let bench = Bench::new();
    let programs = example(&bench);
    let mut cluster = cluster(2, 2);
    cluster.create_example(0, "archive", &programs, &[]);
    expect(&cluster, 0, "service delete archive --yes", 0, "deleted");
    cluster.create_example(0, "web", &programs, &[]);
    let (_, web) = peek(&cluster, 0);
    expect(&cluster, 1, "service undelete archive", 2, "snapctl service set web --forward");
    expect(&cluster, 0, "service set web --forward 9090:80", 0, "changed web");
    expect(&cluster, 0, "service undelete archive", 0, "resumes");

    // Each node gives the same port to another service while its peer is down.
    cluster.kill(1);
    expect(&cluster, 0, "service set web --forward 9191:80", 0, "changed web");
    cluster.kill(0);
    cluster.spawn(1);
    wait_for_text(&cluster, 1, "service set archive --forward 9191:80", "changed archive");
    cluster.spawn(0);
    for node in 0..2 {
        cluster.wait("web", || cluster.text_from(node, 9191, "/peek").filter(|text| text.contains(&web)));
        wait_for_text(&cluster, node.into(), "status", "leads to the service web");
    }
}

#[test]
fn a_removal_hands_over_first_and_keeps_a_majority() {
    let bench = Bench::new();
    let mut cluster = cluster(4, 4);
    wait_until_healthy(&cluster, &[0, 1, 2, 3]);
    cluster.create_example(3, "counter", &example(&bench), &["--type", "3"]);
    let state = count(&cluster, 0);
    cluster.wait("a healthy service", || cluster.at(0, &["status", "--check"]));
    expect(&cluster, 0, "remove node-4 --yes", 0, "moves to another node first");
    assert_eq!(peek(&cluster, 0), state);

    cluster.kill(2);
    cluster.wait("the loss of node-3", || {
        let status = cluster.status(0)?;
        let is_lost = |peer: &Value| peer["name"] == "node-3" && peer["reachable"] == false;
        status["peers"].as_array()?.iter().any(is_lost).then_some(())
    });
    expect(&cluster, 0, "remove node-2 --yes", 2, "first start node-3");
    expect(&cluster, 0, "invite", 0, "counter cannot serve clients");
    expect(&cluster, 0, "remove node-3 --yes", 0, "counter may stop if one more node fails");
    assert_eq!(peek(&cluster, 0), state);
}

#[test]
fn commands_warn_before_they_stop_or_endanger_a_service() {
    let bench = Bench::new();
    let mut cluster = cluster(2, 2);
    let holder = cluster.join_node(0, &["--holder"]);
    cluster.spawn(holder);
    (0..3).for_each(|node| cluster.wait_for_peers(node));
    let programs = example(&bench);
    cluster.create_example(0, "counter", &programs, &[]);
    wait_for_text(&cluster, 2, "service ls", "counter");
    expect(&cluster, 2, "remove node-1 --yes", 14, "has no cluster secret");

    cluster.kill(1);
    cluster.wait_for_peers(0);
    let create = format!(
        "service create other --forward 9090:80 --client-addresses=hidden --command-dir {}",
        programs.display()
    );
    expect(&cluster, 0, &create, 0, "other may stop if one more node fails: it needs a node that can run it");
    expect(&cluster, 0, "service delete other --yes", 0, "deleted");
    assert!(!run(&cluster, 0, "service set counter --keep-daily 2").1.contains("may stop"));

    // A change that is refused has no result, so its warning must have come first.
    cluster.kill(2);
    cluster.wait_for_peers(0);
    for words in ["service set counter --type 3", "service undelete other"] {
        expect(&cluster, 0, words, 12, "cannot serve clients");
        let (code, text) = run(&cluster, 0, &format!("{words} --force"));
        assert_eq!((code, text.matches("cannot serve clients").count()), (0, 1), "{text}");
    }
}
