//! The console, the agent and the disk of a real VM, through a failover.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use sustain_proto::human::command_line;

use super::{Watched, assert_fails, at, succeeds, text, with_input};
use crate::cluster::Cluster;
use crate::guest_disk_failover::image;
use crate::support::{Bench, PROGRAM, guest, noise, run_of};

fn shell(cluster: &Cluster, node: usize, script: &str) -> Command {
    at(cluster, node, &["exec", "web", "--timeout", "5m", "--", "sh", "-c", script])
}

/// Attaches to the console in a pseudo-terminal, and reports whether its settings are the same afterwards.
fn attach(cluster: &Cluster, node: usize) -> Watched {
    let config = cluster.config(node);
    let console = command_line([PROGRAM, "console", "web", "--config", config.to_str().unwrap()]);
    let script =
        format!(r#"before=$(stty -g); {console} && [ "$(stty -g)" = "$before" ] && echo terminal restored"#);
    let mut command = run_of("script".as_ref());
    command.env("SHELL", "/bin/sh").args(["--quiet", "--return", "--command", &script, "/dev/null"]);
    let attached = Watched::start(command.stdin(Stdio::piped()));
    attached.wait_for("Ctrl-] detaches");
    attached
}

/// Creates a service of the test guest with this disk in the default mode, and waits until it has booted.
fn create(cluster: &Cluster, name: &str, disk: &Path) {
    let (kernel, initramfs) = (guest().join("vmlinuz"), guest().join("initramfs.cpio.gz"));
    let [disk, kernel, initramfs] = [disk, &kernel, &initramfs].map(|path| path.to_str().unwrap());
    cluster.wait_for_peers(0);
    let options = ["--memory", "128M", "--disk", disk, "--kernel", kernel, "--initramfs", initramfs];
    let created = succeeds(at(cluster, 0, &["service", "create", name]).args(options));
    assert!(created.contains("durability is sync (the default"), "{created}");
    wait_for_agent(cluster, 0, name);
}

fn wait_for_agent(cluster: &Cluster, node: usize, name: &str) {
    let answers = || at(cluster, node, &["exec", name, "--", "true"]).output().unwrap().status.success();
    cluster.wait("the agent", || answers().then_some(()));
}

#[test]
#[ignore = "make test-vm runs it"]
fn guest_console_exec_and_export_follow_a_failover() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(3, &[]);
    create(&cluster, "web", &image(&bench));
    let primary = cluster.server(None);
    let node = (primary + 1) % 3;

    let data = noise(1, 60_000);
    let output = with_input(&mut shell(&cluster, node, "tee /data/file; sync; echo oops >&2; exit 3"), &data);
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(3), "oops\n".to_owned()));
    assert!(output.stdout == data);
    let copied = at(&cluster, node, &["cp", "web@latest:/file", "-"]).output().unwrap();
    assert!(copied.stdout == data, "{}", text(&copied.stderr));

    let status = succeeds(&mut at(&cluster, primary, &["status", "--verbose"]));
    assert!(status.contains("\nweb (sync, running)\n"), "{status}");
    assert!(status.contains("\n  log at entry") && status.contains("\n  voters: node-"), "{status}");

    // The terminal is raw, so Ctrl-C reaches the guest's shell.
    let mut console = attach(&cluster, node);
    console.send("unfinished\x03");
    console.wait_for("^C");
    console.send("kept=memory; printf '\\033]0;title\\007sum %s\\n' $((6 * 7))\r");
    console.wait_for("sum 42");
    let log = succeeds(&mut at(&cluster, primary, &["console", "web", "--log"]));
    assert!(log.contains("\nsum 42\n") && !log.contains(['\x1b', '\r']), "{log}");

    let mut lost =
        Watched::start(&mut shell(&cluster, node, "echo ran >>/runs; echo started; exec sleep 600"));
    lost.wait_for("started");
    cluster.wait_for_durability(primary);
    cluster.kill_with_vm(primary);
    assert_eq!(lost.exit_code(), Some(12));
    console.wait_for("reconnected to web");
    console.send("echo \"still in $kept\"\r");
    console.wait_for("still in memory");
    assert_eq!(console.text().matches("sum 42").count(), 1, "the history was repeated");
    console.send("\x1d");
    console.wait_for("terminal restored");
    let has_orphan = || succeeds(&mut at(&cluster, node, &["exec", "web", "--", "ps"])).contains("sleep 600");
    cluster.wait("the orphan's end", || (!has_orphan()).then_some(()));
    assert_eq!(succeeds(&mut shell(&cluster, node, "cat /runs")), "ran\n");

    let (qcow2, raw, file) = (bench.path("export.qcow2"), bench.path("export.raw"), bench.path("file"));
    succeeds(at(&cluster, node, &["export", "web", "--to"]).arg(&qcow2));
    succeeds(Command::new("qemu-img").arg("check").arg(&qcow2));
    succeeds(Command::new("qemu-img").args(["convert", "-f", "qcow2"]).arg(&qcow2).arg(&raw));
    // The file system was mounted, so its journal must be replayed.
    Command::new("/usr/sbin/e2fsck").args(["-p", "-E", "journal_only"]).arg(&raw).output().unwrap();
    succeeds(
        Command::new("/usr/sbin/debugfs").arg("-R").arg(format!("dump /file {}", file.display())).arg(&raw),
    );
    assert!(fs::read(file).unwrap() == data);

    // Piped input is typed. This removes the agent.
    let mut piped = Watched::start(at(&cluster, node, &["console", "web"]).stdin(Stdio::piped()));
    piped.send("killall qemu-ga; while pidof qemu-ga; do sleep 0.1; done; echo agent $((1 - 1))\n");
    piped.wait_for("agent 0");
    drop(piped.child.stdin.take());
    assert_fails(&mut shell(&cluster, node, ":"), 1, "install and start qemu-guest-agent");
    assert_eq!(piped.exit_code(), Some(0));
}

#[test]
#[ignore = "boots three times; make test-long runs it"]
fn long_guest_console_survives_a_stop_and_a_move_and_an_export_boots() {
    let bench = Bench::new();
    let cluster = Cluster::start(3, &[]);
    create(&cluster, "web", &image(&bench));
    let target = (cluster.server(None) + 1) % 3;
    succeeds(&mut shell(&cluster, target, "echo written >/data/file"));
    let mut console = attach(&cluster, target);

    succeeds(&mut at(&cluster, target, &["service", "stop", "web", "--yes"]));
    console.wait_for("web is powered off");
    assert_fails(&mut shell(&cluster, target, ":"), 1, "snapctl service start web");
    let exported = bench.path("web.qcow2");
    succeeds(at(&cluster, target, &["export", "web", "--to"]).arg(&exported));
    succeeds(&mut at(&cluster, target, &["service", "start", "web"]));
    console.wait_for("web is powered on");
    wait_for_agent(&cluster, target, "web");

    let name = format!("node-{}", target + 1);
    cluster.wait("a move", || cluster.at(target, &["move", "web", &name]));
    console.wait_for(&format!("reconnected to web on {name}"));
    console.send("echo moved $((6 * 7))\r");
    console.wait_for("moved 42");

    create(&cluster, "copy", &exported);
    assert_eq!(
        succeeds(&mut at(&cluster, target, &["exec", "copy", "--", "cat", "/data/file"])),
        "written\n"
    );
}
