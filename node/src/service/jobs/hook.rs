//! Runs the user's hook program when the service moves, so that a floating address or a DNS name can follow it.

use std::io;
use std::net::IpAddr;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use sustain_gossip::Cluster;
use sustain_proto::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

use super::host::printable;
use crate::config::NodeConfig;
use crate::events::{EventLog, Happening};
use crate::limits;
use crate::service::handle::ServiceHandle;

/// Where the service runs, as a node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Location {
    Here,
    Elsewhere(NodeId),
    Nowhere,
}

impl Location {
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
    pub(crate) handle: ServiceHandle,
    /// The program and its first arguments.
    pub(crate) command: Vec<String>,
    pub(crate) cluster: Cluster,
    /// This node.
    pub(crate) own: NodeConfig,
    pub(crate) events: Arc<EventLog>,
    pub(crate) cancel: CancellationToken,
}

impl Hook {
    /// Runs the program whenever the location or its address changes, and repeats a call that has failed. On the
    /// primary it also runs periodically, because clients may have learned another address during a partition.
    pub(crate) async fn run(self) {
        let mut serving_node = self.handle.serving_node();
        let mut last = None;
        let mut has_failed = false;
        loop {
            let location = self.location_of(*serving_node.borrow_and_update());
            let address = self.address_of(location);
            if has_failed || last != Some((location, address)) || location == Location::Here {
                let failure = self.invoke(location, address).await.err();
                has_failed = failure.is_some();
                *self.handle.hook_failure().lock() = failure;
                last = Some((location, address));
            }
            tokio::select! {
                () = self.cancel.cancelled() => break,
                changed = serving_node.changed() => if changed.is_err() { break },
                () = tokio::time::sleep(limits::HOOK_AGAIN) => {}
            }
        }
        if matches!(last, Some((Location::Here, _)))
            && let Err(what) = self.invoke(Location::Nowhere, None).await
        {
            self.events.add(Happening::Problem { service: Some(self.handle.name().clone()), what });
        }
        // The service may go on with another hook, or with none.
        *self.handle.hook_failure().lock() = None;
    }

    fn location_of(&self, serving_node: Option<NodeId>) -> Location {
        match serving_node {
            Some(node) if node == self.cluster.node_id() => Location::Here,
            Some(node) => Location::Elsewhere(node),
            None => Location::Nowhere,
        }
    }

    fn address_of(&self, location: Location) -> Option<IpAddr> {
        match location {
            Location::Here => self.cluster.client_address(self.cluster.node_id()),
            Location::Elsewhere(node) => self.cluster.client_address(node),
            Location::Nowhere => None,
        }
    }

    /// Runs the program to completion, so that invocations never overlap.
    async fn invoke(&self, location: Location, address: Option<IpAddr>) -> Result<(), String> {
        let Some((program, arguments)) = self.command.split_first() else { return Ok(()) };
        let peers = self.cluster.peers();
        let name = match location {
            Location::Here => self.own.name.clone(),
            Location::Elsewhere(node) => match peers.into_iter().find(|status| status.peer.id == node) {
                Some(status) => status.peer.name,
                None => node.short(),
            },
            Location::Nowhere => String::new(),
        };
        let address = address.map_or_else(String::new, |address| address.to_string());
        let mut command = Command::new(program);
        command.args(arguments).arg(location.argument());
        command.env("SUSTAIN_SERVICE", self.handle.name().as_str());
        command.env("SUSTAIN_SERVER", name).env("SUSTAIN_SERVER_ADDRESS", address);
        let outcome = run_hook(command, None, limits::HOOK_PATIENCE).await;
        outcome.map_err(|why| {
            printable(&format!("the hook {program} failed for `{}`: {why}", location.argument()))
        })
    }
}

/// Runs a user's program with this standard input, and returns why it failed. On a timeout the program is killed, and
/// so is its process group if it has its own.
pub(crate) async fn run_hook(
    mut command: Command,
    input: Option<&[u8]>,
    timeout: Duration,
) -> Result<(), String> {
    let stdin = if input.is_some() { Stdio::piped() } else { Stdio::null() };
    command.stdin(stdin).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    match tokio::time::timeout(timeout, outcome(&mut child, input.unwrap_or_default())).await {
        Ok(Ok((status, _))) if status.success() => Ok(()),
        Ok(Ok((status, output))) => {
            Err(format!("{status}; stderr: {}", output.lines().last().unwrap_or_default()))
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => {
            // The child has not been reaped, so no other group can have its id.
            if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
                let _ = kill_process_group(group, Signal::KILL);
            }
            Err(format!("timed out after {} s", timeout.as_secs()))
        }
    }
}

/// A program's exit status, and the start of its standard error.
async fn outcome(child: &mut Child, input: &[u8]) -> io::Result<(ExitStatus, String)> {
    let (stdin, stderr, mut output) = (child.stdin.take(), child.stderr.take(), Vec::new());
    // The program need not read its input.
    let write = async { stdin?.write_all(input).await.ok() };
    let read = async {
        let Some(mut stderr) = stderr else { return Ok(0) };
        (&mut stderr).take(limits::HOOK_WORDS_MAX).read_to_end(&mut output).await?;
        // Closing the pipe would kill a program that writes more.
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await
    };
    tokio::join!(write, read).1?;
    Ok((child.wait().await?, String::from_utf8_lossy(&output).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run(script: &str, timeout: Duration) -> Result<(), String> {
        let mut command = Command::new("sh");
        command.args(["-c", script]).process_group(0);
        run_hook(command, Some(&[b'x'; 200_000]), timeout).await
    }

    #[tokio::test]
    async fn a_program_may_ignore_its_input_and_write_much() {
        let long = Duration::from_secs(60);
        assert_eq!(run("head -c 200000 /dev/zero >&2", long).await, Ok(()));
        assert_eq!(run("wc -c >&2; exit 3", long).await.unwrap_err(), "exit status: 3; stderr: 200000");
    }

    #[tokio::test]
    async fn a_timeout_ends_what_the_program_started() {
        let directory = tempfile::tempdir().unwrap();
        let lock = directory.path().join("lock").display().to_string();
        let hung = run(&format!("flock '{lock}' sleep 100; true"), Duration::from_secs(1)).await;
        assert_eq!(hung.unwrap_err(), "timed out after 1 s");
        assert_eq!(run(&format!("flock '{lock}' true"), Duration::from_secs(60)).await, Ok(()));
    }
}
