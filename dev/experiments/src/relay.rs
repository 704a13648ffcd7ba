//! A proxy between clients and a mail server that records when each message is accepted.
//!
//! postal reports only per minute, but the effect of a pause or an outage shows within seconds.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Postfix's response when it has queued a message.
const ACCEPTED: &[u8] = b"250 2.0.0 Ok: queued";
/// More than the longest response.
const ANSWER_BYTES: usize = 4_096;
/// The pause between two polls for new connections.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The times at which messages were accepted.
#[derive(Debug, Clone, Default)]
pub struct Accepted(Arc<Mutex<Vec<Instant>>>);

impl Accepted {
    /// The number of messages accepted in a period.
    #[must_use]
    pub fn between(&self, from: Instant, to: Instant) -> usize {
        self.all().iter().filter(|at| (from..to).contains(*at)).count()
    }

    /// All times, in order.
    #[must_use]
    pub fn all(&self) -> Vec<Instant> {
        self.0.lock().clone()
    }

    fn note(&self) {
        self.0.lock().push(Instant::now());
    }
}

/// A port that forwards to the mail server. Dropping it closes the listener.
#[derive(Debug)]
pub struct Relay {
    /// The address for clients.
    pub address: SocketAddr,
    /// The messages accepted through it.
    pub accepted: Accepted,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Relay {
    /// Starts listening on a free port.
    ///
    /// # Errors
    /// If no port is free.
    pub fn start(server: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let (address, accepted) = (listener.local_addr()?, Accepted::default());
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, noted) = (Arc::clone(&stop), accepted.clone());
        let serve = move || {
            while !stopped.load(SeqCst) {
                match listener.accept() {
                    // The client retries a failed connection.
                    Ok((client, _)) => drop(join(client, server, &noted)),
                    Err(_) => std::thread::sleep(POLL_INTERVAL),
                }
            }
        };
        Ok(Self { address, accepted, stop, thread: Some(std::thread::spawn(serve)) })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.store(true, SeqCst);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Connects a client to the server, with two threads that exit when the connection closes.
fn join(client: TcpStream, server: SocketAddr, accepted: &Accepted) -> std::io::Result<()> {
    client.set_nonblocking(false)?;
    let server = TcpStream::connect(server)?;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
    }
    let (from_client, to_server) = (client.try_clone()?, server.try_clone()?);
    let accepted = accepted.clone();
    std::thread::spawn(move || copy(from_client, to_server, |_| {}));
    std::thread::spawn(move || {
        copy(server, client, |answer| {
            if answer.windows(ACCEPTED.len()).any(|part| part == ACCEPTED) {
                accepted.note();
            }
        });
    });
    Ok(())
}

/// Copies until either side closes. A one-line response arrives in one read, because the server writes it at once.
fn copy(mut from: TcpStream, mut to: TcpStream, mut see: impl FnMut(&[u8])) {
    let mut buffer = [0; ANSWER_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        see(&buffer[..bytes]);
        if to.write_all(&buffer[..bytes]).is_err() {
            break;
        }
    }
    // Close the other direction too.
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
