//! An echo service for TCP and UDP. A line with the client's address precedes what it returns.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::thread::Builder;

use crate::STACK_BYTES;

const PORT: u16 = 7;
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// Serves both protocols in the background.
pub fn start() -> io::Result<()> {
    let (listener, socket) = (TcpListener::bind(("0.0.0.0", PORT))?, UdpSocket::bind(("0.0.0.0", PORT))?);
    Builder::new().stack_size(STACK_BYTES).spawn(move || {
        for stream in listener.incoming().flatten() {
            // If the thread cannot start, dropping the closure closes the connection.
            let _ = Builder::new().stack_size(STACK_BYTES).spawn(move || echo_stream(stream));
        }
    })?;
    Builder::new().stack_size(STACK_BYTES).spawn(move || {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        while let Ok((bytes, peer)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&[format!("{peer}\n").as_bytes(), &buffer[..bytes]].concat(), peer);
        }
    })?;
    Ok(())
}

fn echo_stream(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.write_all(format!("{}\n", stream.peer_addr()?).as_bytes())?;
    let mut buffer = [0; 16 << 10];
    loop {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            bytes => stream.write_all(&buffer[..bytes])?,
        }
    }
}
