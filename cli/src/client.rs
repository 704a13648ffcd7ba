//! The client for a daemon's admin API, which is HTTP over a Unix socket.
//!
//! The generic methods only encode and decode, so that hyper and the runtime are compiled once for all routes.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_node::admin::SocketAddress;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, Endpoint, Get, Octets, Post, StatusQuery, Stream, Upload};
use sustain_node::{NodeReport, exit};
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Maximum response size. Fits a log of 100,000 snapshots.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// How long the daemon may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for queries; operations have none. An estimate for the slowest query, a log of 100,000 snapshots.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between progress queries during an operation.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The directory of a node that the package installed.
const INSTALLED_DIRECTORY: &str = "/var/lib/sustain";

type RequestBody = BoxBody<Bytes, Infallible>;
type Response = Result<Bytes, Failure>;
type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Failure>;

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

    /// Returns the node's status, without restore points.
    pub(crate) fn status(&self) -> Result<NodeReport, Failure> {
        self.get(routes::STATUS.query(&StatusQuery::default()))
    }

    /// Sends a query and waits for the response.
    pub(crate) fn get<R: DeserializeOwned>(&self, route: Get<(), R>) -> Result<R, Failure> {
        self.get_within(route, Some(RESPONSE_TIMEOUT))
    }

    /// Sends a query with another timeout. A query that waits for other nodes needs none, because the daemon bounds
    /// its time.
    pub(crate) fn get_within<R: DeserializeOwned>(
        &self,
        route: Get<(), R>,
        timeout: Option<Duration>,
    ) -> Result<R, Failure> {
        decode(&self.call(&route.endpoint, empty(), timeout)?)
    }

    /// Sends a query from inside a runtime, without a timeout.
    pub(crate) async fn get_async<R: DeserializeOwned>(&self, route: Get<(), R>) -> Result<R, Failure> {
        decode(&self.send(&route.endpoint, empty(), None).await?)
    }

    /// Whether a daemon holds the socket, even if it does not respond.
    pub(crate) fn is_listening(&self) -> bool {
        // A stopped process keeps its socket, and the listen backlog accepts the connection.
        SocketAddress::of(&self.socket).and_then(|address| address.connect()).is_ok()
    }

    fn timed_out(&self, timeout: Duration) -> Failure {
        let socket = self.socket.display();
        let seconds = timeout.as_secs();
        Failure::new(exit::UNREACHABLE, format!("the daemon on {socket} did not respond within {seconds} s"))
            .with_hint("check its state with `ps`, and its log: it may be stopped or hung")
    }

    /// Starts an operation and waits for its result.
    pub(crate) fn post<B: Serialize, R: DeserializeOwned>(
        &self,
        route: Post<B, R>,
        call: &B,
    ) -> Result<R, Failure> {
        decode(&self.call(&route.endpoint, json(call)?, None)?)
    }

    /// Sends raw bytes and waits for the result.
    pub(crate) fn post_octets<R: DeserializeOwned>(
        &self,
        route: Post<Octets, R>,
        bytes: Bytes,
    ) -> Result<R, Failure> {
        decode(&self.call(&route.endpoint, Full::new(bytes).boxed(), None)?)
    }

    /// Starts an operation, and passes each part of its response to `on_part` as it arrives. If that fails, the
    /// connection closes, which the daemon detects.
    pub(crate) fn post_streamed<B: Serialize>(
        &self,
        route: Post<B, Stream>,
        call: &B,
        mut on_part: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        block_on(pin!(self.send(&route.endpoint, json(call)?, Some(&mut on_part))))?;
        Ok(())
    }

    /// Starts an operation, polls the route `watch` meanwhile, and passes each response to `on_progress`. If that
    /// fails, the connection closes, which the daemon detects.
    pub(crate) fn post_with_progress<B: Serialize, R: DeserializeOwned, W: DeserializeOwned>(
        &self,
        route: Post<B, R>,
        call: &B,
        watch: Get<(), Option<W>>,
        mut on_progress: impl FnMut(Option<W>) -> Result<(), Failure>,
    ) -> Result<R, Failure> {
        let mut on_poll = |body: &[u8]| on_progress(decode(body).unwrap_or(None));
        decode(&self.call_watched(&route.endpoint, json(call)?, &watch.endpoint, &mut on_poll)?)
    }

    /// Like [`Client::post_with_progress`], with a body that another thread supplies in parts.
    pub(crate) fn upload<R: DeserializeOwned, W: DeserializeOwned>(
        &self,
        route: Post<Upload, R>,
        parts: mpsc::Receiver<Vec<u8>>,
        watch: Get<(), Option<W>>,
        mut on_progress: impl FnMut(Option<W>) -> Result<(), Failure>,
    ) -> Result<R, Failure> {
        let mut on_poll = |body: &[u8]| on_progress(decode(body).unwrap_or(None));
        decode(&self.call_watched(&route.endpoint, Parts(parts).boxed(), &watch.endpoint, &mut on_poll)?)
    }

    fn call(&self, endpoint: &Endpoint, body: RequestBody, timeout: Option<Duration>) -> Response {
        let timed = async {
            let response = self.send(endpoint, body, None);
            let Some(timeout) = timeout else { return response.await };
            tokio::time::timeout(timeout, response).await.map_err(|_| self.timed_out(timeout))?
        };
        block_on(pin!(timed))
    }

    fn call_watched(
        &self,
        endpoint: &Endpoint,
        body: RequestBody,
        watch: &Endpoint,
        on_poll: Sink<'_>,
    ) -> Response {
        let watched = async {
            let mut operation = pin!(self.send(endpoint, body, None));
            loop {
                tokio::select! {
                    response = &mut operation => return response,
                    () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                        // A failed progress query counts as an empty response, and is retried at the next interval.
                        on_poll(&self.send(watch, empty(), None).await.unwrap_or_default())?;
                    }
                }
            }
        };
        block_on(pin!(watched))
    }

    /// Sends a request. The body of a successful response goes to `on_part` if given, and is returned otherwise.
    async fn send(&self, endpoint: &Endpoint, body: RequestBody, on_part: Option<Sink<'_>>) -> Response {
        let stream = self.connect().await.map_err(|error| cannot_connect(&self.socket, &error))?;
        let lost = |error: hyper::Error| unreachable(&self.socket, &error);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
        let request = Request::builder()
            .method(&endpoint.method)
            .uri(endpoint.uri())
            .header("host", "localhost")
            .header(CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
        let query = async {
            let response = sender.send_request(request).await.map_err(lost)?;
            let status = response.status();
            let mut body = response.into_body();
            if !status.is_success() {
                return Err(refusal(status, &self.collect(body).await?));
            }
            let Some(on_part) = on_part else { return self.collect(body).await };
            while let Some(frame) = body.frame().await {
                if let Some(part) = frame.map_err(lost)?.data_ref() {
                    on_part(part)?;
                }
            }
            Ok(Bytes::new())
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

/// A request body that ends when its sender is dropped.
struct Parts(mpsc::Receiver<Vec<u8>>);

impl Body for Parts {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0.poll_recv(context).map(|part| part.map(|part| Ok(Frame::data(part.into()))))
    }
}

fn empty() -> RequestBody {
    Full::default().boxed()
}

fn json(call: &impl Serialize) -> Result<RequestBody, Failure> {
    match serde_json::to_vec(call) {
        Ok(body) => Ok(Full::from(body).boxed()),
        Err(error) => Err(Failure::new(exit::FAILURE, error.to_string())),
    }
}

fn decode<R: DeserializeOwned>(body: &[u8]) -> Result<R, Failure> {
    serde_json::from_slice(body).map_err(invalid_response)
}

fn invalid_response(error: serde_json::Error) -> Failure {
    Failure::new(exit::FAILURE, format!("invalid response from the daemon: {error}"))
}

fn refusal(status: StatusCode, body: &[u8]) -> Failure {
    if status == StatusCode::NOT_FOUND && body.is_empty() {
        return Failure::new(exit::FAILURE, "the daemon runs an older version, which lacks this command")
            .with_hint("restart the node with this version");
    }
    serde_json::from_slice(body).unwrap_or_else(|_| {
        let text = String::from_utf8_lossy(body);
        Failure::new(exit::FAILURE, format!("the daemon refused the request: {text}"))
    })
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

fn block_on(future: Pin<&mut (dyn Future<Output = Response> + '_)>) -> Response {
    runtime(&mut Builder::new_current_thread())?.block_on(future)
}

/// Builds a runtime with I/O and timers enabled.
pub(crate) fn runtime(builder: &mut Builder) -> Result<Runtime, Failure> {
    let runtime = builder.enable_all().build();
    runtime.map_err(|error| Failure::new(exit::FAILURE, format!("cannot start the runtime: {error}")))
}
