//! Asks a service something, and looks at the answer (P17).

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::config::ProbeConfig;
use crate::service::proxy::dial::connect_with_priority;

/// Most bytes of a status line that are looked at: the version, the number, and a blank.
const STATUS_BYTES: usize = 13;

/// What is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// Whether a connection is taken.
    Connect,
    /// This path over HTTP.
    Http(String),
    /// What it says first, which is to begin like this.
    Banner(String),
    /// This program, which asks by itself.
    Command(PathBuf),
}

/// Why an answer is none, or not good.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    /// No answer came in time.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// The connection failed, or ended before an answer.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It answered otherwise.
    #[error("it answered {found:?}")]
    Wrong {
        /// The beginning of the answer.
        found: String,
    },
    /// The program says that the service does not work.
    #[error("{}: {status}", program.display())]
    Command {
        /// The program.
        program: PathBuf,
        /// How it ended.
        status: ExitStatus,
    },
}

impl Request {
    /// As a service's configuration has it.
    #[must_use]
    pub(crate) fn of(config: &ProbeConfig) -> Self {
        match config {
            ProbeConfig { http: Some(path), .. } => Self::Http(path.clone()),
            ProbeConfig { banner: Some(text), .. } => Self::Banner(text.clone()),
            ProbeConfig { command: Some(program), .. } => Self::Command(program.clone()),
            _ => Self::Connect,
        }
    }

    /// Asks at this address.
    ///
    /// # Errors
    /// If there is no good answer within `patience`.
    pub(crate) async fn send(&self, address: SocketAddr, patience: Duration) -> Result<(), ProbeError> {
        let answered = tokio::time::timeout(patience, self.answer(address)).await;
        answered.map_err(|_| ProbeError::TimedOut(patience))?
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

/// So many bytes, or fewer if there are no more.
async fn beginning(stream: &mut TcpStream, bytes: usize) -> io::Result<String> {
    let mut found = Vec::new();
    stream.take(bytes as u64).read_to_end(&mut found).await?;
    Ok(String::from_utf8_lossy(&found).into_owned())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// What a service that says this is told of.
    async fn probed(question: Request, said: &'static str) -> Result<(), ProbeError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = async {
            let (mut client, _) = listener.accept().await.unwrap();
            client.write_all(said.as_bytes()).await.unwrap();
            // It waits for more for ever.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            outcome = question.send(address, Duration::from_millis(300)) => outcome,
            () = serving => unreachable!(),
        }
    }

    #[tokio::test]
    async fn answers_are_good_or_say_what_is_wrong() {
        let http = || Request::Http("/health".to_owned());
        let smtp = || Request::Banner("220 ".to_owned());
        probed(http(), "HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        probed(http(), "HTTP/1.0 302 Found\r\n\r\n").await.unwrap();
        probed(smtp(), "220 mail.example ESMTP\r\n").await.unwrap();
        probed(Request::Connect, "").await.unwrap();
        let wrong = async |question, said| probed(question, said).await.unwrap_err().to_string();
        assert_eq!(wrong(http(), "HTTP/1.1 503 Busy\r\n\r\n").await, "it answered \"HTTP/1.1 503 \"");
        assert_eq!(wrong(smtp(), "421 later\r\n").await, "it answered \"421 \"");
        assert_eq!(wrong(http(), "").await, "no answer within 300ms");
    }

    #[tokio::test]
    async fn a_program_says_by_its_exit_code_whether_the_service_works() {
        let address = "127.0.0.1:9".parse().unwrap();
        let ask = async |program: &str| {
            Request::Command(program.into()).send(address, Duration::from_secs(60)).await
        };
        ask("true").await.unwrap();
        assert_eq!(ask("false").await.unwrap_err().to_string(), "false: exit status: 1");
        ask("/nowhere/at/all").await.unwrap_err();
    }
}
