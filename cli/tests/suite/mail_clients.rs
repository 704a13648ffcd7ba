//! Clients that send mail continuously, and external mail servers that receive some.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_testkit::mail::{MailServer, try_send};
use sustain_testkit::network::Network;

use crate::marks::mark_of;

/// The pause between two messages of one writer.
const SEND_INTERVAL: Duration = Duration::from_millis(300);

/// The timeout of a response. After it the writer starts another message, and the outcome of this one is unknown.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A message that a server has accepted.
#[derive(Debug, Clone)]
pub(crate) struct Accepted {
    pub(crate) id: String,
    /// A mark that covers the message, if the same primary served before and after it was sent.
    pub(crate) mark: Option<String>,
}

/// A client that sends one message after another to all users.
pub(crate) struct Writer {
    accepted: Arc<Mutex<Vec<Accepted>>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Writer {
    /// Starts in a node's namespace. `http` is that node's address for marks.
    pub(crate) fn start(
        network: &Network,
        node: u8,
        name: &str,
        server: MailServer,
        http: SocketAddr,
    ) -> Self {
        let (accepted, stop) = (Arc::<Mutex<Vec<Accepted>>>::default(), Arc::new(AtomicBool::new(false)));
        let (recorded, stopped, name) = (accepted.clone(), stop.clone(), name.to_owned());
        let write = move || {
            for number in 0.. {
                if stopped.load(Ordering::Acquire) {
                    return;
                }
                let id = format!("{name}-{number:04}@example.org");
                let before = mark_of("mail", http, None);
                if try_send(&server, TIMEOUT, &["user1", "user2"], &id, number).is_ok() {
                    let mark = before.and_then(|before| mark_of("mail", http, Some(&before)));
                    recorded.lock().push(Accepted { id, mark });
                }
                std::thread::sleep(SEND_INTERVAL);
            }
        };
        Self { accepted, stop, thread: network.spawn_at(node, write) }
    }

    /// The number of messages accepted so far.
    pub(crate) fn count(&self) -> usize {
        self.accepted.lock().len()
    }

    /// Stops, and returns the accepted messages.
    pub(crate) fn stop(self) -> Vec<Accepted> {
        self.stop.store(true, Ordering::Release);
        self.thread.join().unwrap();
        std::mem::take(&mut self.accepted.lock())
    }
}

/// An external mail server that accepts everything.
pub(crate) struct ExternalServer {
    received: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
}

impl ExternalServer {
    /// Starts in a node's namespace.
    pub(crate) fn start(network: &Network, node: u8) -> Self {
        let (received, stop) = (Arc::<Mutex<Vec<String>>>::default(), Arc::new(AtomicBool::new(false)));
        let (recorded, stopped) = (received.clone(), stop.clone());
        let address = SocketAddr::from((network.address(node), 25));
        network.spawn_at(node, move || {
            let listener = TcpListener::bind(address).unwrap();
            listener.set_nonblocking(true).unwrap();
            while !stopped.load(Ordering::Acquire) {
                match listener.accept() {
                    // The sender retries after a broken connection.
                    Ok((stream, _)) => drop(receive(&stream, &recorded)),
                    Err(_) => std::thread::sleep(Duration::from_millis(50)),
                }
            }
        });
        Self { received, stop }
    }

    /// The IDs of the received messages.
    pub(crate) fn received(&self) -> Vec<String> {
        self.received.lock().clone()
    }
}

impl Drop for ExternalServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
    }
}

fn receive(mut stream: &TcpStream, received: &Mutex<Vec<String>>) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"220 elsewhere\r\n")?;
    let (mut id, mut is_text) = (String::new(), false);
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if is_text {
            if let Some(found) = line.strip_prefix("Message-ID: <") {
                id = found.trim_end_matches('>').to_owned();
            }
            if line != "." {
                continue;
            }
            received.lock().push(std::mem::take(&mut id));
        }
        is_text = line == "DATA";
        let answer = if is_text { "354 continue" } else { "250 ok" };
        stream.write_all(format!("{answer}\r\n").as_bytes())?;
        if line == "QUIT" {
            return Ok(());
        }
    }
    Ok(())
}
