//! The real daemon over the fake VM. It runs in a copy of the test's process, so that it can be killed and frozen.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::{Signal, getpid, kill_process};
use sustain_node::config::load_settings;
use sustain_node::internal::start_on_disk;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use super::tired_disk::TiredDisk;
use super::vm::FakeDriver;

const CONFIG_VARIABLE: &str = "SUSTAIN_FAKE_NODE";
const SEED_VARIABLE: &str = "SUSTAIN_FAKE_NODE_SEED";
const DELAY_VARIABLE: &str = "SUSTAIN_FAKE_NODE_DISK_DELAY_MS";

/// The test that calls [`serve`].
const TEST: &str = "faults::seeded::seeds_lose_nothing";

/// Returns a command that runs a node, and ignores any further arguments. Its variables are among its arguments, so
/// that they survive the wrappers for namespaces.
pub(super) fn command(config: &Path, seed: u64, disk_delay_ms: u64) -> Command {
    let mut command = Command::new("env");
    command.arg(format!("{CONFIG_VARIABLE}={}", config.display())).arg(format!("{SEED_VARIABLE}={seed}"));
    command.arg(format!("{DELAY_VARIABLE}={disk_delay_ms}"));
    command.args([
        "sh",
        "-c",
        &format!(r#"exec "$0" --exact {TEST} --include-ignored --nocapture >/dev/null"#),
    ]);
    command.arg(std::env::current_exe().unwrap());
    command
}

/// The node's configuration, if [`command`] has started this process.
pub(super) fn requested_config() -> Option<PathBuf> {
    std::env::var_os(CONFIG_VARIABLE).map(PathBuf::from)
}

/// Runs a node until SIGTERM.
pub(super) fn serve(config: &Path) {
    let number = |variable| std::env::var(variable).unwrap().parse().unwrap();
    let mut random = StdRng::seed_from_u64(number(SEED_VARIABLE));
    let disk = Arc::new(TiredDisk::new(StdRng::from_rng(&mut random), number(DELAY_VARIABLE)));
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
        let driver = Arc::new(FakeDriver(Mutex::new(random)));
        let daemon = start_on_disk(load_settings(config).unwrap(), driver, disk).await.unwrap();
        terminate.recv().await;
        daemon.hand_over().await;
        daemon.stop().await;
    });
}
