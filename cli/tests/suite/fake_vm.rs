//! Real daemons over a VM driver without QEMU, for scenarios that do not concern QEMU.

pub(crate) mod daemon;
mod guest;
mod host;
mod stream;
mod tired_disk;
mod vm;

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::Cluster;
pub(crate) use guest::{FILL_BYTES, offset_of};
pub(crate) use host::{Handicap, set_handicap};
pub(crate) use vm::GUEST_PORT;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Configures nodes that run the fake VM, without starting them. Nodes that join later run it too.
pub(crate) fn planned(nodes: u8) -> Cluster {
    Cluster::planned_with(&daemon::program(), &std::env::temp_dir(), nodes, &[])
}

/// Writes a file that passes for a kernel. The fake VM does not read it, so it has only the signature.
pub(crate) fn kernel(directory: &Path) -> PathBuf {
    let path = directory.join("kernel");
    fs::write(&path, [&[0; 0x202][..], b"HdrS", &[0; 0x200]].concat()).unwrap();
    path
}

/// Sends one line to the guest's program, and returns its complete reply.
pub(crate) fn ask(entry: SocketAddr, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&entry, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(format!("{request}\n").as_bytes())?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply)?;
    Ok(reply.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?.to_owned())
}
