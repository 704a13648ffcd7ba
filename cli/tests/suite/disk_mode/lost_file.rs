//! A flipped bit in the only copy of a file.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::counter::{Counter, SERVICE, TIMEOUT, file_system_with};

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

/// Regression test: the guest was paused for good at its first read of the damaged chunk.
#[test]
fn guest_loses_one_chunk_of_a_named_file_until_a_good_copy_turns_up() {
    let mut film = vec![0; 20 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut film);
    let image = file_system_with(&[("count", b"0"), ("film", &film), ("letter", b"Dear all")]);
    let disk = format!("--disk={}", image.path().display());
    let options = ["--durability", "disk", "--probe=http:/peek", &disk];
    let mut counter = Counter::create(Cluster::start(1, &[]), 2 * TIMEOUT, &options);
    let sum = counter.shell("md5sum /data/film");
    counter.kill(0);
    let (_, pack) = packs_by_size(&counter.config(0).with_file_name("store")).remove(0);
    let good = flip(&pack).unwrap();
    counter.restart(0);

    let script = "md5sum /data/film 2>&1 || cat /data/letter; dd if=/data/film bs=1M count=1 | wc -c";
    let printed = counter.shell(script);
    assert!(printed.contains("I/O error") || printed.contains("Input/output error"), "{printed}");
    assert!(printed.contains("Dear all") && printed.contains("1048576"), "{printed}");
    counter.read("/count");
    let report = counter.until("the loss", || lost(&counter, 0));
    assert_eq!((&report["bytes"], &report["files"][0]), (&65_536.into(), &"/film".into()), "{report}");
    assert!(counter.try_at(0, &["status", "--check"]).is_err());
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
