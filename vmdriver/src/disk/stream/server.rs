//! The node's end of the socket: takes each request's writes, and then passes it to the [`OutputHold`].

use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use sustain_proto::DiskChange;

use super::receiver::Receiver;
use super::wire::{HEAD_BYTES, Head, Kind, REPLY_BYTES, SOCKET};
use crate::limits::STREAM_READ_BUFFER_BYTES;
use crate::spec::{OutputHold, SharedHold};
use crate::sys::label::Label;
use crate::sys::socket_server::SocketServer;

/// Serves a hold in a disk's directory. It must be called before the disk server starts.
pub(crate) fn serve(
    dir: &Path,
    label: Label,
    hold: SharedHold,
    receiver: Arc<Receiver>,
) -> io::Result<SocketServer> {
    let serve = move |stream: UnixStream, _: &AtomicBool| answer(&stream, &*hold.0, &receiver);
    SocketServer::start(&dir.join(SOCKET), "disk-hold", label, Arc::new(serve))
}

/// Answers requests until the disk server closes the connection.
fn answer(mut stream: &UnixStream, hold: &dyn OutputHold, receiver: &Receiver) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(STREAM_READ_BUFFER_BYTES, stream);
    loop {
        let mut head = [0; HEAD_BYTES];
        reader.read_exact(&mut head)?;
        let head = Head::decode(&head).ok_or(io::ErrorKind::InvalidData)?;
        // Only the memory that the records have filled is resident.
        let mut records = vec![0; head.records_bytes];
        reader.read_exact(&mut records)?;
        let is_followed = receiver.receive(head, &records);
        drop(records);
        let value = match head.kind {
            Kind::Flush => {
                hold.flush();
                0
            }
            Kind::AdmitData => hold.admit(DiskChange::Data),
            Kind::AdmitZeros => hold.admit(DiskChange::Zeros),
            Kind::RequestBytesMax => hold.request_bytes_max(),
            Kind::Deliver => 0,
        };
        let mut reply = [u8::from(is_followed); REPLY_BYTES];
        reply[..8].copy_from_slice(&value.to_le_bytes());
        stream.write_all(&reply)?;
    }
}
