//! `snapctl service`: its reports, the configuration that it writes, and its refusals.

mod defaults;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::command_failover::example;
use crate::support::{Bench, snapctl};
use crate::usage::fails;

/// Creates the configurations of three nodes on this machine.
fn planned(bench: &Bench) -> Vec<PathBuf> {
    let dir = bench.path("cluster");
    let mut init = snapctl();
    // No other test uses these addresses, and nothing listens on them.
    init.args([
        "init",
        "--cluster",
        "home",
        "--nodes",
        "3",
        "--address",
        "127.9.1.1",
        "--address",
        "127.9.1.2",
    ]);
    init.args(["--address", "127.9.1.3", "--dir"]).arg(&dir);
    assert!(init.output().unwrap().status.success());
    (1..=3).map(|node| dir.join(format!("node-{node}/config.toml"))).collect()
}

pub(crate) fn run(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = snapctl().args(arguments).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

pub(crate) fn disk(bench: &Bench) -> String {
    let path = bench.path("disk.qcow2").to_str().unwrap().to_owned();
    let arguments = ["create", "-q", "-f", "qcow2", &path, "64M"];
    assert!(Command::new("qemu-img").args(arguments).status().unwrap().success());
    path
}

#[test]
fn a_disk_image_is_added_as_a_service_and_removed() {
    let bench = Bench::new();
    let (configs, disk) = (planned(&bench), disk(&bench));
    let before: Vec<String> = configs.iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    let paths: Vec<&str> = configs.iter().map(|path| path.to_str().unwrap()).collect();
    let definition =
        ["mail", "--disk", &disk, "--memory", "512M", "--forward", "2525:25", "--forward", "1110:110"];

    let mut add = vec!["service", "add"];
    add.extend(definition);
    add.extend([
        "--durability=async",
        "--client-addresses=hidden",
        "--accel",
        "tcg",
        "--config",
        paths[0],
        "--config",
        paths[1],
    ]);
    let (code, reported, errors) = run(&add);
    assert_eq!(code, Some(0), "{errors}");
    for line in [
        "type             1: it works with part of its data and tolerates delays",
        "warning: it has no merge helper (`--merge-helper`): after a partition, the branch that had client traffic",
        "warning: all clients appear to the service to come from one local address",
        "survives         the loss of its primary and 1 more; 3 nodes needed, 3 configured",
        "memory           736.0 MiB on the primary",
        "disk             64.0 MiB for the guest",
        "the changes of one interval; measure them",
        "127.9.1.1:2525 to 25 in the guest: free",
        "of node node-2",
        "run the same command on node-3, with --first-server node-1",
        "restart the node",
    ] {
        assert!(reported.contains(line), "{line}\n{reported}");
    }
    let text = fs::read_to_string(&configs[1]).unwrap();
    assert!(text.starts_with(&before[1]), "the existing configuration must be kept:\n{text}");
    assert!(text.contains("listen = \"127.9.1.2:2525\""), "each node has its own address:\n{text}");
    assert_eq!(fs::read_to_string(&configs[2]).unwrap(), before[2]);

    let reported = fails(&add, 1);
    assert!(
        reported.contains("already has a service mail") && reported.contains("hint: `snapctl service rm`"),
        "{reported}"
    );
    let (_, listed, _) = run(&["--json", "service", "ls", "--config", paths[0]]);
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(listed[0]["forwards"][1]["guest-port"], 110);
    assert_eq!(listed[0]["disk"], disk.as_str());
    assert!(listed[0]["role"].is_null(), "no daemon runs");
    let (_, listed, _) = run(&["service", "ls", "--config", paths[0]]);
    assert!(listed.contains("mail     1     async       qemu"), "{listed}");

    // A missing file is reported once, although two checks find it.
    fs::remove_file(&disk).unwrap();
    let (code, checked, _) = run(&["--json", "service", "check", "mail", "--config", paths[0]]);
    let checked: Value = serde_json::from_str(&checked).unwrap();
    let problems = checked[0]["problems"].as_array().unwrap();
    assert_eq!((code, problems.len()), (Some(1), 1), "{problems:?}");
    assert!(problems[0].as_str().unwrap().contains("cannot read the disk image"), "{problems:?}");

    let (code, reported, errors) =
        run(&["service", "rm", "mail", "--config", paths[0], "--config", paths[1]]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(reported.contains("its snapshots stay in"), "{reported}");
    let reported = fails(&["service", "rm", "mail", "--config", paths[0]], 10);
    assert!(reported.contains("hint: `snapctl service ls`"), "{reported}");
}

#[test]
fn a_synchronous_service_is_written_with_its_interval_and_without_advice_on_merging() {
    let bench = Bench::new();
    let (configs, disk) = (planned(&bench), disk(&bench));
    let path = configs[0].to_str().unwrap();
    let add = ["service", "add", "db", "--disk", &disk, "--accel", "tcg", "--durability", "sync"];
    let (code, reported, errors) = run(&[&add[..], &["--config", path]].concat());
    assert_eq!(code, Some(0), "{errors}");
    assert!(reported.contains("sync: replies wait for replication"), "{reported}");
    assert!(!reported.contains("merge") && !reported.contains("of work"), "{reported}");
    let listed: Value = serde_json::from_str(&run(&["--json", "service", "ls", "--config", path]).1).unwrap();
    assert_eq!(listed[0]["durability"], "sync");
    assert_eq!(listed[0]["settings"]["config"]["interval"], "5s");

    let text = fs::read_to_string(path).unwrap();
    for (old, new, reason) in [
        ("type = 1", "type = 0", "a service of type 0"),
        ("type = 1", "minority-takeover = true", "minority-takeover lets"),
        ("cpus = 1", "cold-boot = true", "cold-boot discards"),
    ] {
        fs::write(path, text.replace(old, new)).unwrap();
        let (code, _, errors) = run(&["service", "ls", "--config", path]);
        assert!(
            code != Some(0) && errors.contains(&format!("durability cannot be sync: {reason}")),
            "{errors}"
        );
    }
}

#[test]
fn synchronous_mode_is_refused_with_the_reason() {
    let bench = Bench::new();
    let configs = planned(&bench);
    let add = ["service", "add", "db", "--durability", "sync", "--config", configs[0].to_str().unwrap()];
    for (options, reason) in [
        (&["--command-dir", "/programs"][..], "the command driver"),
        (&["--kernel", "/vmlinuz", "--merge-helper", "/merge"], "a merge helper"),
        (&["--kernel", "/vmlinuz", "--type", "0"], "a service of type 0"),
    ] {
        let reported = fails(&[&add[..], options].concat(), 2);
        assert!(reported.contains(&format!("cannot be sync: {reason}")), "{reported}");
    }
    assert!(
        fails(&["service", "add", "db", "--durability", "strict"], 2)
            .contains("expected sync, disk or async")
    );
    assert!(fails(&["demo", "--no-vm", "--durability", "sync"], 2).contains("needs a VM"));
}

#[test]
fn a_check_explains_without_changing_anything_and_fails_where_the_service_could_not_run() {
    let bench = Bench::new();
    let (configs, programs) = (planned(&bench), example(&bench));
    let path = configs[0].to_str().unwrap();
    let before = fs::read_to_string(path).unwrap();
    let check = |more: &[&str]| {
        let mut arguments = vec!["--json", "service", "check", "--client-addresses=hidden", "--config", path];
        arguments.extend(more);
        let (code, reported, errors) = run(&arguments);
        (code, serde_json::from_str::<Value>(&reported).unwrap_or_else(|_| panic!("{reported}{errors}")))
    };
    let programs = programs.to_str().unwrap();
    let (code, found) =
        check(&["wiki", "--command-dir", programs, "--forward", "8080:80", "--tolerance", "3"]);
    assert_eq!(code, Some(0), "{found}");
    assert_eq!(found[0]["host"]["qemu_version"], "example server, snapshots by tar");
    let warnings = found[0]["warnings"].to_string();
    assert!(warnings.contains("no merge helper") && warnings.contains("snapctl resolve"), "{found}");
    assert!(warnings.contains("open relay"), "{found}");
    assert!(warnings.contains("need 5 nodes, there are 3"), "{found}");

    let merged = ["wiki", "--command-dir", programs, "--forward", "8080:80", "--merge-helper", "merge"];
    let (code, found) = check(&merged);
    assert_eq!(code, Some(0), "{found}");
    assert!(!found[0]["warnings"].to_string().contains("helper"), "{found}");
    fs::remove_file(Path::new(programs).join("run-in-guest")).unwrap();
    let (code, found) = check(&merged);
    assert_eq!(code, Some(1), "{found}");
    assert!(found[0]["problems"].to_string().contains("the helper merge cannot run"), "{found}");

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let forward = format!("{}:80", taken.local_addr().unwrap());
    let (code, found) = check(&["wiki", "--command-dir", "/nowhere", "--forward", &forward]);
    assert_eq!(code, Some(1));
    let problems: Vec<&str> =
        found[0]["problems"].as_array().unwrap().iter().map(|problem| problem.as_str().unwrap()).collect();
    assert!(problems[0].contains("/nowhere/start"), "{problems:?}");
    assert!(problems[1].contains("in use by another program"), "{problems:?}");
    assert_eq!(check(&[]).1, serde_json::json!([]), "nothing is configured");
    assert_eq!(fs::read_to_string(path).unwrap(), before);
}

#[test]
fn an_invalid_definition_is_refused_with_the_reason() {
    let bench = Bench::new();
    let configs = planned(&bench);
    let path = configs[0].to_str().unwrap();
    let before = fs::read_to_string(path).unwrap();
    let refused = |more: &[&str], code: i32| {
        let mut arguments = vec!["service", "add", "mail", "--config", path];
        arguments.extend(more);
        fails(&arguments, code)
    };
    let image = disk(&bench);
    let reported = refused(&["--disk", &image, "--type", "cannot"], 2);
    assert!(reported.contains("one side would answer wrongly"), "{reported}");
    assert!(refused(&["--disk", &image, "--type", "4"], 2).contains("there is no type 4"));
    let reported = refused(&["--forward", "25"], 2);
    assert!(reported.contains("hint: name a disk image with --disk"), "{reported}");
    assert!(refused(&["--disk", "/nowhere/disk"], 1).contains("/nowhere/disk"));
    assert!(refused(&["--disk", &image, "--forward", "25:0"], 2).contains("PORT, HOST:GUEST"));
    assert!(refused(&["--disk", &image, "--command-dir", "x"], 2).contains("cannot be used with"));
    let reported = refused(&["--disk", &image, "--first-server", "moon"], 1);
    assert!(reported.contains("first-server `moon` is not a node"), "{reported}");
    let reported = refused(&["--disk", &image, "--forward", "25", "--forward", "25:26"], 1);
    assert!(reported.contains("same listen address"), "{reported}");
    assert!(refused(&["--disk", &image, "--interval", "1ms"], 1).contains("under 100 ms"));
    // An image with a backing file on the host.
    let backed = bench.path("backed").to_str().unwrap().to_owned();
    let arguments = ["create", "-q", "-f", "qcow2", "-b", "/etc/passwd", "-F", "raw", &backed, "1M"];
    assert!(Command::new("qemu-img").args(arguments).status().unwrap().success());
    let reported = refused(&["--disk", &backed], 1);
    assert!(
        reported.contains("its guest would read that file") && reported.contains("`qemu-img convert"),
        "{reported}"
    );
    assert_eq!(fs::read_to_string(path).unwrap(), before, "a refusal changes nothing");

    let second = configs[1].to_str().unwrap();
    let reported = fails(&["service", "ls", "--config", path, "--config", second], 2);
    assert!(reported.contains("several configurations"), "{reported}");
    assert_eq!(fails(&["service", "check", "mail", "--config", path], 10).lines().count(), 2);
}

/// A stopped or hung daemon looks like a socket that accepts connections and never responds.
#[test]
fn requests_to_an_unresponsive_daemon_time_out() {
    let bench = Bench::new();
    let configs = planned(&bench);
    let (path, disk) = (configs[0].to_str().unwrap(), disk(&bench));
    let add = ["service", "add", "mail", "--disk", &disk, "--forward", "2525:25", "--config", path];
    assert_eq!(run(&add).0, Some(0));
    let _silent = std::os::unix::net::UnixListener::bind(configs[0].with_file_name("admin.sock")).unwrap();
    std::thread::scope(|scope| {
        let on = |words: &'static [&'static str]| {
            scope.spawn(move || {
                let began = std::time::Instant::now();
                let mut arguments = words.to_vec();
                arguments.extend(["--config", path]);
                let result = run(&arguments);
                assert!(began.elapsed().as_secs() < 60, "{words:?} waited for the daemon");
                result
            })
        };
        let (list, check) = (on(&["service", "ls"]), on(&["service", "check"]));
        let (remove, status) = (on(&["service", "rm", "mail"]), on(&["status"]));
        for explained in [list, check] {
            let (code, reported, errors) = explained.join().unwrap();
            assert!(code == Some(0) && reported.contains("mail"), "{reported}{errors}");
            assert!(
                errors.contains("warning: the daemon on") && errors.contains("did not respond"),
                "{errors}"
            );
        }
        for refused in [remove, status] {
            let (code, reported, errors) = refused.join().unwrap();
            assert_eq!(code, Some(12), "{reported}{errors}");
            assert!(errors.contains("did not respond") && errors.contains("hint: "), "{errors}");
        }
    });
    let (code, _, errors) = run(&["service", "rm", "mail", "--force", "--config", path]);
    assert_eq!(code, Some(0), "{errors}");
}

/// Regression: a service could get its own secret only by editing every configuration.
#[test]
fn a_service_is_added_with_its_own_secret() {
    let bench = Bench::new();
    let (configs, programs) = (planned(&bench), example(&bench));
    let store = bench.store();
    bench.push("wiki", &[("ram", &bench.write("ram", b"x"))]);
    let secret = bench.path("wiki.secret");
    let secret = secret.to_str().unwrap();
    let add = |more: &[&str]| {
        let definition = ["service", "add", "wiki", "--command-dir", programs.to_str().unwrap()];
        run(&[&definition[..], &["--secret-file", secret, "--config", configs[0].to_str().unwrap()], more]
            .concat())
    };
    let (code, _, errors) = add(&[]);
    assert_eq!(code, Some(1), "{errors}");
    assert!(errors.contains("wiki.secret is not here") && errors.contains("copy it from a node"), "{errors}");
    let export = ["--store", store.to_str().unwrap(), "key", "export", "wiki", "--to", secret];
    assert_eq!(run(&export).0, Some(0));
    fs::set_permissions(secret, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
    let (_, _, errors) = add(&[]);
    assert!(errors.contains("mode 644") && errors.contains("chmod 600"), "{errors}");
    fs::set_permissions(secret, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let (code, reported, errors) = add(&[]);
    assert_eq!(code, Some(0), "{reported}{errors}");
    let text = fs::read_to_string(&configs[0]).unwrap();
    assert!(text.contains(&format!("secret-file = \"{secret}\"")), "{text}");
}

#[test]
fn udp_forwards_and_client_options_are_written_for_each_node_and_reported() {
    let bench = Bench::new();
    let (configs, disk) = (planned(&bench), bench.write("disk.raw", &[0; 4_096]));
    let [first, second] = [0, 1].map(|node| configs[node].display());
    let run = |line: String| run(&line.split(' ').collect::<Vec<_>>());
    let vm = format!("--disk {} --memory 64M --accel tcg", disk.display());
    let options = "--forward 5354:53 --forward 5354:53/udp --proxy-protocol 53 --client-addresses real";
    let (code, reported, errors) =
        run(format!("--config {first} service add dns {vm} {options} --max-connections 7 --config {second}"));
    assert_eq!(code, Some(0), "{errors}");
    assert!(!reported.contains("open relay"), "{reported}");
    for (config, address) in [(&first, "127.9.1.1:5354"), (&second, "127.9.1.2:5354")] {
        let (_, listed, _) = run(format!("service ls --config {config}"));
        assert!(listed.contains(&format!("{address} to 53 (PROXY), {address} to 53/udp")), "{listed}");
        let listed: Value =
            serde_json::from_str(&run(format!("service ls --json --config {config}")).1).unwrap();
        assert_eq!(listed[0]["udp_forwards"][0]["listen"], address);
        assert_eq!(
            (&listed[0]["client_addresses"], &listed[0]["max_connections"]),
            (&"real".into(), &7.into())
        );
    }

    let (code, _, errors) = run(format!("service add other {vm} --forward 5354/udp --config {first}"));
    assert!(code == Some(1) && errors.contains("service `dns` also listens"), "{errors}");
    let _taken = std::net::UdpSocket::bind("127.9.1.1:5354").unwrap();
    let (code, reported, _) = run(format!("service check --config {first}"));
    assert!(code == Some(1) && reported.contains("port 127.9.1.1:5354/udp: in use"), "{reported}");
}

#[test]
fn a_check_warns_when_the_files_differ_in_durability() {
    let bench = Bench::new();
    let (configs, kernel) = (planned(&bench), bench.write("kernel", b"never booted"));
    let paths: Vec<&str> = configs.iter().map(|path| path.to_str().unwrap()).collect();
    for (path, mode) in paths.iter().zip(["sync", "sync", "async"]) {
        let service = format!(
            "\n[[services]]\nname = 'db'\nfirst-server = 'node-1'\ndurability = '{mode}'\n\
             [services.vm]\nmemory = '128MiB'\nkernel = {kernel:?}\n"
        );
        fs::write(path, fs::read_to_string(path).unwrap() + &service).unwrap();
    }
    let (_, reported, errors) = run(&[
        "--json", "service", "check", "--config", paths[0], "--config", paths[1], "--config", paths[2],
    ]);
    let found: [Value; 3] = serde_json::from_str(&reported).unwrap_or_else(|_| panic!("{reported}{errors}"));
    let warnings = found.map(|node| node["warnings"].to_string());
    assert!(!warnings[..2].concat().contains("differs"), "{reported}");
    assert!(
        warnings[2].contains("differs from that on node-1: durability async instead of sync"),
        "{reported}"
    );
}
