//! Sends one probe to a service and checks the response.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::config::ProbeConfig;
use crate::service::proxy::dial::connect_with_priority;

/// The bytes read of an HTTP status line: the version, the code and a space.
const STATUS_BYTES: usize = 13;

/// The kind of probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// The port must accept a connection.
    Connect,
    /// An HTTP GET of this path must succeed.
    Http(String),
    /// The service's greeting must start with this text.
    Banner(String),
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
    pub(crate) fn of(config: &ProbeConfig) -> Self {
        match config {
            ProbeConfig { http: Some(path), .. } => Self::Http(path.clone()),
            ProbeConfig { banner: Some(text), .. } => Self::Banner(text.clone()),
            ProbeConfig { command: Some(program), .. } => Self::Command(program.clone()),
            _ => Self::Connect,
        }
    }

    /// Probes the service at this address.
    ///
    /// # Errors
    /// If there is no valid answer within `timeout`.
    pub(crate) async fn send(&self, address: SocketAddr, timeout: Duration) -> Result<(), ProbeError> {
        let answered = tokio::time::timeout(timeout, self.answer(address)).await;
        answered.map_err(|_| ProbeError::TimedOut(timeout))?
    }

    async fn answer(&self, address: SocketAddr) -> Result<(), ProbeError> {
        match self {
            Self::Connect => {
                connect_with_priority(address).await?;
                Ok(())
            }
            Self::Http(path) => {
                let mut stream = connect_with_priority(address).await?;
                let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
                stream.write_all(request.as_bytes()).await?;
                let found = beginning(&mut stream, STATUS_BYTES).await?;
                let status =
                    found.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse::<u16>().ok());
                let is_good = status.is_some_and(|status| (200..400).contains(&status));
                if is_good { Ok(()) } else { Err(ProbeError::Wrong { found }) }
            }
            Self::Banner(text) => {
                let found = beginning(&mut connect_with_priority(address).await?, text.len()).await?;
                if found == *text { Ok(()) } else { Err(ProbeError::Wrong { found }) }
            }
            Self::Command(program) => {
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

/// Reads up to `bytes`, or to the end of the stream.
async fn beginning(stream: &mut TcpStream, bytes: usize) -> io::Result<String> {
    let mut found = Vec::new();
    stream.take(bytes as u64).read_to_end(&mut found).await?;
    Ok(String::from_utf8_lossy(&found).into_owned())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Probes a service that sends `greeting`.
    async fn probed(probe: Request, greeting: &'static str) -> Result<(), ProbeError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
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
        let http = || Request::Http("/health".to_owned());
        let smtp = || Request::Banner("220 ".to_owned());
        probed(http(), "HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        probed(http(), "HTTP/1.0 302 Found\r\n\r\n").await.unwrap();
        probed(smtp(), "220 mail.example ESMTP\r\n").await.unwrap();
        probed(Request::Connect, "").await.unwrap();
        let wrong = async |probe, greeting| probed(probe, greeting).await.unwrap_err().to_string();
        assert_eq!(wrong(http(), "HTTP/1.1 503 Busy\r\n\r\n").await, "it answered \"HTTP/1.1 503 \"");
        assert_eq!(wrong(smtp(), "421 later\r\n").await, "it answered \"421 \"");
        assert_eq!(wrong(http(), "").await, "no answer within 300ms");
    }

    #[tokio::test]
    async fn a_command_probe_follows_the_exit_code() {
        let address = "127.0.0.1:9".parse().unwrap();
        let ask = async |program: &str| {
            Request::Command(program.into()).send(address, Duration::from_secs(60)).await
        };
        ask("true").await.unwrap();
        assert_eq!(ask("false").await.unwrap_err().to_string(), "false: exit status: 1");
        ask("/nowhere/at/all").await.unwrap_err();
    }
}
