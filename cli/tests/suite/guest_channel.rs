//! The guest channel: a program in the guest waits until its writes are durable, before and after a failover.

use std::collections::BTreeSet;
use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sustain_vmdriver::KERNEL_ARGS_DEFAULT;

use crate::cluster::Cluster;
use crate::support::guest;

/// The replies that the guest's program printed on the console while its VM ran on this node.
fn answers(cluster: &Cluster, node: usize) -> Vec<Value> {
    let console = cluster.config(node).with_file_name("run").join("asker/console.log");
    let text = String::from_utf8_lossy(&fs::read(console).unwrap_or_default()).into_owned();
    text.lines().filter_map(|line| serde_json::from_str(line.trim()).ok()).collect()
}

#[test]
#[ignore = "make test-vm runs it"]
fn guest_barriers_work_before_and_after_a_failover() {
    let guest = guest();
    let mut cluster = Cluster::planned(4, &["--service", "asker", "--guest", guest.to_str().unwrap()]);
    for node in 0..4 {
        let path = cluster.config(node.into());
        let config = fs::read_to_string(&path).unwrap();
        // This argument makes the test guest request barriers continuously.
        let arguments = format!("[services.vm]\nkernel-args = \"{KERNEL_ARGS_DEFAULT} sustain.ask\"\n");
        fs::write(&path, config.replace("[services.vm]\n", &arguments)).unwrap();
        cluster.spawn(node);
    }
    let primary = cluster.server(None);
    let first =
        cluster.wait("three replies", || Some(answers(&cluster, primary)).filter(|all| all.len() >= 3));
    let mut ids = BTreeSet::new();
    for answer in &first {
        assert_eq!((&answer["ask"], &answer["error"]), (&"barrier".into(), &Value::Null), "{answer}");
        let (seq, durable) = (answer["seq"].as_u64().unwrap(), answer["durable_seq"].as_u64().unwrap());
        assert!(durable >= seq, "{answer}");
        assert!(ids.insert(answer["id"].to_string()), "each request must get one reply: {first:?}");
    }
    // Each barrier needs its own snapshot, which starts after the request.
    let numbers: BTreeSet<u64> = first.iter().map(|answer| answer["seq"].as_u64().unwrap()).collect();
    assert_eq!(numbers.len(), first.len(), "{first:?}");
    let status = cluster.status(primary).unwrap();
    assert!(status["services"][0]["durable_seq"].as_u64() >= numbers.last().copied(), "{status}");

    let qemu = status["services"][0]["vm_pid"].as_u64().unwrap();
    cluster.kill(primary);
    let _ = kill_process(Pid::from_raw(i32::try_from(qemu).unwrap()).unwrap(), Signal::KILL);
    let successor = cluster.server(Some(primary));
    // The program continues to get replies, whether or not a request was pending in the restored snapshot.
    let second = cluster.wait("replies after the failover", || {
        let all = answers(&cluster, successor);
        let newest = all.iter().filter_map(|answer| answer["seq"].as_u64()).max()?;
        (all.len() >= 2 && newest > *numbers.last()?).then_some(all)
    });
    assert!(second.iter().all(|answer| answer["error"].is_null()), "{second:?}");
}
