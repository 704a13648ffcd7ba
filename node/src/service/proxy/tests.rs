//! Holding, forwarding and replaying clients, against in-memory servers.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_proto::{NodeId, Term, TermOrigin};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{mpsc, watch};

use super::Stream;
use super::ingress::{Connector, serve_client};
use crate::limits;
use crate::service::commit::{NewestSnapshot, Target, Upstream};

/// Servers in the order in which they are connected to. None stands for one that refuses.
struct Servers {
    ends: Mutex<VecDeque<Option<DuplexStream>>>,
    reached: mpsc::Sender<Target>,
}

impl Connector for Servers {
    async fn reach(&self, server: &Target) -> io::Result<Box<dyn Stream>> {
        let next = self.ends.lock().pop_front();
        self.reached.send(server.clone()).await.unwrap();
        match next {
            Some(Some(end)) => Ok(Box::new(end)),
            Some(None) => Err(io::ErrorKind::ConnectionRefused.into()),
            // It never answers, like a node that was just killed.
            None => std::future::pending().await,
        }
    }
}

fn server(counter: u64, from: Option<(u64, u64)>) -> Target {
    let term = |counter| Term { counter, node: NodeId::from_bytes([9; 32]), nonce: 0 };
    let origin = from.map(|(parent, seq)| TermOrigin { parent: term(parent), seq });
    Target::Remote(Upstream { term: term(counter), origin })
}

struct Fixture {
    client: DuplexStream,
    target: watch::Sender<Target>,
    reached: mpsc::Receiver<Target>,
    served: tokio::task::JoinHandle<io::Result<()>>,
}

/// A client of a node that knows snapshot 7 of the first primary.
fn fixture(first: Target, servers: Vec<Option<DuplexStream>>) -> Fixture {
    let (client, ours) = duplex(1 << 20);
    let (target, targets) = watch::channel(first);
    let (reached_sender, reached) = mpsc::channel(16);
    let connector = Servers { ends: Mutex::new(servers.into()), reached: reached_sender };
    let term = server(1, None).upstream().unwrap().term;
    let (_newest, newest) = watch::channel(Some(NewestSnapshot { term, seq: 7 }));
    #[expect(clippy::disallowed_methods, reason = "each test waits for it")]
    let served =
        tokio::spawn(
            async move { serve_client(ours, targets, newest, limits::CLIENT_HOLD, &connector).await },
        );
    Fixture { client, target, reached, served }
}

async fn expect_bytes(end: &mut DuplexStream, expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    let reading = tokio::time::timeout(Duration::from_secs(20), end.read_exact(&mut received));
    reading.await.unwrap().unwrap();
    assert_eq!(received, expected);
}

/// The connection was once reset as soon as the failed primary was abandoned.
#[tokio::test]
async fn a_connection_opened_while_the_loss_goes_unnoticed_is_served_by_the_successor() {
    let (mut successor, its_end) = duplex(1 << 20);
    let mut fixture = fixture(server(1, None), vec![None]);
    fixture.client.write_all(b"question").await.unwrap();
    // The primary refuses, and then is silent.
    assert_eq!(fixture.reached.recv().await.unwrap(), server(1, None));
    assert_eq!(fixture.reached.recv().await.unwrap(), server(1, None));
    fixture.served.abort();

    let mut fixture = self::fixture(server(1, None), vec![None, None, Some(its_end)]);
    fixture.client.write_all(b"question").await.unwrap();
    assert_eq!(fixture.reached.recv().await.unwrap(), server(1, None));
    fixture.target.send_replace(Target::Hold);
    // The successor's origin does not matter, because nothing was sent to the first primary.
    fixture.target.send_replace(server(2, None));
    while fixture.reached.recv().await.unwrap() != server(2, None) {}
    expect_bytes(&mut successor, b"question").await;
    successor.write_all(b"answer").await.unwrap();
    expect_bytes(&mut fixture.client, b"answer").await;
    drop((successor, fixture.client));
    fixture.served.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_unanswered_request_is_replayed_to_a_successor_that_predates_it() {
    let ((mut lost, end), (mut successor, its_end)) = (duplex(1 << 20), duplex(1 << 20));
    let mut fixture = fixture(server(1, None), vec![Some(end), Some(its_end)]);
    fixture.client.write_all(b"quest").await.unwrap();
    expect_bytes(&mut lost, b"quest").await;
    fixture.target.send_replace(server(2, Some((1, 7))));
    expect_bytes(&mut successor, b"quest").await;
    fixture.client.write_all(b"ion").await.unwrap();
    expect_bytes(&mut successor, b"ion").await;
    successor.write_all(b"answer").await.unwrap();
    expect_bytes(&mut fixture.client, b"answer").await;
    // The client has been answered, so the next failure ends its connection.
    fixture.target.send_replace(server(3, Some((2, 7))));
    let error = fixture.served.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
}

#[tokio::test]
async fn a_request_that_the_successor_may_have_processed_is_not_replayed() {
    let ((mut lost, end), (_successor, its_end)) = (duplex(1 << 20), duplex(1 << 20));
    let mut fixture = fixture(server(1, None), vec![Some(end), Some(its_end)]);
    fixture.client.write_all(b"count").await.unwrap();
    expect_bytes(&mut lost, b"count").await;
    fixture.target.send_replace(server(2, Some((1, 8))));
    let error = fixture.served.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    assert_eq!(fixture.reached.recv().await.unwrap(), server(1, None));
    assert!(fixture.reached.recv().await.is_none(), "the successor was given the client");
}

/// A VM that dies on a live node breaks its connections before the failure is known.
#[tokio::test]
async fn a_connection_that_breaks_unanswered_waits_for_a_failover() {
    struct Breaks(Mutex<Option<DuplexStream>>);
    impl Connector for Breaks {
        async fn reach(&self, server: &Target) -> io::Result<Box<dyn Stream>> {
            if *server != self::server(1, None) {
                let (mut theirs, end) = duplex(1 << 20);
                theirs.write_all(b"answer").await?;
                *self.0.lock() = Some(theirs);
                return Ok(Box::new(end));
            }
            Ok(Box::new(broken()))
        }
    }
    let (mut client, ours) = duplex(1 << 20);
    let (target, targets) = watch::channel(server(1, None));
    let (_newest, newest) = watch::channel(None);
    let connector = Breaks(Mutex::new(None));
    let serving = serve_client(ours, targets, newest, limits::CLIENT_HOLD, &connector);
    let asking = async {
        client.write_all(b"question").await.unwrap();
        target.send_replace(Target::Hold);
        target.send_replace(server(2, Some((1, 0))));
        expect_bytes(&mut client, b"answer").await;
        drop((client, connector.0.lock().take()));
    };
    let (served, ()) = tokio::join!(serving, asking);
    served.unwrap();
}

/// A connection whose other end has reset it.
fn broken() -> impl Stream {
    tokio::io::join(Reset, tokio::io::sink())
}

struct Reset;

impl tokio::io::AsyncRead for Reset {
    fn poll_read(
        self: std::pin::Pin<&mut Self>,
        _context: &mut std::task::Context<'_>,
        _buffer: &mut tokio::io::ReadBuf<'_>,
    ) -> std::task::Poll<io::Result<()>> {
        std::task::Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
    }
}
