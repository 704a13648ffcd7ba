//! The client for a daemon's admin API, which is HTTP over a Unix socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_node::operations::Failure;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};

/// Maximum response size. Fits a log of 100,000 snapshots.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// How long the daemon may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for queries; operations have none. An estimate for the slowest query, a log of 100,000 snapshots.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between progress queries during an operation.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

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

    /// Whether a daemon holds the socket, even if it does not respond.
    pub(crate) fn is_listening(&self) -> bool {
        // A stopped process keeps its socket, and the listen backlog accepts the connection.
        std::os::unix::net::UnixStream::connect(&self.socket).is_ok()
    }

    fn timed_out(&self) -> Failure {
        let (socket, seconds) = (self.socket.display(), RESPONSE_TIMEOUT.as_secs());
        Failure::new(12, format!("the daemon on {socket} did not respond within {seconds} s"))
            .with_hint("check its state with `ps`, and its log: it may be stopped or hung")
    }

    /// Starts an operation and waits for its result.
    pub(crate) fn post<T: DeserializeOwned>(&self, path: &str, call: &impl Serialize) -> Result<T, Failure> {
        let body = serde_json::to_vec(call).map_err(|error| Failure::new(1, error.to_string()))?;
        block_on(self.send(Method::POST, path, body))
    }

    /// Like [`Client::post`], but polls the path `watch` meanwhile and passes each response to `on_progress`. If that
    /// fails, the connection closes, which the daemon detects.
    pub(crate) fn post_with_progress<T: DeserializeOwned, W: DeserializeOwned>(
        &self,
        path: &str,
        call: &impl Serialize,
        watch: &str,
        mut on_progress: impl FnMut(Option<W>) -> Result<(), Failure>,
    ) -> Result<T, Failure> {
        let body = serde_json::to_vec(call).map_err(|error| Failure::new(1, error.to_string()))?;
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
        self.send(Method::GET, path, Vec::new()).await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<T, Failure> {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(&self.socket));
        let stream = match connecting.await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(unreachable(&self.socket, &error)),
            Err(_) => return Err(unreachable(&self.socket, &"the connection timed out")),
        };
        let lost = |error: hyper::Error| unreachable(&self.socket, &error);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| Failure::new(1, error.to_string()))?;
        let query = async {
            let response = sender.send_request(request).await.map_err(lost)?;
            let is_success = response.status().is_success();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| unreachable(&self.socket, &error))?.to_bytes();
            drop(sender);
            Ok::<_, Failure>((is_success, body))
        };
        let (response, _) = tokio::join!(query, connection);
        read(response?)
    }
}

fn read<T: DeserializeOwned>((is_success, body): (bool, Bytes)) -> Result<T, Failure> {
    let invalid =
        |error: serde_json::Error| Failure::new(1, format!("invalid response from the daemon: {error}"));
    if is_success {
        return serde_json::from_slice(&body).map_err(invalid);
    }
    Err(serde_json::from_slice(&body).unwrap_or_else(|_| {
        Failure::new(1, format!("the daemon refused the request: {}", String::from_utf8_lossy(&body)))
    }))
}

fn unreachable(socket: &Path, why: &dyn std::fmt::Display) -> Failure {
    Failure::new(12, format!("cannot reach the daemon on {}: {why}", socket.display()))
        .with_hint("start it with `snapctl node --config FILE`")
}

fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    runtime(&mut Builder::new_current_thread())?.block_on(future)
}

/// Builds a runtime with I/O and timers enabled.
pub(crate) fn runtime(builder: &mut Builder) -> Result<Runtime, Failure> {
    let runtime = builder.enable_all().build();
    runtime.map_err(|error| Failure::new(1, format!("cannot start the runtime: {error}")))
}
