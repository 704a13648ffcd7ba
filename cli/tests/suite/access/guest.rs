//! The console, the agent and the disk of a real VM, through a failover.

use std::fs;
use std::process::{Command, Stdio};

use sustain_proto::human::command_line;

use super::{Watched, assert_fails, at, succeeds, text, with_input};
use crate::cluster::Cluster;
use crate::guest_disk_failover::{add_service, image};
use crate::support::{Bench, PROGRAM, noise, run_of};

fn shell(cluster: &Cluster, node: usize, script: &str) -> Command {
    at(cluster, node, &["exec", "instant", "--", "sh", "-c", script])
}

/// Attaches to the console in a pseudo-terminal, and reports whether its settings are the same afterwards.
fn attach(cluster: &Cluster, node: usize) -> Watched {
    let config = cluster.config(node);
    let console = command_line([PROGRAM, "console", "instant", "--config", config.to_str().unwrap()]);
    let script =
        format!(r#"before=$(stty -g); {console} && [ "$(stty -g)" = "$before" ] && echo terminal restored"#);
    let mut command = run_of("script".as_ref());
    command.env("SHELL", "/bin/sh").args(["--quiet", "--return", "--command", &script, "/dev/null"]);
    let attached = Watched::start(command.stdin(Stdio::piped()));
    attached.wait_for("Ctrl-] detaches");
    attached
}

#[test]
fn guest_console_exec_and_export_follow_a_failover() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    add_service(&cluster, 3, &image(&bench));
    (0..3).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    let node = (primary + 1) % 3;
    let answers =
        |cluster: &Cluster| shell(cluster, node, ":").output().unwrap().status.success().then_some(());
    cluster.wait("the agent", || answers(&cluster));

    let data = noise(1, 150_000);
    let output = with_input(&mut shell(&cluster, node, "tee /data/file; sync; echo oops >&2; exit 3"), &data);
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(3), "oops\n".to_owned()));
    assert!(output.stdout == data);

    // The terminal is raw, so Ctrl-C reaches the guest's shell.
    let mut console = attach(&cluster, node);
    console.send("unfinished\x03");
    console.wait_for("^C");
    console.send("kept=memory; printf '\\033]0;title\\007sum %s\\n' $((6 * 7))\r");
    console.wait_for("sum 42");
    let log = succeeds(&mut at(&cluster, primary, &["console", "instant", "--log"]));
    assert!(log.contains("\nsum 42\n") && !log.contains(['\x1b', '\r']), "{log}");

    let mut lost =
        Watched::start(&mut shell(&cluster, node, "echo ran >>/runs; echo started; exec sleep 600"));
    lost.wait_for("started");
    cluster.wait_for_durability(primary);
    cluster.kill_with_vm(primary);
    assert_eq!(lost.exit_code(), Some(12));
    console.wait_for("reconnected to instant");
    cluster.wait("the successor", || answers(&cluster));
    console.send("echo \"still in $kept\"\r");
    console.wait_for("still in memory");
    console.send("\x1d");
    console.wait_for("terminal restored");
    let has_orphan =
        || succeeds(&mut at(&cluster, node, &["exec", "instant", "--", "ps"])).contains("sleep 600");
    cluster.wait("the orphan's end", || (!has_orphan()).then_some(()));
    assert_eq!(succeeds(&mut shell(&cluster, node, "cat /runs")), "ran\n");

    let (qcow2, raw, file) = (bench.path("export.qcow2"), bench.path("export.raw"), bench.path("file"));
    succeeds(at(&cluster, node, &["export", "instant", "--to"]).arg(&qcow2));
    succeeds(Command::new("qemu-img").arg("check").arg(&qcow2));
    succeeds(Command::new("qemu-img").args(["convert", "-f", "qcow2"]).arg(&qcow2).arg(&raw));
    // The file system was mounted, so its journal must be replayed.
    Command::new("/usr/sbin/e2fsck").args(["-p", "-E", "journal_only"]).arg(&raw).output().unwrap();
    succeeds(
        Command::new("/usr/sbin/debugfs").arg("-R").arg(format!("dump /file {}", file.display())).arg(&raw),
    );
    assert!(fs::read(file).unwrap() == data);

    // Piped input is typed. This removes the agent.
    let mut piped = Watched::start(at(&cluster, node, &["console", "instant"]).stdin(Stdio::piped()));
    piped.send("killall qemu-ga; while pidof qemu-ga; do sleep 0.1; done; echo agent $((1 - 1))\n");
    piped.wait_for("agent 0");
    drop(piped.child.stdin.take());
    assert_fails(&mut shell(&cluster, node, ":"), 1, "install and start qemu-guest-agent");
    assert_eq!(piped.exit_code(), Some(0));
}
