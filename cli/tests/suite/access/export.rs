//! `snapctl export` of pushed disks.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::{assert_fails, at, succeeds};
use crate::cluster::Cluster;
use crate::support::{Bench, flip, noise, pack_of, patch, snapctl};

/// A sparse disk of 32 MiB with 300 kB of data.
fn disk(bench: &Bench) -> PathBuf {
    let path = bench.write("disk", &noise(1, 100_000));
    patch(&path, (32 << 20) - 200_000, &noise(2, 200_000));
    path
}

fn export(bench: &Bench, arguments: &[&str]) -> Command {
    let mut command = snapctl();
    command.arg("--store").arg(bench.store()).arg("export").args(arguments).stdin(Stdio::null());
    fs::create_dir_all(bench.path("out")).unwrap();
    command.current_dir(bench.path("out"));
    command
}

#[test]
fn an_export_is_sparse_and_equals_the_chosen_snapshot() {
    let bench = Bench::new();
    let (disk, variables) = (disk(&bench), bench.write("variables", &noise(3, 5_000)));
    let (old, first) =
        (fs::read(&disk).unwrap(), bench.push("web", &[("disk0", &disk), ("uefi-vars", &variables)]));
    let first = first["snapshot"].as_str().unwrap();
    bench.json(&["pin", first, "--name", "before"]);
    patch(&disk, 9 << 20, b"newer");
    bench.push("web", &[("disk0", &disk)]);
    let read = |name: &str| fs::read(bench.path("out").join(name)).unwrap();

    succeeds(export(&bench, &["web", "--to=-nbd:a,b c.QCOW2"]).env("PATH", "/nowhere"));
    let image = bench.path("out/-nbd:a,b c.QCOW2");
    succeeds(Command::new("qemu-img").args(["check", "-f", "qcow2"]).arg(&image));
    succeeds(Command::new("qemu-img").args(["compare", "-f", "qcow2", "-F", "raw"]).arg(&image).arg(&disk));
    assert!(image.metadata().unwrap().len() < 2 << 20);

    for source in ["web@-1", "web@before", &format!("web@{}", &first[..12])] {
        succeeds(&mut export(&bench, &[source, "--to", "old.img", "--uefi-vars", "vars.fd", "--yes"]));
        assert!(read("old.img") == old && read("vars.fd") == noise(3, 5_000), "{source}");
    }
    let found = bench.path("out/old.img").metadata().unwrap();
    assert!(found.blocks() * 512 < 2 << 20 && found.mode() & 0o077 == 0, "{found:?}");
    assert_fails(&mut export(&bench, &["web", "--to", "old.img"]), 2, "--yes");
    assert!(read("old.img") == old);
    assert_eq!(fs::read_dir(bench.path("out")).unwrap().count(), 3);
}

#[test]
fn a_failed_export_names_its_cause_and_leaves_the_directory_unchanged() {
    let bench = Bench::new();
    let pushed = bench.push("web", &[("disk0", &disk(&bench))]);
    let other = bench.push("notes", &[("text", &bench.write("text", b"notes"))]);
    let foreign = format!("web@{}", other["snapshot"].as_str().unwrap());
    for (arguments, code, message) in [
        (&["web", "--to", "web.vmdk"][..], 2, "--format"),
        (&["web", "--to", ".", "--format", "raw"], 2, "not a regular file"),
        (&["web", "--to", "missing/web.raw"], 1, "cannot write missing/web.raw"),
        (&["web", "--to", "web.raw", "--uefi-vars", "./web.raw"], 2, "same file"),
        (&["web", "--to", "web.raw", "--uefi-vars", "vars"], 10, "no region uefi-vars"),
        (&["web@-5", "--to", "web.raw"], 10, "snapctl log web"),
        (&["web@yesterday", "--to", "web.raw"], 10, "no snapshot or pin"),
        (&["notes", "--to", "notes.raw"], 10, "it has: text"),
        (&[&foreign, "--to", "web.raw"], 10, "belongs to notes"),
    ] {
        assert_fails(&mut export(&bench, arguments), code, message);
    }
    let existing = bench.write("out/web.raw", b"the last good export");
    flip(&pack_of(&bench, &pushed));
    assert_fails(&mut export(&bench, &["web", "--to", "web.raw", "--yes"]), 13, "snapctl verify");
    assert_eq!(fs::read(existing).unwrap(), b"the last good export");
    assert_eq!(fs::read_dir(bench.path("out")).unwrap().count(), 1);
}

#[test]
fn a_node_that_holds_only_fragments_exports_the_newest_snapshot() {
    let bench = Bench::new();
    let (disk, image) = (disk(&bench), bench.path("web.raw"));
    let mut cluster = Cluster::start(NODES, &[]);
    let region = format!("disk0={}", disk.display());
    let pushed = cluster.wait("a push", || cluster.at(0, &["push", "web", "--region", &region]));
    let holder = cluster.wait("a node with fragments", || {
        (1..NODES.into()).find(|node| {
            let keeping = cluster.admin(*node, "/v1/status").unwrap_or_default()["keeping"].clone();
            keeping["fragment_bytes"].as_u64() > Some(0)
                && keeping["newest"][0]["snapshot"] == pushed["snapshot"]
        })
    });
    assert!(cluster.at(holder, &["log", "web"]).is_none(), "the node has the complete snapshot");
    let export = ["export", "web", "--to", image.to_str().unwrap()];
    let exported = cluster.wait("an export", || cluster.at(holder, &export));
    assert_eq!((&exported["snapshot"], &exported["bytes"]), (&pushed["snapshot"], &(32 << 20).into()));
    assert!(fs::read(&image).unwrap() == fs::read(&disk).unwrap());
    assert_fails(at(&cluster, holder, &["export", "shop", "--to"]).arg(bench.path("shop.raw")), 10, "shop");

    // The store of a stopped node is read directly, although the others may have a later snapshot.
    cluster.kill(0);
    fs::remove_file(&image).unwrap();
    assert_fails(&mut at(&cluster, 0, &export), 3, "the node is not running");
    assert!(fs::read(&image).unwrap() == fs::read(&disk).unwrap());
}

/// Enough for the nodes to store fragments instead of whole packs.
const NODES: u8 = 11;
