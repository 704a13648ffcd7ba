//! Plain PostgreSQL, SMTP and SQLite clients, one of each for every PC.

use std::io::{self, Read};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_testkit::http;

use super::connections::{ClientId, Connections};
use super::gaps::Gaps;
use super::ledger::{Ledger, Protocol};
use super::smtp::Smtp;
use crate::faults::testbed::Testbed;
use crate::faults::workload::{Connection, Postgres, Workload};

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Far longer than a takeover, so that a connection on which a client times out has stalled.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
/// The delay grows to this while connections keep failing, because each attempt slows down a guest that is booting.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(3);
/// How many of the newest values a PostgreSQL client reads back after each write.
const READ_BACK_VALUES: usize = 20;
/// After this many writes, a PostgreSQL client has a list of numbers echoed.
const WRITES_PER_ECHO: usize = 8;
/// Enough for more than one segment in each direction.
const ECHO_NUMBERS: usize = 1_500;
/// An SMTP client then opens a new connection, so that faults also meet connections that are opening or closing.
const MESSAGES_PER_CONNECTION: usize = 8;

const SQLITE_ROWS: &str = "SELECT group_concat(value, ' ') FROM writes";

/// How long a client pauses after a row and after a message.
#[derive(Clone, Copy)]
pub(super) struct Pauses {
    row: Duration,
    mail: Duration,
}

impl Pauses {
    /// Postfix under emulation delivers about one message a second. If more arrive, its queue grows without a bound,
    /// and it delays its own replies by a second (`in_flow_delay`).
    pub(super) const USUAL: Self = Self { row: Duration::from_millis(50), mail: Duration::from_secs(2) };
    /// At their usual pace, the clients alone would fill a slow uplink.
    pub(super) const LONG: Self = Self { row: Duration::from_millis(500), mail: Duration::from_secs(7) };
}

/// Dropping the clients stops them.
pub(super) struct Clients {
    pub(super) ledger: Arc<Mutex<Ledger>>,
    pub(super) connections: Arc<Mutex<Connections>>,
    pub(super) gaps: Arc<Mutex<Gaps>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub(super) fn start(bed: &Testbed, guest: Postgres, pauses: Pauses) -> Self {
        let (ledger, connections, gaps, stop) = Default::default();
        let mut clients = Self { ledger, connections, gaps, stop, threads: Vec::new() };
        clients.connections.lock().are_direct = bed.is_bridged();
        for node in bed.pcs() {
            for &protocol in Protocol::of(bed) {
                let client = Client {
                    id: (node, protocol),
                    pauses,
                    guest,
                    ledger: clients.ledger.clone(),
                    connections: clients.connections.clone(),
                    gaps: clients.gaps.clone(),
                    stop: clients.stop.clone(),
                };
                clients.threads.push(bed.spawn_client(node, move |address| client.run(address)));
            }
        }
        clients
    }

    /// Waits until each client has finished its requests.
    pub(super) fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            assert!(thread.join().is_ok() || std::thread::panicking(), "a client panicked");
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop();
    }
}

struct Client {
    id: ClientId,
    pauses: Pauses,
    guest: Postgres,
    ledger: Arc<Mutex<Ledger>>,
    connections: Arc<Mutex<Connections>>,
    gaps: Arc<Mutex<Gaps>>,
    stop: Arc<AtomicBool>,
}

impl Client {
    fn run(&self, address: Ipv4Addr) {
        let mut delay = RECONNECT_DELAY;
        while !self.is_stopped() {
            let opened = Instant::now();
            self.connections.lock().open(self.id, opened);
            let result = match self.id.1 {
                Protocol::Postgres => self.insert_rows(address),
                Protocol::Sqlite => self.insert_sqlite_rows(address),
                Protocol::Smtp => self.send_mail(address),
            };
            if let Err(error) = result {
                self.connections.lock().failed(self.id, &error.to_string(), Instant::now());
                if opened.elapsed() > RECONNECT_DELAY_MAX {
                    delay = RECONNECT_DELAY;
                }
                sleep(delay);
                delay = RECONNECT_DELAY_MAX.min(delay + RECONNECT_DELAY);
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Records a reply, and pauses before the next request.
    fn replied(&self, pause: Duration) {
        self.gaps.lock().replied(self.id, Instant::now(), pause);
        sleep(pause);
    }

    /// Writes a new value, and returns it once it is acknowledged.
    fn write(&self, write: impl FnOnce(usize) -> io::Result<()>) -> io::Result<usize> {
        let value = self.ledger.lock().begin(self.id.1, self.id.0);
        write(value)?;
        self.connections.lock().answered(self.id);
        self.ledger.lock().entries[value].is_acknowledged = true;
        Ok(value)
    }

    /// Writes values and reads the newest values of all clients, for as long as one connection lasts.
    fn insert_rows(&self, address: Ipv4Addr) -> io::Result<()> {
        let mut connection = Postgres::connect_with_timeout(address, RESPONSE_TIMEOUT)?;
        for writes in (1..).take_while(|_| !self.is_stopped()) {
            let value = self.write(|value| self.guest.write(&mut connection, value))?;
            self.replied(Duration::ZERO);
            let oldest = value.saturating_sub(READ_BACK_VALUES);
            let query = format!("SELECT string_agg(value::text, ' ') FROM writes WHERE value >= {oldest};");
            self.read_back(&mut connection, &query, oldest)?;
            if writes % WRITES_PER_ECHO == 0 {
                self.replied(Duration::ZERO);
                self.echo(&mut connection, value)?;
            }
            self.replied(self.pauses.row);
        }
        Ok(())
    }

    fn insert_sqlite_rows(&self, address: Ipv4Addr) -> io::Result<()> {
        let mut connection = Connection::to_sqlite(address, RESPONSE_TIMEOUT)?;
        while !self.is_stopped() {
            let insert = |value| format!("INSERT INTO writes VALUES ({value}); SELECT 'ok';");
            let value = self.write(|value| connection.execute(&insert(value), "ok"))?;
            self.replied(self.pauses.row);
            let oldest = value.saturating_sub(READ_BACK_VALUES);
            self.read_back(&mut connection, &format!("{SQLITE_ROWS} WHERE value >= {oldest};"), oldest)?;
            self.replied(self.pauses.row);
        }
        Ok(())
    }

    /// Runs a query for the values from `oldest` on. It must return all that any client had been told before.
    fn read_back(&self, connection: &mut Connection, query: &str, oldest: usize) -> io::Result<()> {
        let told = self.ledger.lock().told_from(self.id.1, oldest);
        let values = connection.query(query)?;
        self.ledger.lock().record_read(&values);
        if let Some(missing) = told.iter().find(|value| !values.contains(value)) {
            self.connections.lock().violations.push(format!("a stale read of {:?} lacks {missing}", self.id));
        }
        Ok(())
    }

    /// Sends numbers that no other request has, and compares them with the response.
    fn echo(&self, connection: &mut Connection, value: usize) -> io::Result<()> {
        let numbers = Vec::from_iter(value * ECHO_NUMBERS..(value + 1) * ECHO_NUMBERS);
        let text = Vec::from_iter(numbers.iter().map(ToString::to_string)).join(" ");
        if connection.query(&format!("SELECT '{text}';"))? != numbers {
            self.connections.lock().corrupted(self.id);
        }
        Ok(())
    }

    fn send_mail(&self, address: Ipv4Addr) -> io::Result<()> {
        let on_reply = || self.replied(Duration::ZERO);
        let mut smtp = Smtp::open((address, self.guest.smtp_port()).into(), RESPONSE_TIMEOUT, &on_reply)?;
        self.connections.lock().answered(self.id);
        smtp.request("HELO test", "250")?;
        for _ in 0..MESSAGES_PER_CONNECTION {
            self.write(|value| smtp.send(value))?;
            self.replied(self.pauses.mail);
        }
        smtp.quit()
    }
}

/// All values in the SQLite database.
pub(super) fn sqlite_rows(address: Ipv4Addr) -> io::Result<Vec<usize>> {
    Connection::to_sqlite(address, RESPONSE_TIMEOUT)?.query(&format!("{SQLITE_ROWS};"))
}

/// The values of the messages that Postfix has delivered.
pub(super) fn delivered(guest: Postgres, address: Ipv4Addr) -> io::Result<Vec<usize>> {
    let inbox = http::get((address, guest.http_port()).into(), "/mail/inbox", HTTP_TIMEOUT)?.text()?;
    // The last line may be incomplete.
    let value = |line: &str| line.strip_prefix("Subject: number ")?.strip_suffix('\n')?.parse().ok();
    Ok(inbox.split_inclusive('\n').filter_map(value).collect())
}

/// Whether a new SMTP connection receives any byte in this time.
pub(super) fn is_greeted(guest: Postgres, address: Ipv4Addr, time: Duration) -> bool {
    TcpStream::connect_timeout(&(address, guest.smtp_port()).into(), time).is_ok_and(|mut stream| {
        stream.set_read_timeout(Some(time)).unwrap();
        stream.read(&mut [0]).is_ok_and(|bytes| bytes > 0)
    })
}
