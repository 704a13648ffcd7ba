//! Gives the disk server access to the node's [`OutputHold`], which delays flushes and writes in disk mode.
//!
//! A request is one byte, and its reply is a little-endian `u64`. Both ends are the same program.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::{FairMutex, Mutex};

use crate::limits::{DISK_BLOCK_BYTES, NBD_REQUEST_BYTES_MAX};
use crate::spec::{DiskChange, OutputHold, SharedHold};
use crate::sys::label::Label;
use crate::sys::socket_server::SocketServer;
use crate::sys::unix_socket;

const SOCKET: &str = "hold.sock";

const FLUSH: u8 = 0;
const ADMIT_DATA: u8 = 1;
const ADMIT_ZEROS: u8 = 2;
const REQUEST_BYTES_MAX: u8 = 3;

/// Serves a hold in a disk's directory. It must be called before the disk server starts.
pub(crate) fn serve(dir: &Path, label: Label, hold: SharedHold) -> io::Result<SocketServer> {
    let serve = move |stream: UnixStream, _: &AtomicBool| answer(stream, &*hold.0);
    SocketServer::start(&dir.join(SOCKET), "disk-hold", label, Arc::new(serve))
}

/// Answers requests until the disk server closes the connection.
fn answer(mut stream: UnixStream, hold: &dyn OutputHold) -> io::Result<()> {
    loop {
        let mut request = [0];
        stream.read_exact(&mut request)?;
        let reply = match request[0] {
            FLUSH => {
                hold.flush();
                0
            }
            ADMIT_DATA => hold.admit(DiskChange::Data),
            ADMIT_ZEROS => hold.admit(DiskChange::Zeros),
            REQUEST_BYTES_MAX => hold.request_bytes_max(),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        stream.write_all(&reply.to_le_bytes())?;
    }
}

/// The disk server's end. The default belongs to a disk without a hold, and delays nothing.
#[derive(Debug, Default)]
pub(crate) struct HoldClient {
    socket: Option<PathBuf>,
    idle: Mutex<Vec<UnixStream>>,
    /// The blocks that the node has admitted and the guest has not changed yet. The locks are fair, so that a small
    /// request does not wait for all of a large one.
    data_blocks: FairMutex<u64>,
    zero_blocks: FairMutex<u64>,
}

impl HoldClient {
    /// Uses the hold in a disk's directory, if the node serves one there.
    pub(crate) fn find(dir: &Path) -> io::Result<Self> {
        let socket = dir.join(SOCKET);
        if !socket.try_exists()? {
            return Ok(Self::default());
        }
        Ok(Self { socket: Some(socket), ..Self::default() })
    }

    fn ask(&self, request: u8) -> io::Result<u64> {
        let Some(socket) = &self.socket else { return Ok(u64::MAX) };
        let idle = self.idle.lock().pop();
        let mut stream = match idle {
            Some(stream) => stream,
            None => unix_socket::connect(socket)?,
        };
        let mut reply = [0; 8];
        stream.write_all(&[request])?;
        stream.read_exact(&mut reply)?;
        self.idle.lock().push(stream);
        Ok(u64::from_le_bytes(reply))
    }

    /// Returns when a flush may complete. The flush must fail if the node cannot be told of it.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.ask(FLUSH).map(drop)
    }

    /// Waits until some of `wanted_bytes` may change, and returns how many: all of them, or whole blocks.
    pub(crate) fn admit(&self, change: DiskChange, wanted_bytes: u64) -> io::Result<u64> {
        let (mut credit, request) = match change {
            DiskChange::Data => (self.data_blocks.lock(), ADMIT_DATA),
            DiskChange::Zeros => (self.zero_blocks.lock(), ADMIT_ZEROS),
        };
        if *credit == 0 {
            *credit = (self.ask(request)? / DISK_BLOCK_BYTES).max(1);
        }
        let blocks = wanted_bytes.div_ceil(DISK_BLOCK_BYTES).min(*credit);
        *credit -= blocks;
        Ok(wanted_bytes.min(blocks * DISK_BLOCK_BYTES))
    }

    /// The largest request that a new client is asked to send.
    pub(crate) fn request_bytes_max(&self) -> io::Result<u32> {
        Ok(self.ask(REQUEST_BYTES_MAX)?.min(NBD_REQUEST_BYTES_MAX.into()) as u32)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;

    #[derive(Debug, Default)]
    struct Calls(Mutex<Vec<Option<DiskChange>>>);

    impl OutputHold for Calls {
        fn ticket(&self) -> u64 {
            0
        }

        fn released(&self) -> u64 {
            0
        }

        fn watch(&self, _: Weak<dyn Fn() + Send + Sync>) {}

        fn flush(&self) {
            self.0.lock().push(None);
        }

        fn admit(&self, change: DiskChange) -> u64 {
            self.0.lock().push(Some(change));
            3 * DISK_BLOCK_BYTES
        }
    }

    #[test]
    fn the_node_hears_of_every_flush_and_of_writes_beyond_their_credit() {
        let dir = tempfile::tempdir().unwrap();
        let calls = Arc::new(Calls::default());
        let _server = serve(dir.path(), Label::NO_VM, SharedHold(calls.clone())).unwrap();
        let client = HoldClient::find(dir.path()).unwrap();
        assert_eq!(client.admit(DiskChange::Data, 512).unwrap(), 512);
        assert_eq!(client.admit(DiskChange::Data, 1 << 20).unwrap(), 2 * DISK_BLOCK_BYTES);
        client.flush().unwrap();
        assert_eq!(client.admit(DiskChange::Zeros, 1 << 20).unwrap(), 3 * DISK_BLOCK_BYTES);
        assert_eq!(*calls.0.lock(), [Some(DiskChange::Data), None, Some(DiskChange::Zeros)]);
    }

    #[test]
    fn a_flush_fails_if_the_node_cannot_be_told() {
        let dir = tempfile::tempdir().unwrap();
        let server = serve(dir.path(), Label::NO_VM, SharedHold(Arc::new(Calls::default()))).unwrap();
        let client = HoldClient::find(dir.path()).unwrap();
        drop(server);
        assert!(client.flush().is_err());
    }
}
