//! One connection to the demo's service that stays open across the kill.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::workload::{RESPONSE_BYTES_MAX, Response};

/// Response timeout. The demo reads only while the service is answering other clients.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP connection with keep-alive. Its requests do not change the count.
pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
    /// The client's end, which identifies the connection in the output.
    pub(crate) local: SocketAddr,
}

impl Connection {
    /// Connects, and waits for the response to a first request.
    pub(crate) async fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        let mut connection = Self { local: stream.local_addr()?, stream: BufReader::new(stream) };
        connection.send().await?;
        connection.receive().await?;
        Ok(connection)
    }

    /// Sends a request.
    pub(crate) async fn send(&mut self) -> io::Result<()> {
        self.stream.write_all(b"GET /peek HTTP/1.1\r\nHost: counter\r\n\r\n").await
    }

    /// Reads the response to the last request.
    pub(crate) async fn receive(&mut self) -> io::Result<Response> {
        tokio::time::timeout(RESPONSE_TIMEOUT, self.read_response()).await?
    }

    async fn read_response(&mut self) -> io::Result<Response> {
        let mut response = (&mut self.stream).take(RESPONSE_BYTES_MAX);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if response.read_line(&mut head).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let bytes = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
        let bytes = bytes.filter(|_| head.starts_with("HTTP/1.1 200 "));
        let bytes = bytes.ok_or_else(|| io::Error::other("unexpected response"))?;
        let mut body = Vec::new();
        response.take(bytes).read_to_end(&mut body).await?;
        Ok(serde_json::from_slice(&body)?)
    }
}
