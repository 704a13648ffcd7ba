//! Runs the user's hook program when the service moves, so that a floating address or a DNS name can follow it.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;

use sustain_gossip::Cluster;
use sustain_proto::{NodeId, ServiceName};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::NodeConfig;
use crate::events::{EventLog, Happening};
use crate::limits;
use crate::service::types::Target;

/// Where the service runs, as a node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Location {
    Here,
    Elsewhere(NodeId),
    Nowhere,
}

impl Location {
    fn of(target: &Target) -> Self {
        match target {
            // A hook follows the primary, never a copy.
            _ if target.upstream().is_some_and(|upstream| upstream.is_copy()) => Self::Nowhere,
            Target::Local(..) => Self::Here,
            Target::Remote(upstream) => Self::Elsewhere(upstream.term.node),
            Target::Hold | Target::Refuse => Self::Nowhere,
        }
    }

    const fn argument(self) -> &'static str {
        match self {
            Self::Here => "here",
            Self::Elsewhere(_) => "elsewhere",
            Self::Nowhere => "nowhere",
        }
    }
}

/// The hook of a service.
pub(crate) struct Hook {
    pub(crate) service: ServiceName,
    /// The program and its first arguments.
    pub(crate) command: Vec<String>,
    pub(crate) target: watch::Receiver<Target>,
    pub(crate) cluster: Cluster,
    /// This node.
    pub(crate) own: NodeConfig,
    pub(crate) events: Arc<EventLog>,
    pub(crate) cancel: CancellationToken,
}

impl Hook {
    /// Runs the program whenever the location changes. On the primary it also runs periodically, because clients may
    /// have learned another address during a partition.
    pub(crate) async fn run(mut self) {
        let cancel = self.cancel.clone();
        let mut last = None;
        loop {
            let location = Location::of(&self.target.borrow_and_update());
            if last != Some(location) || location == Location::Here {
                self.invoke(location).await;
                last = Some(location);
            }
            tokio::select! {
                () = cancel.cancelled() => break,
                changed = self.target.changed() => if changed.is_err() { break },
                () = tokio::time::sleep(limits::HOOK_AGAIN), if location == Location::Here => {}
            }
        }
        if last == Some(Location::Here) {
            self.invoke(Location::Nowhere).await;
        }
    }

    /// Runs the program to completion, so that invocations never overlap.
    async fn invoke(&self, location: Location) {
        let Some((program, arguments)) = self.command.split_first() else { return };
        let peers = self.cluster.peers();
        let (name, address) = match location {
            Location::Here => (self.own.name.clone(), Some(self.own.address)),
            Location::Elsewhere(node) => match peers.into_iter().find(|status| status.peer.id == node) {
                Some(status) => (status.peer.name, Some(status.peer.address)),
                None => (node.short(), None),
            },
            Location::Nowhere => (String::new(), None),
        };
        let address = address.map_or_else(String::new, |address| address.ip().to_string());
        let mut command = Command::new(program);
        command.args(arguments).arg(location.argument()).kill_on_drop(true);
        command.env("SUSTAIN_SERVICE", self.service.as_str());
        command.env("SUSTAIN_SERVER", name).env("SUSTAIN_SERVER_ADDRESS", address);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let why = match tokio::time::timeout(limits::HOOK_PATIENCE, outcome(command)).await {
            Ok(Ok((status, _))) if status.success() => return,
            Ok(Ok((status, output))) => {
                format!("{status}; stderr: {}", output.lines().last().unwrap_or_default())
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", limits::HOOK_PATIENCE.as_secs()),
        };
        let what = format!("the hook {program} failed for `{}`: {why}", location.argument());
        tracing::warn!(service = %self.service, "{what}");
        self.events.add(Happening::Problem { service: Some(self.service.clone()), what });
    }
}

/// A program's exit status, and the start of its standard error.
async fn outcome(mut command: Command) -> io::Result<(ExitStatus, String)> {
    let mut child = command.spawn()?;
    let mut output = Vec::new();
    if let Some(stderr) = child.stderr.take() {
        stderr.take(limits::HOOK_WORDS_MAX).read_to_end(&mut output).await?;
    }
    Ok((child.wait().await?, String::from_utf8_lossy(&output).into_owned()))
}
