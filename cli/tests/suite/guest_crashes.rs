//! A guest with a disk whose QEMU hangs, whose QEMU is killed, and whose node is killed. It resumes from a snapshot
//! each time, and leaves no processes or files behind.

use std::fs;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::Cluster;
use crate::support::{Bench, files_below, guest, processes_with, snapctl};

fn signal(pid: u64, signal: Signal) {
    kill_process(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), signal).unwrap();
}

/// Configures four nodes with the service, without starting them.
fn planned(bench: &Bench) -> Cluster {
    let cluster = Cluster::planned(4, &[]);
    let guest = guest();
    let image = bench.path("image");
    fs::File::create(&image).unwrap().set_len(16 << 20).unwrap();
    assert!(
        Command::new("/usr/sbin/mke2fs").args(["-q", "-t", "ext4"]).arg(&image).status().unwrap().success()
    );
    let mut add = snapctl();
    add.args([
        "service",
        "add",
        "endings",
        "--interval",
        "500ms",
        "--forward",
        "8080:8080",
        "--memory",
        "128M",
    ]);
    add.args(["--accel", "tcg", "--disk"]).arg(&image);
    add.arg("--kernel").arg(guest.join("vmlinuz")).arg("--initramfs").arg(guest.join("initramfs.cpio.gz"));
    for node in 0..4 {
        add.arg("--config").arg(cluster.config(node));
    }
    let added = add.output().unwrap();
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    cluster
}

/// Waits for a primary whose VM process differs from `before`. Returns the node and the process ID.
fn primary_after(cluster: &Cluster, before: Option<u64>) -> (usize, u64) {
    cluster.wait("a VM", || {
        (0..cluster.nodes.len()).find_map(|node| {
            let status = cluster.status(node)?;
            let service = &status["services"][0];
            let pid = service["vm_pid"].as_u64().filter(|pid| Some(*pid) != before)?;
            (service["role"] == "server").then_some((node, pid))
        })
    })
}

/// Increments the counter and waits until that is durable.
fn count_durably(cluster: &Cluster, primary: usize) -> (u64, String) {
    let counted = cluster.wait("a count", || cluster.ask(3, "/count"));
    cluster.wait_for_durability(primary);
    counted
}

/// The disk server processes of this node's VM.
fn disk_servers(run: &Path) -> Vec<u32> {
    let serves = |pid: &u32| command_line(*pid).contains("\0disk-server\0");
    processes_with(run.to_str().unwrap()).into_iter().filter(serves).collect()
}

fn command_line(pid: u32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()).into_owned()
}

fn is_node(pid: u32) -> bool {
    command_line(pid).contains("\0node\0")
}

#[test]
#[ignore = "long VM test; make test-vm runs it"]
fn guest_survives_a_hung_or_killed_qemu_and_a_killed_node_and_cleans_up() {
    let bench = Bench::new();
    let mut cluster = planned(&bench);
    (0..4).for_each(|node| cluster.spawn(node));
    let (mut primary, mut qemu) = primary_after(&cluster, None);
    let (mut counted, boot) = count_durably(&cluster, primary);

    for ending in [Signal::STOP, Signal::KILL] {
        let old_servers = disk_servers(&run_directory(&cluster, primary));
        assert_eq!(old_servers.len(), 1, "a disk has one process");
        signal(qemu, ending);
        (primary, qemu) = primary_after(&cluster, Some(qemu));
        let (count, same) = cluster.wait("a response", || cluster.ask(3, "/peek"));
        assert!(same == boot && count >= counted, "{count} after {counted}, {same} after {boot}");
        cluster.wait("the old processes to exit", || {
            let old = old_servers.iter().any(|pid| command_line(*pid).contains("disk-server"));
            (processes_with("sustain:endings").len() == 1 && !old).then_some(())
        });
        counted = count_durably(&cluster, primary).0;
    }

    // The VM dies with its node, and the node removes the disk when it restarts.
    let run = run_directory(&cluster, primary);
    cluster.kill(primary);
    cluster.wait("the killed node's processes to exit", || {
        (disk_servers(&run).is_empty() && !Path::new(&format!("/proc/{qemu}")).exists()).then_some(())
    });
    let killed = primary;
    (primary, _) = primary_after(&cluster, Some(qemu));
    assert_ne!(primary, killed);
    let asked = if killed == 3 { 2 } else { 3 };
    let (count, same) = cluster.wait("a response", || cluster.ask(asked, "/peek"));
    assert!(same == boot && count >= counted);
    cluster.spawn(u8::try_from(killed).unwrap());
    cluster.wait("the restarted node", || cluster.status(killed));
    cluster.wait("the removal of the old disk", || (!run.join("disk").exists()).then_some(()));

    for node in &mut cluster.nodes[..4] {
        drop(node.as_mut().unwrap().stdin.take());
    }
    cluster.wait("all nodes to exit", || {
        let mut nodes = cluster_nodes(&cluster).into_iter();
        nodes.all(|pid| !is_node(pid)).then_some(())
    });
    assert_eq!(processes_with("sustain:endings"), [] as [u32; 0]);
    for node in 0..4 {
        let run = run_directory(&cluster, node);
        assert_eq!(disk_servers(&run), [] as [u32; 0]);
        let left = if run.exists() { files_below(&run) } else { Vec::new() };
        let stays = |path: &std::path::PathBuf| {
            let name = path.file_name().unwrap().to_str().unwrap();
            name.starts_with("console.log")
                || ["forks.json", "missed-term.json", "replaced-log.json", "runs.json"].contains(&name)
        };
        assert!(left.iter().all(stays), "{left:?}");
    }
}

fn cluster_nodes(cluster: &Cluster) -> Vec<u32> {
    cluster.nodes.iter().flatten().map(std::process::Child::id).collect()
}

/// The directory of this node's VM.
fn run_directory(cluster: &Cluster, node: usize) -> std::path::PathBuf {
    cluster.config(node).with_file_name("run").join("endings")
}
