//! Questions over HTTP: to nodes, and to the test guest.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

const CONNECT_PATIENCE: Duration = Duration::from_secs(5);

/// What a server answers. Where its node is lost the question waits for the next one.
///
/// # Errors
/// If it does not answer in time, or refuses.
pub fn get(server: SocketAddr, path: &str, patience: Duration) -> anyhow::Result<Value> {
    let stream = TcpStream::connect_timeout(&server, CONNECT_PATIENCE)?;
    stream.set_read_timeout(Some(patience))?;
    answer(stream, path)
}

pub(crate) fn answer(mut stream: impl Read + Write, path: &str) -> anyhow::Result<Value> {
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").context("a strange answer")?;
    ensure!(head.contains(" 200 "), "{path} is refused: {body}");
    Ok(serde_json::from_str(body)?)
}
