//! What a package and a developer's machine need: completions, manual pages, the unit's protocol, and `make setup`.
//!
//! `make test-package SLICE=install` and `make test-package SLICE=systemd` test the package itself.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Bench, snapctl};

#[test]
fn bash_completes_commands_and_options_but_not_hidden_commands() {
    let bench = Bench::new();
    let script = bench.write("script", &snapctl().args(["completions", "bash"]).output().unwrap().stdout);
    let complete = |words: &[&str]| {
        let call = r#"source "$0"; COMP_WORDS=(snapctl "$@"); COMP_CWORD=$#
            _snapctl snapctl "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
        let output = Command::new("bash").args(["-c", call]).arg(&script).args(words).output().unwrap();
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    assert_eq!(complete(&["dem"]), "demo");
    assert_eq!(complete(&["service", "ch"]), "checkout check");
    assert_eq!(complete(&["join", "--al"]), "--allow");
    assert_eq!(complete(&["status", "--js"]), "--json");
    for shell in ["zsh", "fish"] {
        let output = snapctl().args(["completions", shell]).output().unwrap();
        assert!(String::from_utf8(output.stdout).unwrap().contains("declare-lost"), "{shell}");
    }
}

#[test]
fn every_visible_command_has_a_manual_page() {
    let bench = Bench::new();
    assert!(snapctl().arg("man-pages").arg(bench.path("man")).status().unwrap().success());
    let page = |name: &str| fs::read_to_string(bench.path("man").join(format!("{name}.1")));
    assert!(page("snapctl").unwrap().contains("Exit codes"));
    assert!(page("snapctl-service-add").unwrap().contains(r"\-\-memory"));
    assert!(page("snapctl-disk-server").is_err());
}

#[test]
fn a_node_reports_ready_only_when_it_answers_and_handles_signals() {
    let bench = Bench::new();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let init =
        snapctl().args(["init", "--nodes", "1", "--port", &port, "--dir"]).arg(bench.path("")).output();
    assert!(init.unwrap().status.success());
    let config = bench.path("node-1/config.toml");
    let manager = UnixDatagram::bind(bench.path("notify")).unwrap();
    let start = || {
        let mut node = snapctl();
        node.args(["node", "--stop-with-stdin", "--config"]).arg(&config).stdin(Stdio::piped());
        node.env("NOTIFY_SOCKET", bench.path("notify")).spawn().unwrap()
    };
    let receive = || {
        let mut message = [0; 256];
        manager.recv(&mut message).map(|bytes| String::from_utf8_lossy(&message[..bytes]).trim().to_owned())
    };

    assert!(!start().wait().unwrap().success());
    manager.set_nonblocking(true).unwrap();
    assert!(receive().is_err(), "a node without its port reported something");

    // Any free port will do, and no other test can take it first.
    fs::write(&config, format!("listen = \"127.0.0.1:0\"\n{}", fs::read_to_string(&config).unwrap()))
        .unwrap();
    manager.set_nonblocking(false).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(100))).unwrap();
    let mut node = start();
    assert_eq!(receive().unwrap(), "READY=1");
    assert!(snapctl().args(["status", "--config"]).arg(&config).output().unwrap().status.success());
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    assert_eq!(receive().unwrap(), "STOPPING=1");
    assert!(node.wait().unwrap().success());
}

/// Prints the plan in the file `plan`, or `backports` for that release, and records each real installation.
const APT: &str = r#"#!/bin/sh
cd "${0%/*}"
case "$*" in
indextargets*) echo Debian Debian bookworm http://mirror.invalid/debian ;;
*--simulate*-t\ bookworm-backports*) cat backports ;;
*--simulate*) cat plan ;;
*install*) echo "$*" >>installed; touch wanted ;;
esac
"#;

/// Runs `setup-packages` against a simulated apt. Returns its output and apt's installations.
fn set_up(plan: &str, backports: &str, consent: &str) -> (Output, String) {
    let bench = Bench::new();
    for (name, script) in [("apt-get", APT), ("sudo", "#!/bin/sh\nexec env \"$@\"\n")] {
        fs::set_permissions(bench.write(name, script.as_bytes()), fs::Permissions::from_mode(0o755)).unwrap();
    }
    bench.write("plan", plan.as_bytes());
    bench.write("backports", backports.as_bytes());
    let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../dev/scripts/setup-packages"))
        .arg(format!("wanted:{}", bench.path("wanted").display()))
        .env("PATH", format!("{}:/usr/bin:/bin", bench.folder.path().display()))
        .env("SUSTAIN_SETUP_REPLACE", consent)
        .output();
    (output.unwrap(), fs::read_to_string(bench.path("installed")).unwrap_or_default())
}

/// Regression: installing QEMU removed a backported qemu-utils.
#[test]
fn setup_removes_or_downgrades_nothing_without_consent() {
    let harmless = "Inst libc6 [2.36-9] (2.36-10 Debian:12 [amd64])\nInst wanted (1 Debian:12 [amd64]) []\n";
    let removal = "Remv qemu-utils [1:10.0.2+ds-2~bpo12+1]\nInst wanted (1 Debian:12 [amd64])\n";
    let downgrade = "Inst qemu-utils [1:10.0.2] (1:7.2+dfsg-7 Debian:12 [amd64])\n";

    let (output, installed) = set_up(harmless, "", "");
    assert!(output.status.success() && installed.ends_with("--no-remove wanted\n"), "{output:?} {installed}");
    for (plan, named) in [(removal, "remove qemu-utils"), (downgrade, "downgrade qemu-utils from 1:10.0.2")] {
        let (output, installed) = set_up(plan, plan, "");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && installed.is_empty(), "{stderr} {installed}");
        assert!(stderr.contains(named) && stderr.contains("SUSTAIN_SETUP_REPLACE=yes"), "{stderr}");

        let (output, installed) = set_up(plan, plan, "yes");
        assert!(output.status.success() && !installed.contains("--no-remove"), "{output:?} {installed}");
    }
    let (output, installed) = set_up(removal, harmless, "");
    assert!(output.status.success(), "{output:?}");
    assert!(installed.ends_with("-t bookworm-backports --no-remove wanted\n"), "{installed}");
}
