//! The procedures in docs/operations/recovery.md: a total outage, a reinstalled machine, and a single surviving disk.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::command_failover::{add_to, count_durably, example, start};
use crate::definitions::{self, STORAGE_ONLY, count_up_to, create};
use crate::keys::change_key;
use crate::support::{Bench, PROGRAM, files_below, noise, run_of, snapctl};

/// All nodes fail at once and return one by one. The old primary returns last, or only after a new one was elected.
#[test]
fn a_cluster_recovers_from_a_power_failure_in_any_start_order() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let mut primary = cluster.server(None);
    let (mut counted, id) = count_durably(&cluster, primary);
    for round in 0..3 {
        (0..4).for_each(|node| cluster.kill(node));
        let mut order: Vec<usize> = (0..4).filter(|node| *node != primary).collect();
        order.rotate_left(round);
        if round == 0 {
            order.push(primary);
        }
        for node in &order {
            cluster.spawn(*node as u8);
            std::thread::sleep(Duration::from_millis(300));
        }
        let asked = order[0] as u8;
        let (restored, same) = cluster.wait("a response", || cluster.ask(asked, "/peek"));
        assert_eq!(same, id, "round {round}: the service was restarted, not restored");
        assert!(restored >= counted, "round {round}: {counted} was durable, but {restored} was restored");
        let before = primary;
        primary = cluster.server(None);
        if round > 0 {
            cluster.spawn(before as u8);
        }
        counted = count_durably(&cluster, primary).0;
    }
}

/// The files that docs/operations/recovery.md recommends backing up.
const BACKUP: [&str; 3] = ["config.toml", "node.key", "cluster.secret"];

/// Deletes a node's directory, except for the backup and `spared`.
fn reinstall(cluster: &Cluster, node: usize, spared: Option<&str>) {
    let directory = cluster.config(node).parent().unwrap().to_owned();
    let old = directory.with_extension("old");
    fs::rename(&directory, &old).unwrap();
    fs::create_dir(&directory).unwrap();
    for name in BACKUP.into_iter().chain(spared) {
        fs::rename(old.join(name), directory.join(name)).unwrap();
    }
    fs::remove_dir_all(old).unwrap();
}

fn push_durably(cluster: &Cluster, bench: &Bench, bytes: &[u8], wait: &str) -> String {
    let region = format!("state={}", bench.write("state", bytes).display());
    let push = ["push", "files", "--region", &region, "--wait", wait];
    cluster.wait("a push", || cluster.at(0, &push))["snapshot"].as_str().unwrap().to_owned()
}

/// Regression: the files were restored, but no node reported them as durable because they had no primary.
#[test]
fn a_node_reinstalled_from_its_backup_recovers_its_snapshots() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    let bytes = noise(1, 300_000);
    let snapshot = push_durably(&cluster, &bench, &bytes, "durable");
    cluster.kill(0);
    reinstall(&cluster, 0, None);
    cluster.spawn(0);
    cluster.wait("the snapshot", || {
        let log = cluster.at(0, &["log", "files"])?;
        log.as_array()?
            .iter()
            .any(|one| one["id"] == snapshot.as_str() && one["durable"] == true)
            .then_some(())
    });
    let out = bench.path("out");
    cluster.at(0, &["gather", "files@latest", "--to", out.to_str().unwrap()]).unwrap();
    assert!(fs::read(out.join("state")).unwrap() == bytes);
}

/// Only one disk and its node's backup survive.
#[test]
fn one_surviving_disk_restores_the_data() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    let bytes = noise(1, 300_000);
    push_durably(&cluster, &bench, &bytes, "2");
    (0..4).for_each(|node| cluster.kill(node));
    reinstall(&cluster, 3, Some("store"));
    cluster.spawn(3);
    let out = bench.path("out");
    let gather = ["gather", "files@latest", "--to", out.to_str().unwrap()];
    cluster.wait("a gather", || cluster.at(3, &gather));
    assert!(fs::read(out.join("state")).unwrap() == bytes);
}

/// Runs `snapctl recover` to make a node's directory, and returns the exit code and all output.
fn recover(cluster: &Cluster, node: u8, file: &Path, store: &Path) -> (Option<i32>, String) {
    recover_with(cluster, node, file, store, &[])
}

/// Like [`recover`], with further options.
pub(crate) fn recover_with(
    cluster: &Cluster,
    node: u8,
    file: &Path,
    store: &Path,
    options: &[&str],
) -> (Option<i32>, String) {
    let mut command = run_of(&cluster.programs[0]);
    command.args(["recover", "--yes", "--name", "phoenix", "--address", &cluster.address(node).to_string()]);
    command
        .args(options)
        .arg(file)
        .arg("--from")
        .arg(store)
        .arg("--dir")
        .arg(cluster.config(node.into()).parent().unwrap());
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

pub(crate) fn export(cluster: &Cluster, to: &Path) {
    cluster.try_at(0, &["key", "export", "--recovery", "--to", to.to_str().unwrap()]).unwrap();
    assert_eq!(fs::metadata(to).unwrap().permissions().mode() & 0o777, 0o600);
}

/// The file is older than the service and its key change, and the disk never had a secret. One copy of the
/// service's definition is damaged.
#[test]
fn a_recovery_file_and_a_storage_only_disk_bring_back_a_cluster_that_others_can_join() {
    let bench = Bench::new();
    let mut cluster = definitions::planned();
    let (file, foreign, disk) = (bench.path("recovery"), bench.path("foreign"), bench.path("old disk"));
    export(&cluster, &file);
    export(&Cluster::planned(1, &[]), &foreign);
    (0..3).for_each(|node| cluster.spawn(node));
    let id = create(&cluster, 0, &example(&bench));
    change_key(&cluster, 0, &[], STORAGE_ONLY);
    let counted = count_up_to(&cluster, 0, STORAGE_ONLY);
    let store = cluster.config(STORAGE_ONLY).with_file_name("store");
    assert_eq!(recover(&cluster, 0, &file, &store).0, Some(11), "its node is running");
    (0..3).for_each(|node| cluster.kill(node));
    fs::rename(store, &disk).unwrap();
    let homes = [0, 1, 2].map(|node| cluster.config(node).parent().unwrap().to_owned());
    homes.iter().for_each(|home| fs::remove_dir_all(home).unwrap());

    let is_first_copy = |file: &PathBuf| {
        let name = file.file_name().unwrap().to_str().unwrap();
        name.starts_with("counter.") && !name.ends_with(".copy")
    };
    let definition = files_below(&disk.join("definitions")).into_iter().find(is_first_copy).unwrap();
    fs::write(definition, "a bad sector").unwrap();

    let contents =
        || files_below(&disk).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>();
    let (before, text) = (contents(), fs::read_to_string(&file).unwrap());
    let truncated = bench.write("truncated", &text.as_bytes()[..text.len() / 2]);
    for (file, store, code) in
        [(&foreign, &disk, 14), (&truncated, &disk, 2), (&file, &bench.path("none"), 10)]
    {
        let (found, output) = recover(&cluster, 1, file, store);
        assert!(found == Some(code) && output.contains("hint") && !homes[1].exists(), "{output}");
    }
    fs::write(&file, format!("\u{feff}  {}", text.trim_end().replace('\n', "\r\n"))).unwrap();
    let (code, output) = recover(&cluster, 1, &file, &disk);
    assert!(code == Some(0) && output.contains("WAITS: run `sudo snapctl allow command-driver`"), "{output}");
    assert!(contents() == before, "the surviving disk was changed");
    cluster.allow(1, &["command-driver"]);
    cluster.spawn(1);
    let (count, same) = cluster.wait("a response after the recovery", || cluster.ask(1, "/peek"));
    assert!(same == id && count >= counted, "{same} counts {count}, but {id} had {counted}");

    let token = cluster.try_at(1, &["invite"]).unwrap()["token"].as_str().unwrap().to_owned();
    let (token, address) = (format!("\u{feff}{token}\r\n"), cluster.address(0).to_string());
    let joined = snapctl()
        .args(["join", &token, "--name", "new", "--address", &address, "--dir"])
        .arg(&homes[0])
        .output()
        .unwrap();
    assert!(joined.status.success(), "{}", String::from_utf8_lossy(&joined.stderr));
    cluster.allow(0, &["command-driver"]);
    cluster.spawn(0);
    let counted = count_up_to(&cluster, 1, 0);
    cluster.wait("a handover", || cluster.at(1, &["move", "counter", "new"]));
    cluster.kill(1);
    let (count, same) = cluster.wait("a response from the new node", || cluster.ask(0, "/peek"));
    assert!(same == id && count >= counted, "{same} counts {count}, but {id} had {counted}");
}

#[test]
fn a_configured_service_with_its_own_secret_is_recovered_in_place() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(1, &[]);
    add_to(&cluster, PROGRAM.as_ref(), &example(&bench), &["--tolerance", "0"]);
    cluster.try_at(0, &["key", "change", "counter"]).unwrap();
    export(&cluster, &bench.path("recovery"));
    cluster.spawn(0);
    let (_, id) = cluster.wait("the first response", || cluster.ask(0, "/count"));
    let counted = count_up_to(&cluster, 0, 0);
    cluster.kill(0);
    for lost in ["config.toml", "counter.secret"] {
        fs::remove_file(cluster.config(0).with_file_name(lost)).unwrap();
    }
    let (code, output) = recover(&cluster, 0, &bench.path("recovery"), cluster.config(0).parent().unwrap());
    assert_eq!(code, Some(0), "{output}");
    cluster.spawn(0);
    let (count, same) = cluster.wait("a response after the recovery", || cluster.ask(0, "/peek"));
    assert!(same == id && count >= counted, "{same} counts {count}, but {id} had {counted}");
}
