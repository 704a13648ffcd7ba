//! `snapctl node`: the daemon.

mod erasure;

use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use sd_notify::NotifyState;
use sustain_base::error_chain;
use sustain_node::config::{self, Config, NodeConfig};
use sustain_node::operations::Failure;
use sustain_node::{Daemon, DaemonError, exit};
use sustain_vmdriver::QemuDriver;
use tokio::signal::unix::{self, Signal, SignalKind};

use crate::client::runtime;
use crate::install::switch_to_daemon_user;
use crate::interrupt::signal;
use crate::output::Output;
use crate::target::Selection;
use crate::{allocator, cores};

/// How long a stopped node waits for calls that are still blocked, such as those into a share that hangs.
const BLOCKED_CALLS_GRACE: Duration = Duration::from_secs(5);

/// Run a node: store snapshots, monitor the primary, and take over if it fails
///
/// Runs in the foreground and logs to standard error. On Ctrl-C or SIGTERM, the node hands its services over to other
/// nodes, which takes seconds, and exits. A second signal stops it immediately.
///
/// `snapctl init` and `snapctl join` set up sustain.service, which runs this command as the user `sustain`.
///
/// SIGHUP applies changes of `allow`, `service-address` and `public-entry`, and logs whether other changes need a
/// restart. If standard error is a terminal, SIGHUP means that the terminal closed, and stops the node.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Stop when standard input closes, so that the node never outlives its parent
    #[arg(long)]
    stop_with_stdin: bool,
}

pub(crate) fn run(args: NodeArgs, selection: &Selection, _output: &Output) -> Result<u8, Failure> {
    let (path, config) = selection.load_config()?;
    crate::tilde::check_node(&config)?;
    switch_to_daemon_user(&config)?;
    if let Some(cores) = config.share.cores {
        cores::restrict_to(cores).map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot restrict the process to {cores} cores: {error}"))
        })?;
    }
    allocator::economise();
    let runtime = runtime(&mut tokio::runtime::Builder::new_multi_thread())?;
    let outcome = runtime.block_on(async {
        let mut hangups = Hangups::watch(path.clone(), config.clone())?;
        let name = config.name.clone();
        let daemon = match Daemon::start(config.clone(), Arc::new(QemuDriver::default())).await {
            Ok(daemon) => daemon,
            // A node that has erased its secrets fails before it reads of its removal.
            Err(error) => return Err(erasure::run(&config).await.map_or_else(|| failure(&error), removed)),
        };
        let mismatch = |node: &NodeConfig| crate::families::warning(daemon.address(), node.address);
        if let Some(warning) = config.nodes.iter().find_map(mismatch) {
            tracing::warn!("{warning}");
        }
        let announce = async {
            tracing::info!(config = %path.display(), node = %name, address = %daemon.address(), "ready");
            notify(&[NotifyState::Ready]);
            std::future::pending().await
        };
        let (mut removed_by, mut is_signalled) = (None, false);
        tokio::select! {
            // The signal handlers must be in place before anyone is told that the node is ready.
            biased;
            by = daemon.removed() => removed_by = Some(by),
            result = signal() => {
                result.map_err(|error| Failure::new(exit::FAILURE, format!("cannot watch for signals: {error}")))?;
                is_signalled = true;
            }
            () = stdin_closed(), if args.stop_with_stdin => {}
            () = hangups.terminal_closed(&daemon) => {}
            () = announce => {}
        }
        notify(&[NotifyState::Stopping]);
        if let Some(by) = removed_by {
            tracing::error!(by, "this node was removed from the cluster; stopping");
            daemon.stop().await;
            let erased = erasure::run(&config).await;
            return Err(removed(erased.unwrap_or_else(|| format!("this node was removed from the cluster by {by}"))));
        }
        tracing::info!("stopping");
        let second_signal = async {
            // The parent may close standard input and send the first signal at the same time.
            if !is_signalled {
                let _ = signal().await;
            }
            signal().await
        };
        tokio::select! {
            () = async {
                daemon.hand_over().await;
                daemon.stop().await;
            } => Ok(exit::SUCCESS),
            _ = second_signal => {
                Err(Failure::new(exit::INTERRUPTED, "stopped immediately; QEMU exits with this process"))
            }
        }
    });
    runtime.shutdown_timeout(BLOCKED_CALLS_GRACE);
    outcome
}

/// Reports the node's state to systemd, if that started it.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Handles SIGHUP, whose default action would silently kill the process and its VMs.
struct Hangups {
    signals: Signal,
    on_terminal: bool,
    path: PathBuf,
    /// The configuration in effect.
    config: Config,
}

impl Hangups {
    fn watch(path: PathBuf, config: Config) -> Result<Self, Failure> {
        let signals = unix::signal(SignalKind::hangup());
        let signals = signals
            .map_err(|error| Failure::new(exit::FAILURE, format!("cannot watch for signals: {error}")))?;
        Ok(Self { signals, on_terminal: std::io::stderr().is_terminal(), path, config })
    }

    /// Resolves when the node's terminal closes. Without a terminal, SIGHUP is a reload request.
    async fn terminal_closed(&mut self, daemon: &Daemon) {
        while self.signals.recv().await.is_some() {
            if self.on_terminal {
                return;
            }
            let path = self.path.display();
            match config::load(&self.path) {
                Ok(found) if !daemon.reload(&found) => tracing::warn!(
                    config = %path,
                    "SIGHUP: the configuration has changed; restart the node to apply it"
                ),
                Ok(found) if found == self.config => {
                    tracing::warn!(config = %path, "SIGHUP: the configuration is unchanged");
                }
                Ok(found) => {
                    tracing::warn!(config = %path, "SIGHUP: the changed configuration is in effect");
                    self.config = found;
                }
                Err(error) => tracing::error!(
                    config = %path, error = %error_chain(&error),
                    "SIGHUP: the configuration is invalid; this node would fail to restart"
                ),
            }
        }
        std::future::pending().await
    }
}

fn removed(error: String) -> Failure {
    Failure::new(exit::REMOVED, error)
        .with_hint("to rejoin with a new key, run `snapctl invite` on a member and `snapctl join` here")
}

fn failure(error: &DaemonError) -> Failure {
    let failure = Failure::new(error.exit_code(), error_chain(error));
    match error {
        DaemonError::Cluster(_) if failure.exit_code == exit::REMOVED => removed(failure.error),
        DaemonError::Cluster(_) if failure.exit_code == exit::CORRUPT => failure
            .with_hint("move that file away: it is rebuilt from the configuration and from other nodes"),
        DaemonError::Bind { source, .. } => failure.with_hint(match source.kind() {
            std::io::ErrorKind::InvalidInput => {
                "the path is too long for a socket: move the node's directory, or set `admin-socket`"
            }
            std::io::ErrorKind::AddrNotAvailable => "this machine does not have that address",
            _ => "is another node running with this configuration?",
        }),
        DaemonError::OtherKey { .. } => {
            failure.with_hint("`name`, `nodes` and `key-file` must describe the same node")
        }
        _ => failure,
    }
}

/// Resolves at the end of standard input. Uses a dedicated thread, because a pending read through the runtime would
/// keep the process from exiting.
async fn stdin_closed() {
    let (closed, wait) = tokio::sync::oneshot::channel();
    let reader = std::thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        let mut buffer = [0; 256];
        while matches!(std::io::stdin().read(&mut buffer), Ok(1..)) {}
        let _ = closed.send(());
    });
    if let Err(error) = reader {
        tracing::error!(%error, "cannot watch standard input");
        return;
    }
    let _ = wait.await;
}
