//! The real daemon over the fake VM. It runs in a copy of the test's process, so that it can be killed and frozen.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::{Signal, getpid, kill_process};
use sustain_node::Daemon;
use sustain_node::config::load;
use sustain_testkit::process::output;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use super::host::Host;
use super::tired_disk::TiredDisk;
use super::vm::FakeDriver;
use crate::counter::Counter;
use crate::layouts::started;
use crate::support::PROGRAM;

const CONFIG_VARIABLE: &str = "SUSTAIN_FAKE_NODE";
const SEED_VARIABLE: &str = "SUSTAIN_FAKE_NODE_SEED";
const DELAY_VARIABLE: &str = "SUSTAIN_FAKE_NODE_DISK_DELAY_MS";

/// The test that a node's process runs, and that calls [`serve`] there.
const TEST: &str = "fake_vm::daemon::a_node_runs_the_fake_vm";

/// A shell command that replaces the shell with a node.
fn shell_command() -> String {
    let tests = std::env::current_exe().unwrap();
    let tests = shlex::try_quote(tests.to_str().unwrap()).unwrap();
    format!("exec {tests} --exact {TEST} --nocapture >/dev/null")
}

/// Returns a command that runs a node, and ignores any further arguments. Its variables are among its arguments, so
/// that they survive the wrappers for namespaces.
pub(crate) fn command(config: &Path, seed: u64, disk_delay_ms: u64) -> Command {
    let mut command = Command::new("env");
    command.arg(format!("{CONFIG_VARIABLE}={}", config.display())).arg(format!("{SEED_VARIABLE}={seed}"));
    command.arg(format!("{DELAY_VARIABLE}={disk_delay_ms}"));
    command.args(["sh", "-c", &shell_command()]);
    command
}

/// Returns a script that acts as `snapctl`, except that `node --stop-with-stdin --config FILE` runs the fake VM.
pub(super) fn program() -> PathBuf {
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = node ] || exec {} \"$@\"\n\
         export {CONFIG_VARIABLE}=\"$4\" {SEED_VARIABLE}=$$ {DELAY_VARIABLE}=0\n{}\n",
        shlex::try_quote(PROGRAM).unwrap(),
        shell_command()
    );
    let name = format!("fake-snapctl-{}", blake3::hash(script.as_bytes()));
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    // Another process writes the script, because a fork of this one could keep it open and make it unusable.
    let write = r#"printf %s "$2" > "$1.$$" && chmod +x "$1.$$" && mv "$1.$$" "$1""#;
    output(Command::new("sh").args(["-c", write, "sh"]).arg(&path).arg(script)).unwrap();
    path
}

/// Runs a node until SIGTERM.
fn serve(config: &Path) {
    let number = |variable| std::env::var(variable).unwrap().parse().unwrap();
    let mut random = StdRng::seed_from_u64(number(SEED_VARIABLE));
    let disk =
        Arc::new(TiredDisk::new(StdRng::from_rng(&mut random), number(DELAY_VARIABLE), Host::of(config)));
    let filter = EnvFilter::from_env("SUSTAIN_LOG");
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr).init();
    // Standard input closes when the test ends.
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_line(&mut String::new());
        kill_process(getpid(), Signal::KILL).unwrap();
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).unwrap();
        let driver = Arc::new(FakeDriver { random: Mutex::new(random), host: Host::of(config) });
        let daemon = Daemon::start_on(load(config).unwrap(), driver, disk).await.unwrap();
        terminate.recv().await;
        daemon.hand_over().await;
        daemon.stop().await;
    });
}

#[test]
fn a_node_runs_the_fake_vm() {
    if let Some(config) = std::env::var_os(CONFIG_VARIABLE) {
        return serve(config.as_ref());
    }
    let counter = Counter::on_fake_vm(started(super::planned(1)), &[]);
    let (count, boot) = counter.read("/count");
    assert_eq!(counter.read("/peek"), (count, boot));
    assert_eq!(counter.service(0)["vm_pid"], counter.nodes[0].as_ref().unwrap().id());
}
