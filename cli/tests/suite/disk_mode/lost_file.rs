//! A flipped bit in the only copy of a file.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::Value;
use sustain_testkit::process::output;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, TIMEOUT, file_system_with};
use crate::support::run_of;

/// The packs in a node's store, the largest first.
pub(super) fn packs_by_size(store: &Path) -> Vec<(u64, PathBuf)> {
    let files = |directory: PathBuf| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let packs = files(store.join("packs")).flat_map(files);
    let mut packs: Vec<_> = packs.filter_map(|path| Some((path.metadata().ok()?.len(), path))).collect();
    packs.sort_by(|one, other| other.cmp(one));
    packs
}

/// Flips a bit in the middle of a file, and returns the file's former contents.
pub(super) fn flip(path: &Path) -> std::io::Result<Vec<u8>> {
    let good = fs::read(path)?;
    let middle = good.len() / 2;
    File::options().write(true).open(path)?.write_all_at(&[good[middle] ^ 1], middle as u64)?;
    Ok(good)
}

/// What a node reports as lost.
pub(super) fn lost(counter: &Counter, node: usize) -> Option<Value> {
    counter.admin(node, "/v1/status").ok()?["scrub"]["lost"].get(0).cloned()
}

/// Stops a lone node, damages its largest pack, and starts it with that pack in quarantine. Returns the good pack.
fn restart_with_damage(counter: &mut Counter) -> (PathBuf, Vec<u8>) {
    counter.kill(0);
    let store = counter.config(0).with_file_name("store");
    let (_, pack) = packs_by_size(&store).remove(0);
    let good = flip(&pack).unwrap();
    fs::create_dir_all(store.join("aside")).unwrap();
    fs::rename(&pack, store.join("aside").join(pack.file_name().unwrap())).unwrap();
    counter.restart(0);
    (pack, good)
}

/// Regression test: the service did not start, or was paused for good at its first read of the damaged chunk.
#[test]
fn guest_loses_one_chunk_of_a_named_file_until_a_good_copy_turns_up() {
    let mut film = vec![0; 20 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut film);
    let image = file_system_with(&[("count", b"0"), ("film", &film), ("letter", b"Dear all")]);
    let disk = format!("--disk={}", image.path().display());
    let options = ["--durability", "disk", "--probe=http:/peek", &disk];
    let mut counter = Counter::create(Cluster::start(1, &[]), 2 * TIMEOUT, &options);
    let sum = counter.shell("md5sum /data/film");
    let (pack, good) = restart_with_damage(&mut counter);

    let script = "md5sum /data/film 2>&1 || cat /data/letter; dd if=/data/film bs=1M count=1 | wc -c";
    let printed = counter.shell(script);
    assert!(printed.contains("I/O error") || printed.contains("Input/output error"), "{printed}");
    assert!(printed.contains("Dear all") && printed.contains("1048576"), "{printed}");
    counter.read("/count");
    let report = counter.until("the loss", || lost(&counter, 0));
    assert_eq!((&report["bytes"], &report["files"][0]), (&65_536.into(), &"/film".into()), "{report}");
    assert!(counter.try_at(0, &["status", "--check"]).is_err());
    // A probe can time out while the guest waits for the repair, and that finding then comes first.
    let status = counter.until("the advice", || {
        let status = output(run_of(&counter.programs[0]).args(["status", "--config"]).arg(counter.config(0)));
        status.ok().filter(|status| status.contains("No node can read 64"))
    });
    assert!(status.contains("/film"), "{status}");
    let to = |name: &str| counter.directory().join(name).display().to_string();
    counter.run(&["cp", &format!("{SERVICE}@latest:/letter"), &to("letter")]);
    let refusal = counter.try_at(0, &["cp", &format!("{SERVICE}@latest:/film"), &to("film")]).unwrap_err();
    assert!(refusal.to_string().contains("was lost"), "{refusal}");
    let warning = counter.try_at(0, &["export", SERVICE, "--to", &to("disk.raw")]).unwrap_err();
    assert!(
        warning.to_string().contains("had been lost") && Path::new(&to("disk.raw")).exists(),
        "{warning}"
    );

    counter.kill(0);
    fs::write(&pack, good).unwrap();
    counter.restart(0);
    counter.until("the release of the pin", || {
        (counter.try_at(0, &["status", "--check"]).is_ok() && counter.pins(0).is_empty()).then_some(())
    });
    assert_eq!(counter.shell("md5sum /data/film"), sum);
    assert_eq!(lost(&counter, 0), None);
}

#[test]
#[ignore = "make test-disk runs it"]
fn guest_whose_saved_memory_is_damaged_boots_from_its_disk_as_the_status_advises() {
    let image = file_system_with(&[("count", b"0")]);
    let disk = format!("--disk={}", image.path().display());
    let mut counter = Counter::create(Cluster::start(1, &[]), 2 * TIMEOUT, &["--probe=http:/peek", &disk]);
    counter.shell("dd if=/dev/urandom of=/dev/noise bs=1M count=24; echo Dear all > /data/letter; sync");
    counter.run(&["gc", SERVICE]);
    restart_with_damage(&mut counter);

    let advice = format!("snapctl service cold-boot {SERVICE}");
    counter.until("the advice", || counter.service(0).to_string().contains(&advice).then_some(()));
    counter.run(&["service", "cold-boot", SERVICE, "--yes"]);
    assert_eq!(counter.shell("cat /data/letter").trim(), "Dear all");
    counter.run(&["gc", SERVICE]);
    counter.until("a sound store", || counter.try_at(0, &["verify"]).ok());
}
