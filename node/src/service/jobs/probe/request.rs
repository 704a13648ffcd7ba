//! Sends one probe to a service and checks the response.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::config::compose::STATUS_PORT;
use crate::config::{ProbeConfig, ResolvedService};
use crate::service::proxy::direct::connect_with_priority;
use crate::service::proxy::header::proxy_header;

/// The bytes read of an HTTP status line: the version, the code and a space.
const STATUS_BYTES: usize = 13;

/// A probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    kind: Kind,
    /// Whether the port expects a PROXY header.
    has_header: bool,
}

/// The kind of probe.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    /// The port must accept a connection.
    Connect,
    /// An HTTP GET of this path must succeed.
    Http(String),
    /// The service's greeting must start with this text.
    Banner(String),
    /// The appliance must have booted. Older ones say `failing` for a sick container, which is no fault of the guest.
    Appliance,
    /// This program must exit successfully.
    Command(PathBuf),
}

/// Why a probe failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    /// No answer arrived in time.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// The connection failed, or ended before an answer.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The answer was not the expected one.
    #[error("it answered {found:?}")]
    Wrong {
        /// The beginning of the answer.
        found: String,
    },
    /// The program reported a failure.
    #[error("{}: {status}", program.display())]
    Command {
        /// The program.
        program: PathBuf,
        /// Its exit status.
        status: ExitStatus,
    },
}

impl Request {
    /// The probe that the configuration describes.
    #[must_use]
    pub(crate) fn of(config: &ProbeConfig, service: &ResolvedService) -> Self {
        let kind = match config {
            ProbeConfig { http: Some(path), .. } => Kind::Http(path.clone()),
            ProbeConfig { port: Some(STATUS_PORT), banner: Some(_), .. } if service.compose => {
                Kind::Appliance
            }
            ProbeConfig { banner: Some(text), .. } => Kind::Banner(text.clone()),
            ProbeConfig { command: Some(program), .. } => Kind::Command(program.clone()),
            _ => Kind::Connect,
        };
        let forward = config.forward(&service.forwards);
        Self {
            kind,
            has_header: forward.is_some_and(|forward| service.proxy_protocol.contains(&forward.guest_port)),
        }
    }

    pub(super) const fn is_command(&self) -> bool {
        matches!(self.kind, Kind::Command(_))
    }

    /// Probes the service at this address.
    ///
    /// # Errors
    /// If there is no valid answer within `timeout`.
    pub(crate) async fn send(&self, address: SocketAddr, timeout: Duration) -> Result<(), ProbeError> {
        let mut received = Vec::new();
        let outcome = tokio::time::timeout(timeout, self.answer(address, &mut received)).await;
        let outcome = outcome.unwrap_or(Err(ProbeError::TimedOut(timeout)));
        if outcome.is_err() && !received.is_empty() {
            return Err(ProbeError::Wrong { found: String::from_utf8_lossy(&received).into_owned() });
        }
        outcome
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let mut stream = connect_with_priority(address).await?;
        if self.has_header {
            // The specification asks this of health checks, because some servers, such as Postfix, refuse `UNKNOWN`.
            stream.write_all(&proxy_header(stream.local_addr()?, address)).await?;
        }
        Ok(stream)
    }

    /// Sends the probe. `received` keeps the beginning of an answer that breaks off.
    async fn answer(&self, address: SocketAddr, received: &mut Vec<u8>) -> Result<(), ProbeError> {
        match &self.kind {
            Kind::Connect => {
                self.connect(address).await?;
                Ok(())
            }
            Kind::Http(path) => {
                let mut stream = self.connect(address).await?;
                let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
                stream.write_all(request.as_bytes()).await?;
                let found = beginning(&mut stream, STATUS_BYTES, received).await?;
                let status =
                    found.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse::<u16>().ok());
                let is_good = status.is_some_and(|status| (200..400).contains(&status));
                if is_good { Ok(()) } else { Err(ProbeError::Wrong { found }) }
            }
            Kind::Banner(text) => {
                let found = beginning(&mut self.connect(address).await?, text.len(), received).await?;
                if found == *text { Ok(()) } else { Err(ProbeError::Wrong { found }) }
            }
            Kind::Appliance => {
                let found = beginning(&mut self.connect(address).await?, "working".len(), received).await?;
                if found == "working" || found == "failing" {
                    Ok(())
                } else {
                    Err(ProbeError::Wrong { found })
                }
            }
            Kind::Command(program) => {
                let mut command = tokio::process::Command::new(program);
                command.env("SUSTAIN_ADDRESS", address.to_string()).kill_on_drop(true);
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                let status = command.status().await?;
                if status.success() {
                    return Ok(());
                }
                Err(ProbeError::Command { program: program.clone(), status })
            }
        }
    }
}

/// Reads up to `bytes` into `received`, and returns them as text. A stream that ends without any is an error.
async fn beginning(stream: &mut TcpStream, bytes: usize, received: &mut Vec<u8>) -> io::Result<String> {
    let mut stream = stream.take(bytes as u64);
    while stream.read_buf(received).await? > 0 {}
    if received.is_empty() && bytes > 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection ended without an answer"));
    }
    Ok(String::from_utf8_lossy(received).into_owned())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Probes a service that sends `greeting`.
    async fn probed(kind: Kind, greeting: &'static str) -> Result<(), ProbeError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let probe = Request { kind, has_header: false };
        let serving = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.write_all(greeting.as_bytes()).await.unwrap();
            // The connection stays open.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            outcome = probe.send(address, Duration::from_millis(300)) => outcome,
            () = serving => unreachable!(),
        }
    }

    #[tokio::test]
    async fn a_probe_passes_or_describes_the_wrong_answer() {
        let http = || Kind::Http("/health".to_owned());
        let smtp = || Kind::Banner("220 ".to_owned());
        probed(http(), "HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        probed(http(), "HTTP/1.0 302 Found\r\n\r\n").await.unwrap();
        probed(smtp(), "220 mail.example ESMTP\r\n").await.unwrap();
        probed(Kind::Connect, "").await.unwrap();
        let wrong = async |probe, greeting| probed(probe, greeting).await.unwrap_err().to_string();
        assert_eq!(wrong(http(), "HTTP/1.1 503 Busy\r\n\r\n").await, "it answered \"HTTP/1.1 503 \"");
        assert_eq!(wrong(smtp(), "421 later\r\n").await, "it answered \"421 \"");
        assert_eq!(wrong(http(), "busy").await, "it answered \"busy\"");
        assert_eq!(wrong(Kind::Appliance, "booting\n").await, "it answered \"booting\"");
        probed(Kind::Appliance, "failing\n").await.unwrap();
        assert_eq!(wrong(http(), "").await, "no answer within 300ms");
    }

    #[tokio::test]
    async fn only_a_port_with_the_proxy_protocol_gets_a_header_first() {
        let service = "name = 'a'\nfirst-server = 'a'\nforwards = [{ listen = '0.0.0.0:1', guest-port = 1 }]";
        let service: crate::config::ServiceConfig = toml::from_str(service).unwrap();
        let mut service = crate::config::ServiceSettings::from(service).resolve();
        for (probe, proxied) in [("tcp", "1"), ("http:/", "1"), ("banner:HTTP", "1"), ("http:/", "2")] {
            service.proxy_protocol = vec![proxied.parse().unwrap()];
            let request = Request::of(&probe.parse().unwrap(), &service);
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let serving = async {
                let (mut client, from) = listener.accept().await.unwrap();
                let header = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {} {}\r\n", from.port(), address.port());
                let expected = if proxied == "1" { &header } else { "GET / " };
                assert_eq!(beginning(&mut client, expected.len(), &mut Vec::new()).await.unwrap(), expected);
                client.write_all(b"HTTP/1.1 200 OK\r\n").await.unwrap();
                client
            };
            tokio::join!(request.send(address, Duration::from_secs(10)), serving).0.unwrap();
        }
    }

    #[tokio::test]
    async fn a_command_probe_follows_the_exit_code() {
        let address = "127.0.0.1:9".parse().unwrap();
        let ask = async |program: &str| {
            Request { kind: Kind::Command(program.into()), has_header: false }
                .send(address, Duration::from_secs(60))
                .await
        };
        ask("true").await.unwrap();
        assert_eq!(ask("false").await.unwrap_err().to_string(), "false: exit status: 1");
        ask("/nowhere/at/all").await.unwrap_err();
    }
}
