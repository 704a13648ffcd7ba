//! A program of the user's that hears where the service runs: so an address moves with it, or a name leads there (P23).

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
enum Place {
    Here,
    Elsewhere(NodeId),
    Nowhere,
}

impl Place {
    fn of(target: &Target) -> Self {
        match target {
            // Of the server there is one.
            _ if target.upstream().is_some_and(|upstream| upstream.is_copy()) => Self::Nowhere,
            Target::Local(..) => Self::Here,
            Target::Remote(upstream) => Self::Elsewhere(upstream.term.node),
            Target::Hold | Target::Refuse => Self::Nowhere,
        }
    }

    const fn word(self) -> &'static str {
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
    /// Tells the program where the service runs each time that this changes; while it runs here also now and then,
    /// since others may have heard something else while the network was cut.
    pub(crate) async fn run(mut self) {
        let cancel = self.cancel.clone();
        let mut last = None;
        loop {
            let place = Place::of(&self.target.borrow_and_update());
            if last != Some(place) || place == Place::Here {
                self.tell(place).await;
                last = Some(place);
            }
            tokio::select! {
                () = cancel.cancelled() => break,
                changed = self.target.changed() => if changed.is_err() { break },
                () = tokio::time::sleep(limits::HOOK_AGAIN), if place == Place::Here => {}
            }
        }
        if last == Some(Place::Here) {
            self.tell(Place::Nowhere).await;
        }
    }

    /// Runs the program and waits for its end: the next word comes after this one.
    async fn tell(&self, place: Place) {
        let Some((program, arguments)) = self.command.split_first() else { return };
        let peers = self.cluster.peers();
        let (name, address) = match place {
            Place::Here => (self.own.name.clone(), Some(self.own.address)),
            Place::Elsewhere(node) => match peers.into_iter().find(|status| status.peer.id == node) {
                Some(status) => (status.peer.name, Some(status.peer.address)),
                None => (node.short(), None),
            },
            Place::Nowhere => (String::new(), None),
        };
        let address = address.map_or_else(String::new, |address| address.ip().to_string());
        let mut command = Command::new(program);
        command.args(arguments).arg(place.word()).kill_on_drop(true);
        command.env("SUSTAIN_SERVICE", self.service.as_str());
        command.env("SUSTAIN_SERVER", name).env("SUSTAIN_SERVER_ADDRESS", address);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let why = match tokio::time::timeout(limits::HOOK_PATIENCE, outcome(command)).await {
            Ok(Ok((status, _))) if status.success() => return,
            Ok(Ok((status, said))) => {
                format!("{status}; stderr: {}", said.lines().last().unwrap_or_default())
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", limits::HOOK_PATIENCE.as_secs()),
        };
        let what = format!("the hook {program} failed for `{}`: {why}", place.word());
        tracing::warn!(service = %self.service, "{what}");
        self.events.add(Happening::Problem { service: Some(self.service.clone()), what });
    }
}

/// How a program ended, and the beginning of what it said.
async fn outcome(mut command: Command) -> io::Result<(ExitStatus, String)> {
    let mut child = command.spawn()?;
    let mut said = Vec::new();
    if let Some(stderr) = child.stderr.take() {
        stderr.take(limits::HOOK_WORDS_MAX).read_to_end(&mut said).await?;
    }
    Ok((child.wait().await?, String::from_utf8_lossy(&said).into_owned()))
}
