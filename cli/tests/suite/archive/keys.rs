//! The keys that must have left the cluster, and those that must change after a removal.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::Value;

use super::salvage::push;
use super::{archive, attempt};
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::definitions::create;
use crate::recovery::{export, recover_with};
use crate::support::{Bench, snapctl};

/// The problems in a node's status that contain this text.
fn problems(cluster: &Cluster, node: usize, text: &str) -> Vec<String> {
    let status = cluster.wait("the node", || cluster.status(node));
    let all = status["problems"].as_array().unwrap().iter().map(|it| it.as_str().unwrap().to_owned());
    all.filter(|problem| problem.contains(text)).collect()
}

/// The levels of the doctor's findings about keys.
fn diagnosis(cluster: &Cluster, node: usize) -> Vec<Value> {
    let findings = cluster.admin(node, "/v1/doctor").unwrap();
    findings
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["check"] == "keys" && it["level"] != "ok")
        .map(|it| it["level"].clone())
        .collect()
}

/// Adds a secret to the file of each of these nodes.
fn change_secret(cluster: &Cluster, nodes: &[usize]) {
    let mut command = snapctl();
    command.args(["key", "change"]);
    for node in nodes {
        command.arg("--config").arg(cluster.config(*node));
    }
    assert!(command.output().unwrap().status.success());
}

fn restart(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    cluster.spawn(node as u8);
    cluster.wait("the node", || cluster.status(node));
}

fn wait_for_check(cluster: &Cluster, node: usize) {
    cluster.wait("the check", || cluster.at(node, &["status", "--check"]));
}

#[test]
fn an_archive_needs_a_recovery_file_and_a_new_secret_needs_another() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(2, &[]);
    cluster.wait_for_peers(0);
    let path = |name: &str| bench.path(name).to_str().unwrap().to_owned();
    let folder = path("archive");
    let (code, said) = attempt(&cluster, 0, &["archive", "set", &folder, "--yes"]);
    assert!(code == 2 && said.contains("--recovery-to") && !bench.path("archive").exists(), "{said}");
    let (code, said) =
        attempt(&cluster, 0, &["archive", "set", &folder, "--recovery-to", &path("archive/key")]);
    assert!(code == 2 && said.contains("inside the archive"), "{said}");
    archive(&cluster, 0, &["set", &folder, "--recovery-to", &path("first")]);
    cluster.kill(0);
    archive(&cluster, 1, &["set", &folder]);
    cluster.spawn(0);
    wait_for_check(&cluster, 0);
    push(&cluster, "files", &bench.write("state", b"data"));
    archive(&cluster, 0, &["run"]);
    let mut spare = Cluster::planned(1, &[]);
    super::burn_down(&mut spare);
    assert_eq!(recover_with(&spare, 0, &bench.path("first"), folder.as_ref(), &[]).0, Some(0));

    change_secret(&cluster, &[0, 1]);
    for node in 0..2 {
        restart(&mut cluster, node);
        assert_eq!(problems(&cluster, node, "snapctl key export --recovery --to FILE").len(), 1);
    }
    assert_eq!(diagnosis(&cluster, 1), ["failure"]);
    archive(&cluster, 0, &["set", "--every", "2h"]);
    archive(&cluster, 0, &["run"]);
    cluster.wait_for_peers(0);
    cluster.try_at(0, &["rebase", "files"]).unwrap();
    cluster.wait("the refusal to forget the old secret", || {
        let (code, said) = attempt(&cluster, 0, &["key", "forget"]);
        (code == 2 && said.contains("key export")).then_some(())
    });
    export(&cluster, &bench.path("second"));
    wait_for_check(&cluster, 1);
    assert_ne!(cluster.try_at(0, &["key", "forget"]).unwrap()["forgotten"][0], Value::Null);
    restart(&mut cluster, 0);
    wait_for_check(&cluster, 0);
}

/// Serves a bucket that accepts every object and lists none, until the process ends.
fn empty_bucket() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(answer(&stream))));
    address
}

fn answer(mut stream: &TcpStream) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;
    let request = head.first().map_or("", String::as_str);
    let (status, body) = if request.contains("list-type") {
        ("200 OK", "<ListBucketResult></ListBucketResult>")
    } else if request.starts_with("PUT") || request.contains("/sustain-archive ") {
        ("200 OK", "")
    } else {
        ("404 Not Found", "<Error><Code>NoSuchKey</Code></Error>")
    };
    let headers = "etag: \"0\"\r\nlast-modified: Tue, 05 Jan 2027 12:00:00 GMT\r\nconnection: close";
    write!(stream, "HTTP/1.1 {status}\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn a_removal_fails_the_check_until_every_key_that_the_node_knew_is_changed() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    export(&cluster, &bench.path("first"));
    for node in 0..3 {
        cluster.allow(node.into(), &["command-driver"]);
        cluster.spawn(node);
    }
    create(&cluster, 0, &example(&bench));
    let endpoint = format!("--endpoint=http://{}", empty_bucket());
    let set_access_key = |cluster: &Cluster, id: &str| {
        let key = bench.write("key", format!("AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY=x").as_bytes());
        archive(cluster, 1, &["set", "s3://backups", &endpoint, "--credentials", key.to_str().unwrap()]);
    };
    set_access_key(&cluster, "former");
    cluster.kill(2);
    cluster.try_at(0, &["remove", "node-3", "--yes", "--force"]).unwrap();
    let remaining = |cluster: &Cluster, node| {
        let problems = problems(cluster, node, "the removed node node-3");
        problems.iter().map(|it| it.split('`').nth(1).unwrap().to_owned()).collect::<Vec<_>>()
    };
    let [change, forget, service, access] = [
        "snapctl key change",
        "snapctl key forget",
        "snapctl key change counter",
        "snapctl archive set --credentials FILE",
    ];
    assert_eq!(remaining(&cluster, 0), [change, service]);
    cluster.wait("the other node", || (remaining(&cluster, 1) == [change, service, access]).then_some(()));

    set_access_key(&cluster, "new");
    change_secret(&cluster, &[0, 1]);
    export(&cluster, &bench.path("second"));
    (0..2).for_each(|node| restart(&mut cluster, node));
    for node in 0..2 {
        assert_eq!(remaining(&cluster, node), [forget, service]);
        cluster.wait("the old secret to go", || {
            cluster.at(node, &["key", "forget"])?["forgotten"].get(0).cloned()
        });
        restart(&mut cluster, node);
        assert_eq!(remaining(&cluster, node), [service]);
    }
    cluster.wait_for_peers(0);
    cluster.try_at(0, &["key", "change", "counter"]).unwrap();
    cluster.wait("the new key", || remaining(&cluster, 1).is_empty().then_some(()));
    wait_for_check(&cluster, 0);
}

#[test]
fn the_removal_of_the_only_node_that_archives_fails_the_check_until_the_operator_decides() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(3, &[]);
    export(&cluster, &bench.path("recovery"));
    let folder = bench.path("archive");
    let set = ["set", folder.to_str().unwrap()];
    cluster.wait("the archive", || (attempt(&cluster, 2, &["archive", set[0], set[1]]).0 == 0).then_some(()));
    cluster.try_at(0, &["remove", "node-3", "--yes"]).unwrap();
    cluster.kill(2);
    let expect = |node, count| {
        let has_count = || (problems(&cluster, node, "no node archives").len() == count).then_some(());
        cluster.wait_up_to(Duration::from_secs(60), "the problem of the archive", has_count);
    };
    expect(0, 1);
    expect(1, 1);
    archive(&cluster, 1, &["off"]);
    expect(0, 0);
}

#[test]
fn pcs_that_have_each_made_their_own_new_secret_keep_the_one_that_they_share() {
    let mut cluster = Cluster::start(2, &[]);
    for node in 0..2 {
        change_secret(&cluster, &[node]);
        restart(&mut cluster, node);
    }
    cluster.wait_for_peers(0);
    let (code, said) = attempt(&cluster, 0, &["key", "forget"]);
    assert!(code == 2 && said.contains("not known to be on node-2"), "{said}");
}

#[test]
fn an_outdated_recovery_file_fails_the_check_without_an_archive_too() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(1, &[]);
    wait_for_check(&cluster, 0);
    export(&cluster, &bench.path("first"));
    change_secret(&cluster, &[0]);
    restart(&mut cluster, 0);
    assert_eq!(problems(&cluster, 0, "snapctl key export --recovery --to FILE").len(), 1);
    assert_eq!(attempt(&cluster, 0, &["key", "forget"]).0, 2);
    export(&cluster, &bench.path("second"));
    wait_for_check(&cluster, 0);
}

/// A release that records nothing about removals leaves a roster with the removal, and no note.
#[test]
fn a_removal_of_unknown_age_is_only_a_warning_which_a_new_secret_ends() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.wait_for_peers(0);
    cluster.kill(1);
    cluster.try_at(0, &["remove", "node-2", "--yes", "--force"]).unwrap();
    cluster.kill(0);
    let notes = cluster.config(0).with_file_name("store/definitions");
    let _ = fs::remove_dir_all(&notes);
    cluster.spawn(0);
    wait_for_check(&cluster, 0);
    assert_eq!(diagnosis(&cluster, 0), ["warning"]);
    change_secret(&cluster, &[0]);
    restart(&mut cluster, 0);
    cluster.try_at(0, &["key", "forget"]).unwrap();
    restart(&mut cluster, 0);
    assert_eq!(diagnosis(&cluster, 0), [""; 0]);
}
