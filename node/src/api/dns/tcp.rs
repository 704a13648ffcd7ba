//! DNS over TCP (RFC 7766). The port is unauthenticated, so connections and their time are bounded.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;

use axum::serve::Listener;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use crate::limits::{DNS_CONNECTIONS_MAX, DNS_DATAGRAM_BYTES_MAX, DNS_QUERY_TIMEOUT};

/// Serves connections until it is dropped. Idle ones cannot keep others out, because the oldest makes room.
pub(super) async fn serve<F>(mut listener: TcpListener, answer: F)
where
    F: Fn(IpAddr, &[u8]) -> Option<Vec<u8>> + Clone + Send + Sync + 'static,
{
    let (mut tasks, mut open) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        let (mut stream, from) = Listener::accept(&mut listener).await;
        while tasks.try_join_next().is_some() {}
        open.retain(|task| !task.is_finished());
        if open.len() >= DNS_CONNECTIONS_MAX {
            open.pop_front().inspect(AbortHandle::abort);
        }
        let answer = answer.clone();
        open.push_back(tasks.spawn(async move {
            let answer = |query: &[u8]| answer(from.ip(), query);
            while let Ok(Ok(())) =
                tokio::time::timeout(DNS_QUERY_TIMEOUT, exchange(&mut stream, answer)).await
            {}
        }));
    }
}

/// Answers one query. Each message is preceded by its length.
async fn exchange(stream: &mut TcpStream, answer: impl Fn(&[u8]) -> Option<Vec<u8>>) -> io::Result<()> {
    let bytes = stream.read_u16().await?;
    if bytes > DNS_DATAGRAM_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; bytes.into()];
    stream.read_exact(&mut query).await?;
    let response = answer(&query).ok_or(io::ErrorKind::InvalidData)?;
    let length = u16::try_from(response.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), &response[..]].concat()).await
}
