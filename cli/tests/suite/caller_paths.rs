//! Paths that mean one file to `snapctl` and another to the daemon.

use std::fs;
use std::process::{Command, Output};

use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::support::{PROGRAM, noise, set_environment};

/// A node with one snapshot of the file `disk`.
fn node() -> Cluster {
    let cluster = Cluster::start(1, &[]);
    cluster.wait("the node", || cluster.status(0));
    fs::write(cluster.directory().join("disk"), noise(0, 200_000)).unwrap();
    assert!(shell(&cluster, r#""$S" push s --region d=disk"#).status.success());
    cluster
}

/// Runs a script in the cluster's directory, with `snapctl` as `$S`.
fn shell(cluster: &Cluster, script: &str) -> Output {
    let mut command = Command::new("timeout");
    set_environment(&mut command);
    command.env("S", PROGRAM).env("SUSTAIN_CONFIG", cluster.config(0)).current_dir(cluster.directory());
    command.args(["60", "bash", "-ec", script]).output().unwrap()
}

fn assert_refused(cluster: &Cluster, script: &str, reason: &str) {
    let output = shell(cluster, script);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains(reason), "{script}: {output:?}");
    assert_eq!(cluster.at(0, &["log", "s"]).unwrap().as_array().unwrap().len(), 1, "{script}");
}

#[test]
fn a_push_at_a_node_reads_the_callers_descriptors_and_pipes() {
    let cluster = node();
    let scripts = [
        r#""$S" push s --region d=disk --changed d=<(echo 0 200000)"#,
        r#"echo 0 200000 | "$S" push s --region d=disk --changed d=/dev/stdin"#,
        r#"echo 0 200000 > list; ln -s /dev/stdin link; "$S" push s --region d=disk --changed d=link < list"#,
        r#"mkfifo fifo; echo 0 200000 > fifo & "$S" push s --region d=disk --changed d=fifo"#,
        r#""$S" push s --region d=/proc/self/cwd/disk"#,
        r#"exec 7< disk; rm disk; "$S" push s --region d=/dev/fd/7"#,
    ];
    for (seed, script) in (1..).zip(scripts) {
        let contents = noise(seed, 200_000);
        fs::write(cluster.directory().join("disk"), &contents).unwrap();
        let pushed = shell(&cluster, script);
        assert!(pushed.status.success(), "{script}: {pushed:?}");
        assert!(shell(&cluster, r#""$S" cat s@latest d"#).stdout == contents, "{script}: stale data");
    }
}

#[test]
fn paths_that_cannot_be_passed_on_are_refused() {
    let cluster = node();
    let shared = r#"echo 0 1 | "$S" push s --region={d,e}=disk --changed d=/dev/stdin --changed e=/dev/fd/0"#;
    assert_refused(&cluster, r#""$S" gather s@latest --to /dev/fd/77/out 77< ."#, "in each process");
    assert_refused(&cluster, r#""$S" service add web --disk /dev/stdin < disk"#, "in each process");
    assert_refused(&cluster, shared, "only once");
    assert_refused(&cluster, r#"yes 0 1 | "$S" push s --region d=disk --changed d=/dev/stdin"#, "more than");
}

#[test]
fn a_path_that_differs_between_mount_namespaces_is_refused() {
    if lacks(Need::Mounts) {
        return;
    }
    let cluster = node();
    assert!(shell(&cluster, "mkdir private; touch private/file").status.success());
    for command in [
        "push s --region d=private/file",
        "push s --region d=disk --changed d=private/file",
        "gather s@latest --to private",
        "gather s@latest --to private/new/out",
    ] {
        let script = format!(
            r#"unshare -m sh -ec 'mount -t tmpfs own private; echo 0 1 > private/file; "$S" {command}'"#
        );
        assert_refused(&cluster, &script, "use a path that both can access");
    }
    assert_eq!(fs::read_dir(cluster.directory().join("private")).unwrap().count(), 1);
}
