//! Plain PostgreSQL and SMTP clients, one of each in the network namespace of every node.

use std::io::{self, Read};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use parking_lot::Mutex;
use sustain_testkit::http;
use sustain_testkit::mail::{MailServer, try_send};

use super::ledger::{Ledger, Protocol};
use crate::faults::testbed::Testbed;
use crate::faults::workload::{Connection, Postgres, Workload};

const SMTP_PORT: u16 = 2525;
const HTTP_PORT: u16 = 8080;
const TIMEOUT: Duration = Duration::from_secs(10);
const INSERT_INTERVAL: Duration = Duration::from_millis(50);
/// Postfix under emulation delivers only a few messages a second.
const MAIL_INTERVAL: Duration = Duration::from_millis(700);
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// How many of the newest values a PostgreSQL client reads back after each write.
const READ_BACK_VALUES: usize = 20;

/// Dropping the clients stops them.
pub(super) struct Clients {
    pub(super) ledger: Arc<Mutex<Ledger>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub(super) fn start(bed: &Testbed) -> Self {
        let mut clients = Self { ledger: Arc::default(), stop: Arc::default(), threads: Vec::new() };
        for node in bed.nodes() {
            for protocol in Protocol::ALL {
                let (address, ledger) = (bed.cluster.address(node), clients.ledger.clone());
                let (client, stop) = (Client { node, address, ledger }, clients.stop.clone());
                clients.threads.push(bed.network().spawn_at(node, move || client.run(protocol, &stop)));
            }
        }
        clients
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            assert!(thread.join().is_ok() || std::thread::panicking(), "a client panicked");
        }
    }
}

struct Client {
    node: u8,
    address: Ipv4Addr,
    ledger: Arc<Mutex<Ledger>>,
}

impl Client {
    fn run(&self, protocol: Protocol, stop: &AtomicBool) {
        let mut connection = None;
        while !stop.load(Ordering::Relaxed) {
            let pause = match protocol {
                Protocol::Postgres => {
                    connection = self.insert(connection).ok();
                    connection.as_ref().map(|_| INSERT_INTERVAL)
                }
                Protocol::Smtp => self.send().ok().map(|()| MAIL_INTERVAL),
            };
            sleep(pause.unwrap_or(RECONNECT_DELAY));
        }
    }

    /// Writes a value, and reads the newest values of all clients.
    fn insert(&self, connection: Option<Connection>) -> io::Result<Connection> {
        let mut connection = connection.map_or_else(|| Postgres.connect(self.address), Ok)?;
        let value = self.ledger.lock().begin(Protocol::Postgres, self.node);
        Postgres.write(&mut connection, value)?;
        self.ledger.lock().entries[value].is_acknowledged = true;
        let oldest = value.saturating_sub(READ_BACK_VALUES);
        let query = format!("SELECT string_agg(value::text, ' ') FROM writes WHERE value >= {oldest};");
        let values = connection.query(&query)?;
        self.ledger.lock().record_read(&values);
        Ok(connection)
    }

    fn send(&self) -> Result<(), String> {
        let value = self.ledger.lock().begin(Protocol::Smtp, self.node);
        let smtp = (self.address, SMTP_PORT).into();
        let server = MailServer { smtp, pop3: smtp, imap: smtp };
        try_send(&server, TIMEOUT, &["inbox@db.test"], &format!("{value}@checker.test"), value)?;
        self.ledger.lock().entries[value].is_acknowledged = true;
        Ok(())
    }
}

/// The values of the messages that Postfix has delivered.
pub(super) fn delivered(node: Ipv4Addr) -> io::Result<Vec<usize>> {
    let inbox = http::get((node, HTTP_PORT).into(), "/mail/inbox", TIMEOUT)?.text()?;
    // The last line may be incomplete.
    let value = |line: &str| line.strip_prefix("Subject: number ")?.strip_suffix('\n')?.parse().ok();
    Ok(inbox.split_inclusive('\n').filter_map(value).collect())
}

/// Whether a new SMTP connection receives any byte in this time.
pub(super) fn is_greeted(node: Ipv4Addr, time: Duration) -> bool {
    TcpStream::connect_timeout(&(node, SMTP_PORT).into(), time).is_ok_and(|mut stream| {
        stream.set_read_timeout(Some(time)).unwrap();
        stream.read(&mut [0]).is_ok_and(|bytes| bytes > 0)
    })
}
