//! The nodes' files of a cluster whose database guest has booted. An emulated boot takes minutes, so the tests share
//! one, and resume it as after a power failure.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;
use sustain_testkit::process::output;

use super::service::{DNS, HTTP, NAME, NODES, POSTGRES, SMTP, SSH, Service};
use crate::cluster::Cluster;
use crate::faults::workload::{copy_database_disk, database_disk};
use crate::support::PROGRAM;

/// The files that make a node what it is. Its roster is not among them, because that has its address.
const FILES: [&str; 4] = ["node.key", "node.format", "cluster.secret", "store"];

/// Gives planned nodes the identities and the stores of the saved cluster. The first caller boots and saves it.
pub(super) fn load(cluster: &Cluster) {
    let saved = Path::new(env!("CARGO_TARGET_TMPDIR")).join("database-boot");
    let lock = File::create(saved.with_extension("lock")).unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();
    let modified = |path: &Path| fs::metadata(path).unwrap().modified().unwrap();
    let inputs = format!("{:?}", [modified(PROGRAM.as_ref()), modified(&database_disk())]);
    let stamp = saved.join("inputs");
    if fs::read_to_string(&stamp).ok().as_ref() != Some(&inputs) {
        save(&saved);
        fs::write(stamp, inputs).unwrap();
    }
    let read = |path: &Path| fs::read_to_string(path).unwrap().parse::<toml::Table>().unwrap();
    let saved_config = read(&saved.join("config.toml"));
    for node in 0..NODES {
        copy_files(&saved.join(node.to_string()), &directory_of(cluster, node));
        let mut config = read(&cluster.config(node));
        for member in 0..NODES {
            config["nodes"][member]["id"] = saved_config["nodes"][member]["id"].clone();
        }
        fs::write(cluster.config(node), config.to_string()).unwrap();
    }
}

fn save(saved: &Path) {
    if saved.exists() {
        fs::remove_dir_all(saved).unwrap();
    }
    // Snapshots would slow the boot. The service is asynchronous, because the copy of a log does not vote.
    let mut service = boot(&["--interval", "1h"]);
    service.run(&["service", "set", NAME, "--interval", "5s"]);
    service.wait_until_protected();
    (0..NODES).for_each(|node| service.signal(node, Signal::KILL));
    for node in 0..NODES {
        service.kill(node);
        copy_files(&directory_of(&service, node), &saved.join(node.to_string()));
    }
    fs::copy(service.config(0), saved.join("config.toml")).unwrap();
}

/// Boots the database guest on loopback, with these options of `service create`.
pub(super) fn boot(options: &[&str]) -> Service {
    let mut service = Service::on_loopback();
    (0..NODES).for_each(|node| service.start(node));
    let disk = copy_database_disk(service.directory());
    let mut usual = vec![format!("--disk={}", disk.display()), format!("--forward={DNS}:53/udp")];
    for (host, guest) in [(HTTP, 80), (SSH, 22), (SMTP, 25), (DNS, 53), (POSTGRES, 5432)] {
        usual.push(format!("--forward={host}:{guest}"));
    }
    let usual: Vec<&str> = usual.iter().map(String::as_str).collect();
    service.create_service(0, NAME, &[&usual, options].concat());
    service.wait_for_servers();
    service
}

fn directory_of(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.config(node).parent().unwrap().to_owned()
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    output(Command::new("cp").arg("--archive").args(FILES.map(|file| from.join(file))).arg(to)).unwrap();
}
