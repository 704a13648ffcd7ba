//! Asks the appliance for the state of its containers. Like a probe, the request does not count as a client.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_gossip::Cluster;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

use crate::config::compose::STATUS_PORT;
use crate::service::handle::ServiceHandle;
use crate::service::types::Target;

/// Fits the 128 containers that the appliance reports.
const REPORT_BYTES_MAX: u64 = 16 << 10;

/// How long a status waits for the appliance.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A container, as the guest describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The name of its service in the Compose file.
    pub name: String,
    /// The result of its health check, `failed` after an exit with an error, or else Docker's word for its state.
    pub state: String,
}

/// The state of a Compose application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// The containers; none if the guest or its Docker does not answer.
    pub containers: Option<Vec<Container>>,
}

impl Application {
    pub(crate) async fn of(handle: &ServiceHandle, cluster: &Cluster) -> Self {
        Self { containers: tokio::time::timeout(TIMEOUT, ask(handle, cluster)).await.unwrap_or(None) }
    }
}

async fn ask(handle: &ServiceHandle, cluster: &Cluster) -> Option<Vec<Container>> {
    let target = handle.target().borrow().clone();
    match target {
        Target::Local(_, ports) => read(TcpStream::connect(ports.address(STATUS_PORT)?).await.ok()?).await,
        Target::Remote(upstream) => {
            read(cluster.forward_probe(upstream.term.node, handle.name().clone(), STATUS_PORT).await.ok()?)
                .await
        }
        Target::Hold | Target::Refuse => None,
    }
}

/// Reads a report, which is one line for the probe and one of JSON.
async fn read(stream: impl AsyncRead + Unpin) -> Option<Vec<Container>> {
    let mut report = String::new();
    stream.take(REPORT_BYTES_MAX).read_to_string(&mut report).await.ok()?;
    serde_json::from_str(report.lines().nth(1)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_truncated_or_endless_report_is_no_answer() {
        let report = b"working\n[{\"name\":\"db\",\"state\":\"healthy\"}]";
        assert_eq!(read(&report[..]).await.unwrap()[0].state, "healthy");
        for end in 0..report.len() {
            assert_eq!(read(&report[..end]).await, None);
        }
        assert_eq!(read(report[..9].chain(tokio::io::repeat(b'['))).await, None);
    }

    #[tokio::test]
    async fn the_report_is_frozen() {
        let containers = vec![Container { name: "db".to_owned(), state: "healthy".to_owned() }];
        let report = format!("working\n{}\n", serde_json::to_string(&containers).unwrap());
        let bytes = crate::frozen::assert_bytes("appliance-report", &[report.into_bytes()]).remove(0);
        assert_eq!(read(&bytes[..]).await, Some(containers));
    }
}
