//! The refusals of `snapctl service add` and `check`, and port assignment for nodes that share a machine.

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::service::{disk, run};
use crate::support::{Bench, snapctl};
use crate::usage::fails;

/// Creates a cluster whose nodes have these addresses.
fn cluster(bench: &Bench, name: &str, addresses: [&str; 3]) -> Vec<String> {
    let dir = bench.path(name);
    let mut init = snapctl();
    init.args(["init", "--cluster", name, "--nodes", "3", "--dir"]).arg(&dir);
    for address in addresses {
        init.args(["--address", address]);
    }
    assert!(init.output().unwrap().status.success());
    let path = |node: usize| dir.join(format!("node-{node}/config.toml")).to_str().unwrap().to_owned();
    (1..=3).map(path).collect()
}

/// Creates a cluster whose nodes share one address, which no other test uses.
fn shared(bench: &Bench) -> Vec<String> {
    let dir = bench.path("shared");
    let arguments = ["init", "--cluster", "shared", "--nodes", "3", "--dir", dir.to_str().unwrap()];
    assert!(snapctl().args(arguments).output().unwrap().status.success());
    let path = |node: usize| dir.join(format!("node-{node}/config.toml")).to_str().unwrap().to_owned();
    let paths: Vec<String> = (1..=3).map(path).collect();
    for path in &paths {
        let text = fs::read_to_string(path).unwrap().replace("127.0.0.1:", "127.9.2.1:");
        fs::write(path, text).unwrap();
    }
    paths
}

fn listens(config: &str) -> Vec<String> {
    let text = fs::read_to_string(config).unwrap();
    let lines = text.lines().filter_map(|line| line.strip_prefix("listen = "));
    lines.map(|listen| listen.trim_matches('"').to_owned()).collect()
}

/// Regression: `check` accepted what `add` refused, because it did not validate the resulting configuration.
#[test]
fn check_refuses_what_add_refuses() {
    let bench = Bench::new();
    let (configs, disk) = (cluster(&bench, "home", ["127.9.3.1", "127.9.3.2", "127.9.3.3"]), disk(&bench));
    for (wrong, expected) in [
        (["--first-server", "node-9", "--forward", "2525:25"], "`node-9` is not a node"),
        (["--interval", "1ms", "--forward", "2525:25"], "under 100 ms"),
        (["--forward", "2525:25", "--forward", "2525:26"], "same listen address"),
    ] {
        let refused = |command| {
            let mut arguments = vec!["service", command, "mail", "--disk", &disk, "--config", &configs[0]];
            arguments.extend(wrong);
            fails(&arguments, 1)
        };
        let (checked, added) = (refused("check"), refused("add"));
        assert!(checked.contains(expected), "{checked}");
        assert_eq!(checked, added);
    }
}

/// Regression: `add` reported problems but wrote the service anyway, with exit code 0.
#[test]
fn a_service_that_cannot_run_here_is_added_only_with_force() {
    let bench = Bench::new();
    let configs = cluster(&bench, "home", ["127.9.3.1", "127.9.3.2", "127.9.3.3"]);
    let before = fs::read_to_string(&configs[0]).unwrap();
    let kernel = bench.write("kernel", b"this is a text");
    let kernel = kernel.to_str().unwrap();
    let detour = format!("{}/../nosuch", bench.path("away").display());
    for (wrong, expected) in [
        (["--kernel", kernel, "--memory", "64M"], "not a Linux kernel for x86"),
        (["--kernel", kernel, "--memory", "512T"], "memory of 512.0 TiB is invalid"),
        (["--command-dir", &detour, "--memory", "64M"], "nosuch/start"),
    ] {
        let mut arguments = vec!["service", "add", "mail", "--forward", "2525:25", "--config", &configs[0]];
        arguments.extend(wrong);
        let reported = fails(&arguments, 1);
        assert!(
            reported.contains(expected) && reported.contains("hint: ") && reported.contains("--force"),
            "{reported}"
        );
        assert_eq!(fs::read_to_string(&configs[0]).unwrap(), before, "a refusal changes nothing");
    }
    let mut arguments = vec!["service", "add", "mail", "--forward", "2525:25", "--config", &configs[0]];
    arguments.extend(["--force", "--command-dir", &detour]);
    let (code, reported, errors) = run(&arguments);
    assert_eq!(code, Some(3), "{errors}");
    assert!(reported.contains("problem: ") && reported.contains("added to "), "{reported}");
    let text = fs::read_to_string(&configs[0]).unwrap();
    let directory =
        format!("folder = \"{}\"", bench.folder.path().canonicalize().unwrap().join("nosuch").display());
    assert!(text.contains(&directory) && !text.contains(".."), "paths must be normalised: {text}");
}

#[test]
fn commands_name_an_image_that_qemu_may_write_to() {
    const IN_USE: &str = "disk.qcow2 is in use by a running VM";
    let bench = Bench::new();
    let cluster = Cluster::start(1, &[]);
    cluster.wait("the node", || cluster.admin(0, "/v1/status").ok());
    let config = cluster.config(0).to_str().unwrap().to_owned();
    let image = disk(&bench);
    let service = |verb| ["service", verb, "web", "--disk", &image, "--accel", "tcg", "--config", &config];
    let store = format!("--store={}", bench.path("store").display());
    let region = format!("--region=disk0={image}");
    let push = [&store, "push", "files", &region];
    let warns = |arguments: &[&str]| {
        let (code, reported, errors) = run(arguments);
        assert_eq!(code, Some(0), "{reported}{errors}");
        (reported + &errors).contains(IN_USE)
    };

    // qemu-io takes the locks of a VM before it prompts, and exits when its input closes.
    let mut writer =
        Command::new("qemu-io").arg(&image).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let reported = fails(&service("create"), 2);
    assert!(reported.contains(IN_USE), "{reported}");
    assert!(warns(&service("check")));
    assert!(warns(&service("add")));
    assert!(warns(&push));
    writer.wait().unwrap();
    assert!(!warns(&push));
}

/// Configurations are often written on one machine and copied to others.
#[test]
fn host_checks_are_skipped_for_nodes_on_other_machines() {
    let bench = Bench::new();
    // No machine has these addresses, which RFC 1112 reserves.
    let configs = cluster(&bench, "far", ["240.0.0.1", "240.0.0.2", "240.0.0.3"]);
    let mut arguments = vec!["service", "add", "mail", "--command-dir", "/nosuch", "--forward", "2525:25"];
    arguments.push("--client-addresses=hidden");
    configs.iter().for_each(|config| arguments.extend(["--config", config]));
    let (code, reported, errors) = run(&arguments);
    assert_eq!(code, Some(0), "{errors}");
    assert!(reported.contains("warning: the address of node-1 belongs to another machine"), "{reported}");
    assert_eq!(listens(&configs[2]), ["240.0.0.3:2525"]);
}

/// Regression: ports were assigned in the order of `--config`, and collisions appeared only when the nodes started.
#[test]
fn nodes_of_one_machine_share_its_ports() {
    let bench = Bench::new();
    let (configs, programs) = (shared(&bench), example(&bench));
    let programs = programs.to_str().unwrap();
    let add = |name: &'static str, ports: [&'static str; 2], configs: &[&str]| {
        let mut arguments = vec!["service".to_owned(), "add".to_owned(), name.to_owned()];
        arguments.extend(["--client-addresses=hidden", "--command-dir", programs].map(str::to_owned));
        ports.iter().for_each(|port| arguments.extend(["--forward".to_owned(), (*port).to_owned()]));
        configs.iter().for_each(|config| arguments.extend(["--config".to_owned(), (*config).to_owned()]));
        run(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let [one, two, three] = [0, 1, 2].map(|node: usize| configs[node].as_str());
    let (code, _, errors) = add("web", ["8080:80", "8081:143"], &[one, two]);
    assert_eq!(code, Some(1));
    assert!(
        errors.contains("node-1 (service web, 127.9.2.1:8081) and node-2 (service web, 127.9.2.1:8081)")
            && errors.contains("hint: nodes that share an address"),
        "{errors}"
    );

    let (code, reported, errors) = add("web", ["8080:80", "8090:143"], &[three, one]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(reported.contains("of node node-3: 127.9.2.1:8082 to 80, 127.9.2.1:8092 to 143"), "{reported}");
    assert_eq!(
        listens(one),
        ["127.9.2.1:8080", "127.9.2.1:8090"],
        "the offset must be the node's position in the cluster"
    );

    let (code, _, errors) = add("blog", ["8091:80", "9000:81"], &[two, one]);
    assert_eq!(code, Some(0), "node-3's configuration was not given: {errors}");
    let (code, _, errors) = add("news", ["8089:80", "9100:81"], &[two, one]);
    assert!(
        code == Some(1) && errors.contains("service web"),
        "ports must be checked against existing services: {errors}"
    );
}

#[test]
fn duplicate_configurations_and_mixed_clusters_are_refused() {
    let bench = Bench::new();
    let (home, other) = (
        cluster(&bench, "home", ["127.9.3.1", "127.9.3.2", "127.9.3.3"]),
        cluster(&bench, "other", ["127.9.3.1", "127.9.3.2", "127.9.3.3"]),
    );
    let image = disk(&bench);
    let add = ["service", "add", "mail", "--disk", &image, "--forward", "2525:25", "--config", &home[0]];
    let again: PathBuf = bench.path("home/node-2/../node-1/config.toml");
    let reported = fails(&[&add[..], &["--config", again.to_str().unwrap()]].concat(), 2);
    assert!(reported.contains("is given twice") && reported.contains("hint: "), "{reported}");
    let reported = fails(&[&add[..], &["--config", &other[1]]].concat(), 1);
    assert!(reported.contains("belong to different clusters") && reported.contains("hint: "), "{reported}");
}

/// Regression: the service was added, but no node could start it because its snapshots were not of a VM.
#[test]
fn a_vm_is_not_added_under_the_name_of_pushed_files() {
    let (bench, cluster) = (Bench::new(), Cluster::start(1, &[]));
    let region = format!("ram={}", bench.write("ram", b"a state").display());
    cluster.wait("a push", || cluster.at(0, &["push", "notes", "--region", &region]));
    let (config, disk) = (cluster.config(0).to_str().unwrap().to_owned(), disk(&bench));
    let add = |name| ["service", "add", name, "--disk", &disk, "--accel", "tcg", "--config", &config];
    let reported = fails(&add("notes"), 1);
    assert!(reported.contains("files were pushed under this name (snapshot 1, of ram)"), "{reported}");
    assert!(reported.contains("hint: ") && reported.contains("another name"), "{reported}");
    let (code, _, errors) = run(&add("mail"));
    assert_eq!(code, Some(0), "{errors}");
}
