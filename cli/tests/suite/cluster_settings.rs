//! The settings of the whole cluster: recipients, with the real `apprise`; the heartbeat; and the time zone.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use crate::archive::burn_down;
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::definitions::{self, count_up_to, create};
use crate::layouts::{join, two_pcs_and_a_witness};
use crate::recovery::{export, recover_with};
use crate::support::{Bench, PROGRAM, files_below, snapctl};

/// The secret part of each URL.
const TOKEN: &str = "7c1d0f5be2a94386";

/// An HTTP server that records the bodies of the requests that it accepts.
struct Receiver {
    address: SocketAddr,
    bodies: Arc<Mutex<Vec<Value>>>,
    is_broken: Arc<AtomicBool>,
}

impl Receiver {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = Self {
            address: listener.local_addr().unwrap(),
            bodies: Arc::default(),
            is_broken: Arc::default(),
        };
        let bodies = receiver.bodies.clone();
        let is_broken = receiver.is_broken.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut reader = BufReader::new(&stream);
                let head: Vec<String> =
                    reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
                let length = head.iter().find_map(|it| it.strip_prefix("Content-Length: ")?.parse().ok());
                let body = serde_json::from_reader(reader.take(length.unwrap_or(0))).unwrap_or_default();
                let is_accepted =
                    head.first().is_some_and(|it| it.contains(TOKEN)) && !is_broken.load(Ordering::SeqCst);
                if is_accepted {
                    bodies.lock().unwrap().push(body);
                }
                let status = if is_accepted { 200 } else { 503 };
                let _ =
                    write!(&stream, "HTTP/1.1 {status} \r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            }
        });
        receiver
    }

    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}/{TOKEN}", self.address)
    }

    fn count(&self) -> usize {
        self.bodies.lock().unwrap().len()
    }

    fn count_titled(&self, title: &str) -> usize {
        self.bodies.lock().unwrap().iter().filter(|body| body["title"] == title).count()
    }
}

fn run(cluster: &Cluster, node: usize, arguments: &[&str]) -> Value {
    cluster.try_at(node, arguments).unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()))
}

/// Runs a command with this input, and returns the exit code and all output.
fn attempt(cluster: &Cluster, node: usize, arguments: &[&str], input: &str) -> (i32, String) {
    let mut command = snapctl();
    command.args(arguments).arg("--config").arg(cluster.config(node));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn spawn_with(cluster: &mut Cluster, node: u8, variable: &str, value: &str) {
    let mut command = Command::new(PROGRAM);
    command.env(variable, value);
    let log = File::create(cluster.config(node.into()).with_file_name("log")).unwrap();
    cluster.try_spawn_with(node, command, log).unwrap();
}

fn wait_for_capability(cluster: &Cluster, node: usize) {
    let file = cluster.config(node).with_file_name("store").join("capability-cluster-settings");
    cluster.wait("the capability", || file.exists().then_some(()));
}

fn assert_secret(cluster: &Cluster) {
    for file in files_below(cluster.directory()).into_iter().filter(|file| file.is_file()) {
        let bytes = fs::read(&file).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&bytes).contains(TOKEN), "{} has the URL", file.display());
    }
}

#[test]
fn a_witness_keeps_the_recipients_and_repeats_a_failed_message() {
    const WITNESS: usize = 2;
    let receiver = Receiver::start();
    let mut cluster = two_pcs_and_a_witness();
    wait_for_capability(&cluster, 1);
    let add = |node, input: &str| attempt(&cluster, node, &["notify", "add"], input);
    for (node, input, code, cause) in [
        (WITNESS, receiver.url("json"), 14, "secret"),
        (1, TOKEN.to_owned(), 2, "scheme"),
        (1, receiver.url("json") + " x", 2, "white space"),
        (1, format!("json://{}/wrong", receiver.address), 1, "503"),
    ] {
        let (found, output) = add(node, &input);
        assert!(found == code && output.contains(cause) && !output.contains(TOKEN), "{found}: {output}");
    }
    let (code, output) = add(1, &format!("\u{feff}{}\r\n", receiver.url("json")));
    assert!(code == 0 && output.contains("node-1, node-2, node-3\n") && !output.contains(TOKEN), "{output}");
    assert_eq!(receiver.count_titled("sustain test: test"), 1);

    // It reports promptly only once it has sampled a reachable PC.
    cluster.kill(WITNESS);
    cluster.spawn(WITNESS as u8);
    let reaches = |cluster: &Cluster, count: usize| {
        let status = cluster.admin(WITNESS, "/v1/status").ok()?;
        (status["peers"].as_array()?.iter().filter(|it| it["reachable"] == true).count() == count)
            .then_some(())
    };
    cluster.wait("both PCs", || reaches(&cluster, 2));
    cluster.kill(0);
    cluster.wait("one PC", || reaches(&cluster, 1));
    receiver.is_broken.store(true, Ordering::SeqCst);
    cluster.kill(1);
    let waits = || {
        cluster.admin(WITNESS, "/v1/status").unwrap().to_string().contains("1 notification waits for json-")
    };
    cluster.wait("the failure", || waits().then_some(()));
    receiver.is_broken.store(false, Ordering::SeqCst);
    cluster.wait("the delivery", || (!waits()).then_some(()));
    assert_eq!(receiver.count_titled("sustain test: node-3: alone"), 1);
    cluster.kill(WITNESS);
    cluster.spawn(WITNESS as u8);
    cluster.wait("a test without any PC", || cluster.at(WITNESS, &["notify", "test"]));
    assert_secret(&cluster);

    cluster.spawn(0);
    cluster.wait("one PC", || reaches(&cluster, 1));
    let name = cluster.wait("the list", || cluster.at(0, &["notify", "ls"]))["recipients"][0]["name"].take();
    assert_eq!(run(&cluster, 0, &["notify", "rm", name.as_str().unwrap()])["recipients"], json!([]));
    cluster.wait("the removal", || {
        cluster.at(WITNESS, &["notify", "ls"]).filter(|it| it["recipients"] == json!([]))
    });
}

#[test]
fn a_public_entry_node_gets_the_recipients_only_on_request() {
    const ENTRY: usize = 2;
    let receiver = Receiver::start();
    let mut cluster = Cluster::start(2, &[]);
    join(&mut cluster, &["--public-entry", "7007"]);
    wait_for_capability(&cluster, 0);
    cluster.wait_for_peers(0);
    let added = run(&cluster, 0, &["notify", "add", &receiver.url("json")]);
    assert_eq!([&added["senders"], &added["lacking"]], [&json!(["node-1", "node-2"]), &json!([])]);
    assert_eq!(attempt(&cluster, ENTRY, &["notify", "test"], "").0, 10);
    run(&cluster, 0, &["notify", "share", "node-3"]);
    cluster.wait("a test message", || cluster.at(ENTRY, &["notify", "test"]));
}

#[test]
fn the_heartbeat_stops_while_only_one_of_the_pcs_has_a_problem() {
    let monitor = Receiver::start();
    let chat = Receiver::start();
    let mut cluster = Cluster::start(2, &[]);
    wait_for_capability(&cluster, 0);
    cluster.wait_for_peers(0);
    run(&cluster, 0, &["notify", "add", &chat.url("json")]);
    // The PC that does not fetch the heartbeat has no apprise.
    let id = |node| cluster.wait("a status", || cluster.status(node))["id"].as_str().unwrap().to_owned();
    let other = usize::from(id(0) < id(1));
    cluster.kill(other);
    spawn_with(&mut cluster, other as u8, "PATH", "/nonexistent");
    cluster.wait("a failed check", || {
        let (code, output) = attempt(&cluster, other, &["status", "--check"], "");
        (code != 0 && output.contains("apt install apprise")).then_some(())
    });
    cluster.wait("a passed check", || cluster.at(1 - other, &["status", "--check"]));

    assert_eq!(attempt(&cluster, 0, &["notify", "heartbeat", &monitor.url("json")], "").0, 2);
    assert_eq!(run(&cluster, 0, &["notify", "heartbeat", &monitor.url("http")])["heartbeat"], "on");
    std::thread::sleep(Duration::from_secs(25));
    assert_eq!(monitor.count(), 1, "only the command may have fetched the URL");
    cluster.kill(other);
    cluster.spawn(other as u8);
    cluster.wait("a heartbeat", || (monitor.count() == 2).then_some(()));
    assert_secret(&cluster);
    assert_eq!(run(&cluster, other, &["notify", "heartbeat", "--off"])["heartbeat"], "off");
}

#[test]
fn a_failover_is_sent_once_and_a_recovery_brings_the_settings_back_with_the_heartbeat_paused() {
    let bench = Bench::new();
    let chat = Receiver::start();
    let monitor = Receiver::start();
    let mut cluster = definitions::planned();
    let file = bench.path("recovery");
    let folder = bench.path("archive");
    export(&cluster, &file);
    spawn_with(&mut cluster, 0, "TZ", "Europe/Rome");
    (1..3).for_each(|node| cluster.spawn(node));
    let has_zone = |cluster: &Cluster, node, zone: &str| {
        cluster.at(node, &["time-zone"]).filter(|it| it["zone"] == zone)
    };
    cluster.wait("the zone of the first PC", || has_zone(&cluster, 1, "Europe/Rome"));
    wait_for_capability(&cluster, 1);
    assert_eq!(attempt(&cluster, 1, &["time-zone", "Mars/Olympus"], "").0, 2);
    create(&cluster, 0, &example(&bench));
    run(&cluster, 0, &["service", "set", "counter", "--keep-weekly=2", "--keep-yearly=1"]);
    let reasons = cluster.wait("a dry run", || cluster.at(0, &["gc", "counter", "--dry-run"])).to_string();
    assert!(reasons.contains("keep-weekly") && reasons.contains("keep-yearly"), "{reasons}");
    assert_eq!(attempt(&cluster, 0, &["service", "set", "counter", "--keep-monthly=70"], "").0, 2);
    run(&cluster, 1, &["notify", "add", &chat.url("json")]);
    run(&cluster, 1, &["notify", "heartbeat", &monitor.url("http")]);
    let set = run(&cluster, 1, &["archive", "set", folder.to_str().unwrap(), "--keep-monthly=6"]);
    assert_eq!([&set["keep_daily"], &set["keep_monthly"]], [30, 6]);
    run(&cluster, 0, &["time-zone", "asia/tokyo"]);

    count_up_to(&cluster, 0, 1);
    cluster.kill(0);
    let failovers = || chat.count_titled("sustain test: counter: failover");
    cluster.wait("the message", || (failovers() > 0).then_some(()));
    cluster.spawn(0);
    count_up_to(&cluster, 1, 0);
    run(&cluster, 1, &["archive", "run"]);
    assert_eq!(failovers(), 1);
    let record = fs::read_to_string(&files_below(&folder.join("retention"))[0]).unwrap();
    assert!(record.contains("Europe/Rome") && record.contains("Asia/Tokyo"), "{record}");
    burn_down(&mut cluster);

    let (code, output) = recover_with(&cluster, 0, &file, &folder, &[]);
    assert_eq!(code, Some(0), "{output}");
    cluster.spawn(0);
    cluster.wait("the zone", || has_zone(&cluster, 0, "Asia/Tokyo"));
    assert_eq!(run(&cluster, 0, &["notify", "test"])["heartbeat"], "paused");
    assert_eq!(run(&cluster, 0, &["notify", "heartbeat", "--resume"])["heartbeat"], "on");
}
