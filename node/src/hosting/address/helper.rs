//! The connection to `packaging/hold-address`, which has the privileges to assign an address.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use sustain_proto::human::escaped;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// The socket of `sustain-address.socket`, and the variable that names another.
const SOCKET: &str = "/run/sustain-address.sock";
const SOCKET_VARIABLE: &str = "SUSTAIN_ADDRESS_SOCKET";

const TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: u64 = 512;

/// A connection that is opened when it is needed. Dropping it, or four seconds without a request, release the address.
#[derive(Default)]
pub(crate) struct Helper(Option<BufReader<UnixStream>>);

impl Helper {
    async fn exchange(&mut self, request: &str) -> io::Result<String> {
        // After any error, the next request starts another helper.
        let mut stream = match self.0.take() {
            Some(stream) => stream,
            None => BufReader::new(
                UnixStream::connect(std::env::var_os(SOCKET_VARIABLE).unwrap_or(SOCKET.into())).await?,
            ),
        };
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        let mut answer = String::new();
        (&mut stream).take(ANSWER_BYTES_MAX).read_line(&mut answer).await?;
        if answer.pop() != Some('\n') {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.0 = Some(stream);
        Ok(answer)
    }

    async fn ask(&mut self, request: &str) -> Result<String, String> {
        let was_connected = self.0.is_some();
        let attempts = async {
            match self.exchange(request).await {
                // The helper ends if this process has stalled.
                Err(_) if was_connected => self.exchange(request).await,
                outcome => outcome,
            }
        };
        let outcome = timeout(TIMEOUT, attempts).await.unwrap_or_else(|late| Err(late.into()));
        let answer =
            outcome.map_err(|error| format!("the unit sustain-address.socket does not answer: {error}"))?;
        match answer.strip_prefix("failed: ") {
            Some(why) => Err(format!("the unit sustain-address has failed: {}", escaped(why))),
            None => Ok(answer),
        }
    }

    /// Whether another machine answers for an address. This takes a second.
    pub(crate) async fn is_used(&mut self, address: Ipv4Addr, interface: &str) -> Result<bool, String> {
        Ok(self.ask(&format!("probe {address} {interface}")).await? != "ok")
    }

    /// Assigns an address for 30 s, and announces it.
    pub(crate) async fn hold(&mut self, address: Ipv4Addr, interface: &str) -> Result<(), String> {
        self.ask(&format!("hold {address} {interface}")).await.map(drop)
    }

    pub(crate) async fn release(&mut self) -> Result<(), String> {
        self.ask("release").await.map(drop)
    }

    pub(crate) async fn keep_alive(&mut self) -> Result<(), String> {
        self.ask("wait").await.map(drop)
    }
}
