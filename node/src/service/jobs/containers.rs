//! Keeps asking the appliance for the state of its containers. Every node asks for itself, whatever the service's probe
//! is. The requests do not count as clients, and their results are only reported.

use std::time::Duration;

use sustain_gossip::Cluster;
use sustain_proto::{ServiceName, Term};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::Context;
use crate::config::compose::STATUS_PORT;
use crate::service::command::Command;
use crate::service::commit::Target;
use crate::service::proxy::direct::connect_with_priority;
use crate::service::types::ProblemKind;
use crate::service::types::application::{Docker, absent_shares, is_nearly_full, is_unsynced};

/// Fits the 128 containers that the appliance reports.
const REPORT_BYTES_MAX: u64 = 16 << 10;

/// The time between two requests, and the time that one may take. A fault must show within 10 s.
const INTERVAL_MS: u64 = 2_500;
const TIMEOUT: Duration = Duration::from_secs(6);

const UNSYNCED: &str = "the guest's answers wait, because it has not synced its files";

#[derive(Default)]
pub(crate) struct ContainerWatch {
    /// The term of the VM that `docker` describes.
    term: Option<Term>,
    docker: Docker,
    /// Whether the guest's data disk is nearly full.
    pub(crate) is_nearly_full: bool,
    /// Whether the guest's answers wait for a sync of its files.
    pub(crate) is_unsynced: bool,
    /// The volumes whose file servers do not answer.
    pub(crate) absent_shares: Vec<String>,
    /// The time of the next request. It is `u64::MAX` while one is in progress.
    due_ms: u64,
}

impl ContainerWatch {
    pub(crate) const fn docker(&self) -> &Docker {
        &self.docker
    }

    /// Sends a request to the VM at `target` if one is due, and forgets what another VM has reported.
    pub(crate) fn tick(&mut self, cx: &mut Context, target: Target) {
        let term = target.upstream().map(|upstream| upstream.term);
        if term != self.term {
            *self = Self { term, ..Self::default() };
            cx.problems.clear(&[ProblemKind::Containers]);
        }
        let Some(term) = term else { return };
        if cx.now_ms() < self.due_ms {
            return;
        }
        self.due_ms = u64::MAX;
        let request = ask(target, cx.cluster.clone(), cx.service.clone());
        cx.spawn(async move {
            let report = timeout(TIMEOUT, request).await.ok().flatten().unwrap_or_default();
            Some(Command::Containers { term, report })
        });
    }

    /// Records the result of a request to the VM of `term`.
    pub(crate) fn answered(&mut self, cx: &mut Context, term: Term, report: &str) {
        if self.term != Some(term) {
            return;
        }
        self.due_ms = cx.now_ms() + INTERVAL_MS;
        self.is_nearly_full = is_nearly_full(report);
        self.is_unsynced = is_unsynced(report);
        let docker = Docker::parse(report);
        let absent = absent_shares(report);
        let mut failing: Vec<String> = absent
            .iter()
            .map(|volume| format!("the server of the volume {volume} does not answer"))
            .collect();
        failing.extend(docker.failing().map(|it| format!("the container {}", it.describe())));
        if self.is_unsynced {
            cx.show(ProblemKind::Containers, UNSYNCED.to_owned());
        } else if docker == Docker::Unaddressed {
            cx.show(ProblemKind::Containers, "the guest has no address on the LAN".to_owned());
        } else if docker.containers().is_none() {
            // This happens at every boot, so it is not logged.
            cx.show(ProblemKind::Containers, "Docker does not answer".to_owned());
        } else if failing.is_empty() {
            cx.problems.clear(&[ProblemKind::Containers]);
        } else if !docker.failing().eq(self.docker.failing()) || absent != self.absent_shares {
            cx.raise(ProblemKind::Containers, failing.join("; "));
        }
        self.docker = docker;
        self.absent_shares = absent;
    }
}

async fn ask(target: Target, cluster: Cluster, service: ServiceName) -> Option<String> {
    match target {
        Target::Local(_, ports) => read(connect_with_priority(ports.address(STATUS_PORT)?).await.ok()?).await,
        Target::Remote(upstream) => {
            read(cluster.forward_probe(upstream.term.node, service, STATUS_PORT).await.ok()?).await
        }
        Target::Hold | Target::Refuse => None,
    }
}

async fn read(stream: impl AsyncRead + Unpin) -> Option<String> {
    let mut report = String::new();
    stream.take(REPORT_BYTES_MAX).read_to_string(&mut report).await.ok()?;
    Some(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(stream: impl AsyncRead + Unpin) -> Option<Docker> {
        super::read(stream).await.map(|report| Docker::parse(&report))
    }

    #[tokio::test]
    async fn containers_without_an_address_do_not_count_as_serving() {
        assert_eq!(read(&b"working\n[]\nunaddressed\n"[..]).await, Some(Docker::Unaddressed));
    }

    #[tokio::test]
    async fn a_truncated_or_endless_report_is_no_answer() {
        let report = b"working\n[{\"name\":\"db\",\"state\":\"healthy\"}]";
        assert_eq!(read(&report[..]).await.unwrap().containers().unwrap()[0].state, "healthy");
        for end in 0..report.len() {
            assert_eq!(read(&report[..end]).await, Some(Docker::Unreachable));
        }
        assert_eq!(read(report[..9].chain(tokio::io::repeat(b'['))).await, Some(Docker::Unreachable));
    }
}
