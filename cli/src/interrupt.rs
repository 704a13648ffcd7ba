//! Ctrl-C handling: the first signal cancels the operation cleanly, and the second exits the process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use sustain_node::exit;
use tokio::signal::unix;

/// Whether the user wants the command to stop.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Watches for SIGINT and SIGTERM. No signal that arrives after this returns is missed.
    pub(crate) fn watch() -> Self {
        let interrupt = Self::default();
        let flag = interrupt.0.clone();
        let (ready, is_ready) = mpsc::sync_channel(1);
        // Without the watcher, Ctrl-C kills the process immediately, which the store also survives.
        let watcher = thread::Builder::new().name("signals".to_owned()).spawn(move || wait(&flag, ready));
        match watcher {
            // This always returns: the watcher drops the sender both when it is ready and when it fails.
            Ok(_) => drop(is_ready.recv()),
            Err(error) => tracing::warn!(%error, "cannot watch for Ctrl-C"),
        }
        interrupt
    }

    /// Whether a signal has arrived.
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a second signal exits immediately; stores and nodes survive it, as they do kill -9"
)]
fn wait(flag: &AtomicBool, ready: mpsc::SyncSender<()>) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    runtime.block_on(async {
        let Ok(mut signals) = Signals::watch() else { return };
        drop(ready);
        signals.next().await;
        flag.store(true, Ordering::Release);
        signals.next().await;
        std::process::exit(exit::INTERRUPTED.into());
    });
}

/// SIGTERM and SIGINT.
struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl Signals {
    /// Registers both handlers. No later signal is missed.
    fn watch() -> std::io::Result<Self> {
        Ok(Self {
            terminate: unix::signal(unix::SignalKind::terminate())?,
            interrupt: unix::signal(unix::SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Resolves at the next SIGINT or SIGTERM.
pub(crate) async fn signal() -> std::io::Result<()> {
    Signals::watch()?.next().await;
    Ok(())
}
