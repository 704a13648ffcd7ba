//! Serves chunks to the disk server. Runs in the node's process.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::wire::{self, Kind};
use crate::disk::storage::fetcher::{Need, Supplier};
use crate::driver::{BlockSource, Unavailable, chunk_bytes};
use crate::limits::BLOCK_WRITE_TIMEOUT;
use crate::sys::label::Label;
use crate::sys::socket_server::SocketServer;

/// Serves a block source on a socket until dropped.
#[derive(Debug)]
pub(crate) struct Server {
    _socket: SocketServer,
}

impl Server {
    /// Starts serving. Replaces a stale socket file.
    pub(crate) fn start(socket: &Path, label: Label, source: Arc<dyn BlockSource>) -> io::Result<Self> {
        let serve = move |stream: UnixStream, stop: &AtomicBool| serve(stream, &*source, stop);
        Ok(Self { _socket: SocketServer::start(socket, "disk-blocks", label, Arc::new(serve))? })
    }
}

fn serve(mut stream: UnixStream, source: &dyn BlockSource, stop: &AtomicBool) -> io::Result<()> {
    stream.set_write_timeout(Some(BLOCK_WRITE_TIMEOUT))?;
    let mut hello = [0; wire::HELLO.len()];
    stream.read_exact(&mut hello)?;
    stream.write_all(&wire::HELLO)?;
    if hello != wire::HELLO {
        return Ok(());
    }
    let mut buffer = vec![0; sustain_proto::limits::CHUNK_BYTES];
    while !stop.load(Ordering::SeqCst) {
        let mut request = [0; wire::REQUEST_BYTES];
        stream.read_exact(&mut request)?;
        let wire::Request { chunk, kind } =
            wire::Request::decode(request).ok_or(io::ErrorKind::InvalidData)?;
        if kind == Kind::NextData {
            stream.write_all(&source.next_data(chunk).to_le_bytes())?;
            continue;
        }
        if kind == Kind::MayBeLost {
            stream.write_all(&u64::from(source.may_be_lost(chunk)).to_le_bytes())?;
            continue;
        }
        let need = if kind == Kind::Prefetch { Need::Prefetch } else { Need::Demand };
        let (result, bytes) = match chunk_bytes(chunk, source.bytes()) {
            Some(bytes) => (source.supply(chunk, need, &mut buffer[..bytes]), bytes),
            None => (Err(Unavailable::new("the disk has no such chunk")), 0),
        };
        stream.write_all(&wire::reply(result, &buffer[..bytes]))?;
    }
    Ok(())
}
