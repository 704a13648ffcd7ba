//! Stands between clients and a mail server, and notes when each mail was accepted.
//!
//! postal counts by the minute; what a pause or an outage does to clients shows within seconds.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// What Postfix says when a mail is safe with it.
const ACCEPTED: &[u8] = b"250 2.0.0 Ok: queued";
/// More than the longest answer.
const ANSWER_BYTES: usize = 4_096;
/// How often it is looked for new connections.
const PACE: Duration = Duration::from_millis(2);

/// Moments at which mails were accepted.
#[derive(Debug, Clone, Default)]
pub struct Accepted(Arc<Mutex<Vec<Instant>>>);

impl Accepted {
    /// How many there were from one moment to another.
    #[must_use]
    pub fn between(&self, from: Instant, to: Instant) -> usize {
        self.all().iter().filter(|at| (from..to).contains(*at)).count()
    }

    /// All of them, in order.
    #[must_use]
    pub fn all(&self) -> Vec<Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn note(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Instant::now());
    }
}

/// A port that leads to the mail server's. Dropping it takes no more connections.
#[derive(Debug)]
pub struct Relay {
    /// Where clients connect.
    pub address: SocketAddr,
    /// What was accepted through it.
    pub accepted: Accepted,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Relay {
    /// Listens on a free port from now on.
    ///
    /// # Errors
    /// If there is none.
    pub fn start(server: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let (address, accepted) = (listener.local_addr()?, Accepted::default());
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, noted) = (Arc::clone(&stop), accepted.clone());
        let serve = move || {
            while !stopped.load(SeqCst) {
                match listener.accept() {
                    // One that fails is the client's to try again.
                    Ok((client, _)) => drop(join(client, server, &noted)),
                    Err(_) => std::thread::sleep(PACE),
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

/// Connects a client with the server, by two threads that end with the connection.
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

/// Until either side ends. An answer of one line comes in one piece, since the server writes it at once.
fn copy(mut from: TcpStream, mut to: TcpStream, mut see: impl FnMut(&[u8])) {
    let mut buffer = [0; ANSWER_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        see(&buffer[..bytes]);
        if to.write_all(&buffer[..bytes]).is_err() {
            break;
        }
    }
    // The other direction ends, too.
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
