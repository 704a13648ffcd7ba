//! Chooses the service for a client of a shared port. The client is *undecided* until its opening has named one, and
//! is then served like a client of that service's own port.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::opening::{Asked, Opening, Refusal};
use super::{ClientPort, socket};
use crate::config::Hostname;
use crate::limits;

/// The hostnames of one port. A name whose service has not started on this node leads nowhere, so that its clients do
/// not reach another service's wildcard.
pub(crate) type Routes = BTreeMap<Hostname, Option<Arc<ClientPort>>>;

/// The limit on the undecided clients of all shared ports.
pub(crate) struct Undecided {
    slots: Arc<Semaphore>,
    /// Tells slow clients that another needs a slot.
    crowded: Notify,
    grace: Duration,
    timeout: Duration,
}

impl Undecided {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(limit)),
            crowded: Notify::new(),
            grace: limits::OPENING_GRACE,
            timeout: limits::OPENING_TIMEOUT,
        }
    }

    /// Waits for a slot. Meanwhile, further clients wait in the listen backlog.
    async fn enter(&self) -> OwnedSemaphorePermit {
        loop {
            if self.slots.available_permits() == 0 {
                self.crowded.notify_waiters();
            }
            if let Ok(Ok(slot)) = timeout(limits::CLIENT_RETRY, self.slots.clone().acquire_owned()).await {
                return slot;
            }
        }
    }

    /// Returns when a client that has just entered must give up its slot.
    async fn expired(&self) {
        let displaced = async {
            sleep(self.grace).await;
            self.crowded.notified().await;
        };
        let _ = timeout(self.timeout, displaced).await;
    }
}

/// A port that leads to several services.
#[derive(Clone)]
pub(crate) struct SharedPort {
    pub(crate) routes: watch::Receiver<Routes>,
    pub(crate) undecided: Arc<Undecided>,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

impl SharedPort {
    /// Waits until there is room for another undecided client, and routes it in the background.
    pub(super) async fn admit(&self, stream: TcpStream, address: SocketAddr) {
        let slot = self.undecided.enter().await;
        let port = self.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = port.cancel.cancelled() => {}
                () = port.undecided.expired() => tracing::debug!(%address, "a client named no host in time"),
                result = port.route(stream, address) => if let Err(error) = result {
                    tracing::debug!(%address, %error, "an undecided client disconnected");
                }
            }
            drop(slot);
        });
    }

    async fn route(&self, mut stream: TcpStream, address: SocketAddr) -> io::Result<()> {
        let mut opening = Opening::default();
        let mut buffer = vec![0; limits::OPENING_READ_BYTES];
        let chosen = loop {
            let count = stream.read(&mut buffer).await?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match opening.push(&buffer[..count]) {
                Ok(Asked::Undecided) => {}
                Ok(Asked::Name(name)) => break self.choose(Some(&name)),
                Ok(Asked::NoName) => break self.choose(None),
                Err(refusal) => break Err(refusal),
            }
        };
        match chosen {
            Ok(port) => port.admit(stream, address, Some(opening)),
            Err(refusal) => {
                tracing::debug!(%address, ?refusal, "refusing a client of a shared port");
                stream.write_all(&opening.response(refusal)).await?;
                stream.shutdown().await?;
                socket::discard_input(&stream).await;
            }
        }
        Ok(())
    }

    fn choose(&self, asked: Option<&str>) -> Result<Arc<ClientPort>, Refusal> {
        let routes = self.routes.borrow();
        let route = Hostname::matching(asked).iter().find_map(|hostname| routes.get(hostname));
        route.ok_or(Refusal::UnknownName)?.clone().ok_or(Refusal::Unavailable)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const GRACE: Duration = Duration::from_millis(20);

    /// Measures how long a silent client keeps its slot when a second client follows it.
    async fn stay(undecided: Undecided) -> Duration {
        let began = Instant::now();
        let slot = undecided.enter().await;
        let silent = async {
            undecided.expired().await;
            drop(slot);
        };
        let both = async { tokio::join!(silent, undecided.enter()) };
        let _second = timeout(Duration::from_secs(20), both).await.unwrap();
        began.elapsed()
    }

    #[tokio::test]
    async fn a_silent_client_gives_way_early_only_if_its_slot_is_needed() {
        let full = Undecided { grace: GRACE, timeout: Duration::MAX, ..Undecided::new(1) };
        assert!(stay(full).await >= GRACE);
        let roomy = Undecided { grace: GRACE, timeout: GRACE * 15, ..Undecided::new(2) };
        assert!(stay(roomy).await >= GRACE * 15);
    }
}
