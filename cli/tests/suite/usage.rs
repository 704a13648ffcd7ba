//! Help texts, hints in errors, and the published exit codes.

use std::os::unix::fs::PermissionsExt;

use crate::support::{Bench, snapctl};

pub(crate) fn fails(arguments: &[&str], code: i32) -> String {
    let output = snapctl().args(arguments).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
    assert!(output.stdout.is_empty(), "{arguments:?} printed data");
    stderr
}

#[test]
fn every_command_has_help() {
    let files =
        ["push", "gather", "rebase", "gc", "pin", "pins", "unpin", "log", "verify", "mount", "cat", "diff"];
    let others = ["init", "key", "node", "status", "invite", "join", "remove", "service", "demo", "plan"];
    for command in files.into_iter().chain(others) {
        let output = snapctl().args([command, "--help"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains("Usage: snapctl"), "{command}");
        assert!(
            text.lines().next().is_some_and(|line| line.len() > 20 && !line.ends_with('.')),
            "{command}: {text}"
        );
        let teaches = text.contains("Example") && text.contains("Exit codes:");
        assert!(teaches || !files.contains(&command), "{command}: {text}");
    }
    for command in ["add", "rm", "ls", "check"] {
        let output = snapctl().args(["service", command, "--help"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains("Usage: snapctl service"), "{command}");
    }
    for command in ["list", "change", "export", "forget"] {
        let output = snapctl().args(["key", command, "--help"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains("Usage: snapctl key"), "{command}");
        assert!(text.contains("Example") && text.contains("Exit codes:"), "{command}: {text}");
    }
    let output = snapctl().arg("--help").output().unwrap();
    assert!(String::from_utf8(output.stdout).unwrap().contains("Exit codes:"));
}

#[test]
fn help_groups_the_commands_and_starts_with_init_and_service() {
    for argument in ["-h", "--help", "help"] {
        let text = String::from_utf8(snapctl().arg(argument).output().unwrap().stdout).unwrap();
        let (_, commands) = text.split_once("\nMain commands:\n").expect(&text);
        let first: Vec<_> =
            commands.lines().take(2).filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(first, ["init", "service"]);
        assert!(
            commands.contains("\nStore commands:\n  push          Create a snapshot from files\n"),
            "{text}"
        );
        assert!(commands.contains("--config <FILE>") && !text.contains('\x1b'), "{text}");
    }
}

#[test]
fn errors_have_hints_and_exit_codes() {
    let bench = Bench::new();
    let store = bench.store();
    let store = store.to_str().unwrap();
    assert!(fails(&["log", "s"], 2).contains("hint: name a store with --store DIR"));
    let stderr = fails(&["--store", store, "log", "s"], 10);
    assert!(stderr.contains("hint: the first `snapctl push` creates the store"), "{stderr}");
    fails(&["--store", store, "push", "s", "--region", "ram"], 2);
    fails(&["--store", store, "push", "No Name", "--region", "ram=x"], 2);
    let stderr = fails(&["--store", store, "push", "s", "--region", "ram=/nonexistent"], 1);
    assert!(stderr.contains("cannot read /nonexistent for region ram"), "{stderr}");
    bench.push("s", &[("ram", &bench.write("ram", b"x"))]);
    fails(&["--store", store, "log", "other"], 10);
    fails(&["--store", store, "gather", "s@-7", "--to", "/nonexistent"], 10);
    fails(&["--config", "/nonexistent/config.toml", "status"], 1);
}

/// Regression: hints named options that the command did not accept.
#[test]
fn a_hint_names_only_what_the_command_can_use() {
    let bench = Bench::new();
    let store = bench.store();
    let store = store.to_str().unwrap();
    for command in [&["status"][..], &["node"], &["service", "ls"], &["service", "check"]] {
        let stderr = fails(command, 2);
        assert!(stderr.contains("no configuration given") && !stderr.contains("--store"), "{stderr}");
        let stderr = fails(&[&["--store", store], command].concat(), 2);
        assert!(
            stderr.contains("does not accept --store") && stderr.contains("hint: name the node's"),
            "{stderr}"
        );
    }
    let dir = bench.path("cluster");
    let init = ["init", "--nodes", "3", "--dir", dir.to_str().unwrap(), "--cluster"];
    let stderr = fails(&[&["--store", store], &init[..], &["home"]].concat(), 2);
    assert!(stderr.contains("`init` does not accept --store"), "{stderr}");
    assert!(fails(&[&init[..], &[""]].concat(), 2).contains("needs a name"));
    assert!(fails(&[&init[..], &["home", "--allow", "hooks"]].concat(), 2).contains("cannot be used with"));
    assert!(!dir.exists());
    assert!(fails(&["demo", "--snapshots", "0"], 2).contains("0 is not in 1..=100"));
    let help = snapctl().args(["init", "--help"]).output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    assert!(help.contains("Global options:") && !help.contains("demo's"), "{help}");
}

/// A closed pipe produces no error message.
#[test]
fn a_command_exits_quietly_on_a_closed_pipe() {
    let bench = Bench::new();
    bench.push("s", &[("ram", &bench.write("ram", b"x"))]);
    let (reader, writer) = std::os::unix::net::UnixStream::pair().unwrap();
    drop(reader);
    let mut log = snapctl();
    log.arg("--store").arg(bench.store()).args(["log", "s"]).stdout(std::os::fd::OwnedFd::from(writer));
    let output = log.stderr(std::process::Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(141), "the exit code of SIGPIPE");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

#[test]
fn init_writes_private_keys_and_never_overwrites() {
    let bench = Bench::new();
    let dir = bench.path("cluster");
    let arguments = ["--json", "init", "--cluster", "home", "--nodes", "3", "--dir", dir.to_str().unwrap()];
    let output = snapctl().args(arguments).output().unwrap();
    let value: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(value["nodes"].as_array().unwrap().len(), 3);
    for node in value["nodes"].as_array().unwrap() {
        let config = std::path::Path::new(node["config"].as_str().unwrap());
        for secret in ["node.key", "cluster.secret"] {
            let mode = std::fs::metadata(config.with_file_name(secret)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{secret}");
        }
        let stderr = fails(&["--config", config.to_str().unwrap(), "status"], 12);
        assert!(stderr.contains("hint: start it with `snapctl node --config FILE`"), "{stderr}");
    }
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(stderr.contains("warning: no service is configured yet; `snapctl service add`"), "{stderr}");
    let again = snapctl().args(arguments).output().unwrap();
    assert_eq!(again.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(stderr.contains("never overwritten") && !stderr.contains("warning"), "{stderr}");
}

#[test]
fn init_quotes_the_command_that_it_prints() {
    let bench = Bench::new();
    let mut init = snapctl();
    let output =
        init.args(["init", "--nodes", "1", "--dir", "my nodes"]).current_dir(bench.path("")).output();
    let printed = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(printed.contains("snapctl node --config 'my nodes/node-1/config.toml'"), "{printed}");
}

#[test]
fn init_with_a_service_warns_of_hidden_client_addresses_and_of_conflicts() {
    let bench = Bench::new();
    let mut init = snapctl();
    init.args(["init", "--cluster", "test", "--nodes", "4", "--dir"]).arg(bench.path("cluster"));
    let output = init.arg("--guest").arg(crate::support::guest()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.contains("open relay") && stderr.contains("snapctl resolve"),
        "{stderr}"
    );
}

#[test]
fn init_refuses_a_rebase_limit_that_no_node_would_load() {
    let bench = Bench::new();
    let dir = bench.path("cluster");
    let init = ["init", "--cluster", "home", "--nodes", "3", "--dir", dir.to_str().unwrap()];
    let reported = fails(&[&init[..], &["--rebase-after", "257"]].concat(), 2);
    assert!(reported.contains("--rebase-after") && reported.contains("1..=256"), "{reported}");
    assert!(!dir.exists());
}
