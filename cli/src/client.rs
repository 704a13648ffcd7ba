//! The client for a daemon's admin API, which is HTTP over a Unix socket.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_node::admin::SocketAddress;
use sustain_node::internal::exit;
use sustain_node::operations::Failure;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Maximum response size. Fits a log of 100,000 snapshots.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// How long the daemon may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for queries; operations have none. An estimate for the slowest query, a log of 100,000 snapshots.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between progress queries during an operation.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The directory of a node that the package installed.
const INSTALLED_DIRECTORY: &str = "/var/lib/sustain";

/// A client of one daemon.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    socket: PathBuf,
}

impl Client {
    /// Creates a client for the daemon that listens on `socket`.
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    /// Sends a query and waits for the response.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        block_on(async {
            let query = tokio::time::timeout(RESPONSE_TIMEOUT, self.get_async(path));
            query.await.unwrap_or_else(|_| Err(self.timed_out()))
        })
    }

    /// Like [`Client::get`], for a query that waits for other nodes. The daemon bounds its time.
    pub(crate) fn get_slowly<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        block_on(self.get_async(path))
    }

    /// Whether a daemon holds the socket, even if it does not respond.
    pub(crate) fn is_listening(&self) -> bool {
        // A stopped process keeps its socket, and the listen backlog accepts the connection.
        SocketAddress::of(&self.socket).and_then(|address| address.connect()).is_ok()
    }

    fn timed_out(&self) -> Failure {
        let (socket, seconds) = (self.socket.display(), RESPONSE_TIMEOUT.as_secs());
        Failure::new(exit::UNREACHABLE, format!("the daemon on {socket} did not respond within {seconds} s"))
            .with_hint("check its state with `ps`, and its log: it may be stopped or hung")
    }

    /// Starts an operation and waits for its result.
    pub(crate) fn post<T: DeserializeOwned>(&self, path: &str, call: &impl Serialize) -> Result<T, Failure> {
        block_on(self.send(Method::POST, path, json(call)?))
    }

    /// Starts an operation, and passes each part of its response to `on_part` as it arrives. If that fails, the
    /// connection closes, which the daemon detects.
    pub(crate) fn post_streamed(
        &self,
        path: &str,
        call: &impl Serialize,
        mut on_part: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        block_on(self.exchange(Method::POST, path, json(call)?, async |mut body| {
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| unreachable(&self.socket, &error))?;
                frame.data_ref().map_or(Ok(()), |part| on_part(part))?;
            }
            Ok(())
        }))
    }

    /// Like [`Client::post`], but polls the path `watch` meanwhile and passes each response to `on_progress`. If that
    /// fails, the connection closes, which the daemon detects.
    pub(crate) fn post_with_progress<T: DeserializeOwned, W: DeserializeOwned>(
        &self,
        path: &str,
        call: &impl Serialize,
        watch: &str,
        on_progress: impl FnMut(Option<W>) -> Result<(), Failure>,
    ) -> Result<T, Failure> {
        self.post_watched(path, json(call)?, watch, on_progress)
    }

    /// Like [`Client::post_with_progress`], with a body that another thread supplies in parts.
    pub(crate) fn upload<T: DeserializeOwned, W: DeserializeOwned>(
        &self,
        path: &str,
        parts: mpsc::Receiver<Vec<u8>>,
        watch: &str,
        on_progress: impl FnMut(Option<W>) -> Result<(), Failure>,
    ) -> Result<T, Failure> {
        self.post_watched(path, Parts(parts), watch, on_progress)
    }

    fn post_watched<T: DeserializeOwned, W: DeserializeOwned>(
        &self,
        path: &str,
        body: impl RequestBody,
        watch: &str,
        mut on_progress: impl FnMut(Option<W>) -> Result<(), Failure>,
    ) -> Result<T, Failure> {
        block_on(async {
            let mut operation = std::pin::pin!(self.send(Method::POST, path, body));
            loop {
                tokio::select! {
                    response = &mut operation => return response,
                    () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                        // A failed progress query is retried at the next interval.
                        on_progress(self.get_async(watch).await.unwrap_or(None))?;
                    }
                }
            }
        })
    }

    /// As [`Client::get`], inside a runtime.
    pub(crate) async fn get_async<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.send(Method::GET, path, Full::default()).await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl RequestBody,
    ) -> Result<T, Failure> {
        let body = self.exchange(method, path, body, async |body| self.collect(body).await).await?;
        serde_json::from_slice(&body).map_err(|error| {
            Failure::new(exit::FAILURE, format!("invalid response from the daemon: {error}"))
        })
    }

    /// Sends a request, and gives the body of a successful response to `read`.
    async fn exchange<T>(
        &self,
        method: Method,
        path: &str,
        body: impl RequestBody,
        read: impl AsyncFnOnce(Incoming) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let stream = self.connect().await.map_err(|error| cannot_connect(&self.socket, &error))?;
        let lost = |error: hyper::Error| unreachable(&self.socket, &error);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header(CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
        let query = async {
            let response = sender.send_request(request).await.map_err(lost)?;
            if response.status().is_success() {
                return read(response.into_body()).await;
            }
            let (status, body) = (response.status(), self.collect(response.into_body()).await?);
            if status == StatusCode::NOT_FOUND && body.is_empty() {
                return Err(unknown_route());
            }
            Err(serde_json::from_slice(&body).unwrap_or_else(|_| {
                Failure::new(
                    exit::FAILURE,
                    format!("the daemon refused the request: {}", String::from_utf8_lossy(&body)),
                )
            }))
        };
        let transport = async {
            // The query reports an error of the connection.
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            outcome = query => outcome,
            never = transport => never,
        }
    }

    async fn connect(&self) -> io::Result<UnixStream> {
        let address = SocketAddress::of(&self.socket)?;
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(address.path()));
        connecting.await.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the connection timed out"))?
    }

    async fn collect(&self, body: Incoming) -> Result<Bytes, Failure> {
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        Ok(body.map_err(|error| unreachable(&self.socket, &error))?.to_bytes())
    }
}

trait RequestBody: Body<Data = Bytes, Error = std::convert::Infallible> + 'static {}

impl RequestBody for Full<Bytes> {}
impl RequestBody for Parts {}

/// A request body that ends when its sender is dropped.
struct Parts(mpsc::Receiver<Vec<u8>>);

impl Body for Parts {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0.poll_recv(context).map(|part| part.map(|part| Ok(Frame::data(part.into()))))
    }
}

fn json(call: &impl Serialize) -> Result<Full<Bytes>, Failure> {
    serde_json::to_vec(call).map(Full::from).map_err(|error| Failure::new(exit::FAILURE, error.to_string()))
}

/// The failure for a route that the daemon does not have.
pub(crate) fn unknown_route() -> Failure {
    Failure::new(exit::FAILURE, "the daemon runs an older version, which lacks this command")
        .with_hint("restart the node with this version")
}

fn cannot_connect(socket: &Path, error: &io::Error) -> Failure {
    let failure = unreachable(socket, error);
    if error.kind() == io::ErrorKind::PermissionDenied {
        return failure.with_hint("run the command with sudo, or as the user who runs the node");
    }
    failure
}

fn unreachable(socket: &Path, why: &dyn std::fmt::Display) -> Failure {
    let start = if socket.starts_with(INSTALLED_DIRECTORY) {
        "sudo systemctl start sustain"
    } else {
        "snapctl node --config FILE"
    };
    Failure::new(exit::UNREACHABLE, format!("cannot reach the daemon on {}: {why}", socket.display()))
        .with_hint(format!("start it with `{start}`"))
}

fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    runtime(&mut Builder::new_current_thread())?.block_on(future)
}

/// Builds a runtime with I/O and timers enabled.
pub(crate) fn runtime(builder: &mut Builder) -> Result<Runtime, Failure> {
    let runtime = builder.enable_all().build();
    runtime.map_err(|error| Failure::new(exit::FAILURE, format!("cannot start the runtime: {error}")))
}
