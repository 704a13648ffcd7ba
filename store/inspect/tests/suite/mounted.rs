//! The contents of a mount, and how they follow changes to the store.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::SeekFrom;
use sustain_inspect::{Mount, MountError, Unmounted};
use sustain_testkit::host::{Need, lacks};

use crate::support::{Fixture, TIME_MS, name, names, noise, wait_for};

const CHUNK: usize = 65_536;

#[test]
fn snapshot_is_a_directory_with_one_file_per_region() {
    let fixture = Fixture::new();
    let mut ram = vec![0; 5 * CHUNK + 100];
    ram[CHUNK..2 * CHUNK].copy_from_slice(&noise(1, CHUNK));
    ram[5 * CHUNK..].copy_from_slice(&noise(2, 100));
    let first = fixture.push("mail", &[("ram", &ram), ("empty", &[])]);
    let second = fixture.push("mail", &[("ram", &ram), ("disk0", b"disk")]);
    fixture.push("shop", &[("ram", b"shop")]);
    let Some((mount, point)) = fixture.mount() else { return };
    assert_eq!(names(&point), ["mail", "shop"]);
    let mut expected = vec![first.to_string(), second.to_string(), "latest".to_owned()];
    expected.sort();
    assert_eq!(names(&point.join("mail")), expected);
    assert_eq!(fs::read_link(point.join("mail/latest")).unwrap(), Path::new(&second.to_string()));
    assert_eq!(names(&point.join("mail/latest")), ["disk0", "manifest.json", "ram"]);
    let directory = point.join("mail").join(first.to_string());
    assert_eq!(names(&directory), ["empty", "manifest.json", "ram"]);

    let found = fs::metadata(directory.join("ram")).unwrap();
    assert_eq!(found.len(), ram.len() as u64);
    assert_eq!(found.blocks(), ((CHUNK + 100) as u64).div_ceil(512), "only non-zero chunks count");
    let mtime = |path: &Path| fs::metadata(path).unwrap().mtime();
    assert_eq!(mtime(&directory.join("ram")), (TIME_MS / 1_000) as i64);
    assert_eq!(mtime(&point.join("mail")), (TIME_MS / 1_000) as i64 + 60, "that of the newest snapshot");
    assert_eq!(fs::read(directory.join("ram")).unwrap(), ram);
    assert_eq!(fs::read(directory.join("empty")).unwrap(), b"");
    assert_eq!(fs::read(point.join("mail/latest/disk0")).unwrap(), b"disk");

    let manifest: serde_json::Value =
        serde_json::from_slice(&fs::read(directory.join("manifest.json")).unwrap()).unwrap();
    assert_eq!(manifest["id"], first.to_string());
    assert_eq!((&manifest["service"], &manifest["seq"]), (&"mail".into(), &seq_of(&fixture, first)));
    assert_eq!(manifest["regions"][0]["bytes"], ram.len());
    assert_eq!(mount.unmount().unwrap(), Unmounted::Clean);
    assert_eq!(names(&point), [""; 0]);
}

fn seq_of(fixture: &Fixture, id: sustain_proto::SnapshotId) -> serde_json::Value {
    fixture.store.manifest(id).unwrap().0.seq.into()
}

#[test]
fn holes_are_found_by_seeking() {
    let fixture = Fixture::new();
    let mut ram = vec![0; 6 * CHUNK + 5];
    for chunk in [1, 2, 4] {
        ram[chunk * CHUNK] = 1;
    }
    fixture.push("s", &[("ram", &ram)]);
    let Some((_mount, point)) = fixture.mount() else { return };
    let file = File::open(point.join("s/latest/ram")).unwrap();
    let seek = |to| rustix::fs::seek(&file, to);
    let chunk = CHUNK as u64;
    assert_eq!(seek(SeekFrom::Data(0)).unwrap(), chunk);
    assert_eq!(seek(SeekFrom::Hole(chunk + 7)).unwrap(), 3 * chunk);
    assert_eq!(seek(SeekFrom::Data(3 * chunk)).unwrap(), 4 * chunk);
    assert_eq!(seek(SeekFrom::Hole(0)).unwrap(), 0);
    assert_eq!(seek(SeekFrom::Data(5 * chunk)).unwrap_err(), rustix::io::Errno::NXIO);
    assert_eq!(seek(SeekFrom::Hole(5 * chunk)).unwrap(), 5 * chunk);
    assert_eq!(seek(SeekFrom::Hole(6 * chunk + 5)).unwrap_err(), rustix::io::Errno::NXIO);
}

#[test]
fn id_prefix_is_a_link_and_other_names_are_absent() {
    let fixture = Fixture::new();
    let id = fixture.push("mail", &[("ram", b"x")]);
    let other = fixture.push("shop", &[("ram", b"y")]);
    let Some((_mount, point)) = fixture.mount() else { return };
    let mail = point.join("mail");
    assert_eq!(fs::read(mail.join(&id.to_string()[..12]).join("ram")).unwrap(), b"x");
    assert_eq!(fs::read_link(mail.join(&id.to_string()[..12])).unwrap(), Path::new(&id.to_string()));
    let absent = [&other.to_string(), "abc", ".git", "mail@latest", "latest2", "ÿ"];
    for name in absent {
        assert_eq!(fs::metadata(mail.join(name)).unwrap_err().kind(), ErrorKind::NotFound, "{name}");
    }
    assert!(fs::metadata(point.join("nobody")).is_err() && fs::metadata(mail.join("latest/disk9")).is_err());
}

#[test]
fn nothing_can_be_written() {
    let fixture = Fixture::new();
    fixture.push("s", &[("ram", b"x")]);
    let Some((_mount, point)) = fixture.mount() else { return };
    let refused = ErrorKind::ReadOnlyFilesystem;
    assert_eq!(fs::write(point.join("s/latest/ram"), b"y").unwrap_err().kind(), refused);
    assert_eq!(fs::write(point.join("s/new"), b"y").unwrap_err().kind(), refused);
    assert_eq!(fs::remove_file(point.join("s/latest/ram")).unwrap_err().kind(), refused);
    assert_eq!(fs::create_dir(point.join("t")).unwrap_err().kind(), refused);
}

#[test]
fn mount_follows_store_and_open_files_stay_readable() {
    let fixture = Fixture::new();
    let old = noise(1, 20 * CHUNK);
    let first = fixture.push("s", &[("ram", &old)]);
    let Some((_mount, point)) = fixture.mount() else { return };
    let service = point.join("s");
    let open = File::open(service.join(first.to_string()).join("ram")).unwrap();
    let mut head = vec![0; CHUNK];
    open.read_exact_at(&mut head, 0).unwrap();
    assert_eq!(head, old[..CHUNK]);

    let new = noise(2, 20 * CHUNK);
    let second = fixture.push("s", &[("ram", &new)]);
    wait_for("the push is visible", || {
        fs::read_link(service.join("latest")).unwrap() == Path::new(&second.to_string())
    });
    assert_eq!(fs::read(service.join("latest/ram")).unwrap(), new);

    let packs_before = fixture.files("packs").len();
    fixture.store.rebase(&name("s"), None).unwrap();
    let base = fixture.store.resolve("s@latest").unwrap();
    assert_ne!(base, second);
    wait_for("the rebase is visible", || names(&service) == sorted([base.to_string(), "latest".to_owned()]));
    wait_for("the pruned snapshot is gone", || {
        fs::metadata(service.join(first.to_string())).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    });
    // The former id becomes a link to the rebased snapshot.
    wait_for("the former id links to the new one", || {
        fs::read_link(service.join(second.to_string())).is_ok_and(|to| to == Path::new(&base.to_string()))
    });
    assert_eq!(fs::read(service.join(second.to_string()).join("ram")).unwrap(), new);

    let mut all = Vec::new();
    (&open).read_to_end(&mut all).unwrap();
    assert!(all == old, "the open file of a dropped snapshot");
    drop(open);
    wait_for("its packs are deleted after the last close", || fixture.files("packs").len() < packs_before);
}

fn sorted<const N: usize>(mut names: [String; N]) -> Vec<String> {
    names.sort();
    names.to_vec()
}

#[test]
fn empty_store_is_an_empty_directory() {
    let fixture = Fixture::new();
    let Some((mount, point)) = fixture.mount() else { return };
    assert_eq!(names(&point), [""; 0]);
    let again = Mount::new(fixture.store.clone(), &point, false).unwrap_err();
    assert!(matches!(again, MountError::Mounted { .. }), "{again:?}");
    let id = fixture.push("s", &[("ram", b"x")]);
    wait_for("the first snapshot is visible", || {
        fs::read(point.join("s/latest/ram")).is_ok_and(|ram| ram == b"x")
    });
    assert!(point.join("s").join(id.to_string()).is_dir());
    drop(mount);
    assert_eq!(names(&point), [""; 0]);
}

#[test]
fn busy_mount_is_detached() {
    let fixture = Fixture::new();
    fixture.push("s", &[("ram", b"x")]);
    let Some((mount, point)) = fixture.mount() else { return };
    let open = File::open(point.join("s/latest/ram")).unwrap();
    assert_eq!(mount.unmount().unwrap(), Unmounted::Detached);
    assert_eq!(names(&point), [""; 0]);
    drop(open);
}

#[test]
fn external_unmount_ends_the_mount() {
    if lacks(Need::Mounts) {
        return;
    }
    let fixture = Fixture::new();
    fixture.push("s", &[("ram", b"x")]);
    let Some((mount, point)) = fixture.mount() else { return };
    assert!(mount.is_alive());
    let mut umount = std::process::Command::new("umount");
    assert!(umount.arg(&point).status().unwrap().success());
    wait_for("the mount detects the unmount", || !mount.is_alive());
    assert_eq!(mount.unmount().unwrap(), Unmounted::Clean);
    assert_eq!(names(&point), [""; 0]);
}
