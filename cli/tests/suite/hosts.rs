//! Hosts that are not what a cluster would like them to be. The nodes run the fake VM.

use std::fs::{self, File};
use std::process::Command;

use rustix::process::Signal;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT};
use crate::fake_vm::{self, Handicap};
use crate::layouts::{WITNESS, started, with_witness};
use crate::support::{PROGRAM, snapctl};

/// Returns the exit code of a command, and all of its text.
fn run(cluster: &Cluster, node: usize, words: &str) -> (i32, String) {
    let output = snapctl().args(words.split(' ')).arg("--config").arg(cluster.config(node)).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn wait_for_text(cluster: &Cluster, node: usize, words: &str, text: &str) -> String {
    cluster.wait_up_to(TIMEOUT, text, || {
        Some(run(cluster, node, words).1).filter(|printed| printed.contains(text))
    })
}

#[test]
fn a_standby_counts_only_while_its_present_programs_can_load_the_service() {
    let counter = Counter::on_fake_vm(started(fake_vm::planned(3)), &SYNC);
    wait_for_text(&counter, 0, "status", "restore tested on: node-2 (the fake), node-3 (the fake)");
    wait_for_text(&counter, 1, "doctor", "can run here: the fake has loaded it");
    for node in [1, 2] {
        fake_vm::set_handicap(&counter.config(node), Some(Handicap::OldCpu));
    }
    let status = wait_for_text(&counter, 0, "status", "No standby could take over");
    assert!(status.contains("is at risk") && status.contains("node-3 cannot take over"), "{status}");
    assert!(status.contains("CPU features"), "{status}");
    wait_for_text(&counter, 1, "doctor", "cannot run here: the snapshot was taken with CPU features");
    fake_vm::set_handicap(&counter.config(2), None);
    wait_for_text(&counter, 0, "status", "counter is safe");
}

#[test]
fn a_former_log_that_the_witness_cannot_read_is_reported_and_prevents_no_failover() {
    let options = [SYNC.as_slice(), &["--type=2"]].concat();
    let mut counter = Counter::on_fake_vm(with_witness(started(fake_vm::planned(2))), &options);
    let log = counter.config(WITNESS).with_file_name("store").join(format!("logs/{SERVICE}.log"));
    counter.until("the witness's log", || log.exists().then_some(()));
    counter.run(&["service", "set", SERVICE, "--durability=async"]);
    counter.kill(WITNESS);
    fs::remove_file(&log).unwrap();
    fs::create_dir(&log).unwrap();
    counter.restart(WITNESS);
    wait_for_text(&counter, 1, "status", "so its vote may not count after a restart");
    counter.wait_until_both_pcs_are_safe();
    counter.kill(0);
    counter.read("/peek");
}

#[test]
fn an_abandoned_switch_to_sync_leaves_the_memory_optional() {
    let mut counter = Counter::on_fake_vm(started(fake_vm::planned(3)), &["--durability", "disk"]);
    counter.wait_until_safe();
    counter.kill_all(&[1, 2]);
    for mode in ["sync", "disk"] {
        run(&counter, 0, &format!("service set {SERVICE} --durability {mode} --force --timeout 1s"));
        assert_eq!(counter.service(0)["durability"], mode);
    }
    for node in [1, 2] {
        fake_vm::set_handicap(&counter.config(node), Some(Handicap::OldCpu));
        counter.restart(node);
    }
    counter.wait_until_safe();
    counter.signal(0, Signal::TERM);
    counter.nodes[0].take().unwrap().wait().unwrap();
    counter.read("/peek");
}

#[test]
fn a_guest_that_never_comes_up_is_not_safe() {
    let counter = Counter::on_fake_vm(started(fake_vm::planned(3)), &SYNC);
    counter.wait_until_safe();
    counter.run(&["service", "set", SERVICE, "--memory=64M", "--yes"]);
    for node in [0, 1] {
        let status = wait_for_text(&counter, node, "status", "The guest is booting");
        assert!(!status.contains("is safe"), "{status}");
    }
}

#[test]
fn of_two_drains_at_once_one_is_refused_and_the_drained_node_is_not_called_lost() {
    let mut counter = Counter::on_fake_vm(started(fake_vm::planned(3)), &SYNC);
    counter.wait_until_safe();
    let drain = |node: usize| run(&counter, node, &format!("drain node-{} --timeout 1s", node + 1));
    for _ in 0..8 {
        let [one, other] = std::thread::scope(|scope| {
            [1, 2].map(|node| scope.spawn(move || drain(node))).map(|command| command.join().unwrap())
        });
        assert!((one.0 == 11) != (other.0 == 11), "{one:?}, {other:?}");
        counter.run(&["undrain", "node-2"]);
        counter.run(&["undrain", "node-3"]);
    }
    counter.run(&["drain", "node-3"]);
    let create = format!("service create other --kernel {}", fake_vm::kernel(counter.directory()).display());
    let (code, printed) = run(&counter, 2, &create);
    assert!(code == 11 && printed.contains("which is drained"), "{printed}");
    counter.kill(2);
    counter.kill(1);
    counter.spawn(1);
    for node in [0, 1] {
        let status = wait_for_text(&counter, node, "status", "cannot be reached after being drained");
        assert!(status.contains("drained, off for") && !status.contains("snapctl remove"), "{status}");
        assert!(!run(&counter, node, "doctor").1.contains("snapctl remove"));
    }
}

#[test]
fn a_node_does_not_start_without_its_data_disk_however_its_paths_lead_there() {
    if lacks(Need::Mounts) {
        return;
    }
    for (key, is_linked) in [("store", false), ("run", false), ("store", true)] {
        let mut cluster = Cluster::planned(1, &[]);
        let config = cluster.config(0);
        let mount_point = config.with_file_name("data");
        fs::create_dir(&mount_point).unwrap();
        let mut path = mount_point.join(key);
        if is_linked {
            std::os::unix::fs::symlink(&path, config.with_file_name("link")).unwrap();
            path = config.with_file_name("link");
        }
        let mut table: toml::Table = fs::read_to_string(&config).unwrap().parse().unwrap();
        table.insert(key.to_owned(), path.to_str().unwrap().into());
        fs::write(&config, table.to_string()).unwrap();
        let mut mounted = Command::new("unshare");
        let script = r#"mount -t tmpfs data "$0" && mkdir -m 700 "$0/$1" && shift && exec "$@""#;
        mounted.args(["--mount", "sh", "-c", script]).arg(&mount_point).args([key, PROGRAM]);
        cluster.try_spawn_with(0, mounted, File::create(config.with_file_name("log")).unwrap()).unwrap();
        cluster.wait("the node", || cluster.status(0));
        cluster.kill(0);

        let (code, printed) = run(&cluster, 0, "node --stop-with-stdin");
        let cause = format!("is not mounted at {}", mount_point.display());
        assert!(code == 1 && printed.contains(&cause), "{printed}");
        assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0);
    }
}
