//! End-to-end failover of a VM with a disk. The primary is killed while the guest writes an increasing number to
//! memory and disk. On the successor, both must be from the same instant.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::Cluster;
use crate::guest_disk_remote::{open_store, store};
use crate::support::{Bench, files_below, guest, run_of};

const DISK_BYTES: u64 = 64 << 20;

/// The guest's number in memory and on disk, requested through this node's port.
pub(crate) fn instants(cluster: &Cluster, node: u8, query: &str) -> Option<(u64, u64)> {
    let value = cluster.get(node, &format!("/instant{query}"))?;
    assert_eq!((&value["mismatches"], &value["errors"]), (&0.into(), &0.into()), "{value}");
    Some((value["memory"].as_u64()?, value["disk"].as_u64().unwrap_or(0)))
}

pub(crate) fn image(bench: &Bench) -> PathBuf {
    let image = bench.path("image");
    File::create(&image).unwrap().set_len(DISK_BYTES).unwrap();
    let made = Command::new("/usr/sbin/mke2fs").args(["-q", "-t", "ext4"]).arg(&image).status().unwrap();
    assert!(made.success());
    image
}

pub(crate) fn add_service(cluster: &Cluster, nodes: usize, image: &Path) {
    let guest = guest();
    let mut add = run_of(&cluster.programs[0]);
    add.args(["service", "add", "instant", "--memory", "128M", "--interval", "500ms"]);
    add.args(["--forward", "8080", "--disk"]).arg(image);
    add.arg("--kernel").arg(guest.join("vmlinuz")).arg("--initramfs").arg(guest.join("initramfs.cpio.gz"));
    for node in 0..nodes {
        add.arg("--config").arg(cluster.config(node));
    }
    let added = add.output().unwrap();
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    for node in 0..nodes {
        // Rebase often, so that the restored disk, which is read on demand, comes from a rebased generation.
        let text = std::fs::read_to_string(cluster.config(node)).unwrap();
        assert!(text.contains("rebase-after = 60"), "{text}");
        std::fs::write(cluster.config(node), text.replace("rebase-after = 60", "rebase-after = 3")).unwrap();
    }
}

#[test]
#[ignore = "long VM test; make test-vm runs it"]
fn guest_disk_and_memory_agree_after_a_failover() {
    let bench = Bench::new();
    let image = image(&bench);
    let mut cluster = Cluster::planned(3, &[]);
    add_service(&cluster, 3, &image);
    (0..3).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    let (_, boot) = cluster.wait("the guest's first response", || cluster.ask(2, "/peek"));
    cluster.wait("the start of writing", || instants(&cluster, 2, "?run=1"));
    let (written, _) =
        cluster.wait("numbers on the disk", || instants(&cluster, 2, "").filter(|(memory, _)| *memory >= 50));
    cluster.wait_for_durability(primary);

    // Leave only the snapshot: remove the image, and kill the primary with its QEMU and disk.
    std::fs::remove_file(&image).unwrap();
    cluster.kill_with_vm(primary);
    let successor = cluster.server(Some(primary));
    let (restored, on_disk) =
        cluster.wait("a response after the failover", || instants(&cluster, 2, "?run=0"));
    assert!(restored >= written, "{written} was durable, but {restored} was restored");
    assert!(on_disk >= written, "{written} was durable on the disk, but {on_disk} was restored");
    assert_eq!(
        cluster.wait("the boot id", || cluster.ask(2, "/peek")).1,
        boot,
        "the guest was rebooted, not resumed"
    );

    let packs = files_below(&store(&cluster, successor).join("packs"));

    // Each write first checks that the disk holds the previous number, which at first is the snapshot's.
    cluster.wait("the start of writing", || instants(&cluster, 2, "?run=1"));
    cluster.wait("further numbers", || {
        instants(&cluster, 2, "").filter(|(memory, disk)| *memory >= restored + 20 && disk == memory)
    });
    assert_eq!(cluster.server(None), successor);

    // A rebase waits for a durable snapshot, which takes all three nodes.
    cluster.spawn(primary as u8);
    // Regression: the VM kept the packs of the snapshot that it was restored from for as long as it ran.
    let store = open_store(&cluster, successor, &store(&cluster, successor));
    cluster.wait("the removal of the packs that rebases have dropped", || {
        let snapshots = store.snapshots(None).ok()?;
        let needed: Vec<_> =
            snapshots.iter().map(|info| store.packs_needed(info.id).ok()).collect::<Option<_>>()?;
        let is_needed = |path: &&PathBuf| {
            needed.iter().flatten().any(|pack| *path.file_stem().unwrap() == *pack.id.to_string())
        };
        let unneeded: Vec<_> = packs.iter().filter(|path| !is_needed(path)).collect();
        (!unneeded.is_empty() && unneeded.iter().all(|path| !path.exists())).then_some(())
    });
    cluster.wait("the disk after the rebases", || instants(&cluster, 2, "?run=0"));
}
