//! The real daemon over the fake VM. It runs in a copy of the test's process, so that it can be killed and frozen.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::{Signal, getpid, kill_process};
use sustain_node::Daemon;
use sustain_node::config::load_settings;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use super::vm::FakeDriver;

const CONFIG_VARIABLE: &str = "SUSTAIN_FAKE_NODE";
const SEED_VARIABLE: &str = "SUSTAIN_FAKE_NODE_SEED";

/// The test that calls [`serve`].
const TEST: &str = "faults::seeded::seeds_lose_nothing";

/// Returns a command that runs a node, and ignores any further arguments. Its variables are among its arguments, so
/// that they survive the wrappers for namespaces.
pub(super) fn command(config: &Path, seed: u64) -> Command {
    let mut command = Command::new("env");
    command.arg(format!("{CONFIG_VARIABLE}={}", config.display())).arg(format!("{SEED_VARIABLE}={seed}"));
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
    let seed = std::env::var(SEED_VARIABLE).unwrap().parse().unwrap();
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
        let driver = Arc::new(FakeDriver(Mutex::new(StdRng::seed_from_u64(seed))));
        let daemon = Daemon::start_with(load_settings(config).unwrap(), driver).await.unwrap();
        terminate.recv().await;
        daemon.hand_over().await;
        daemon.stop().await;
    });
}
