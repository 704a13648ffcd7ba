//! The PostgreSQL workloads, which are the same for every kind of replication.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use sustain_testkit::cluster::try_wait;
use sustain_testkit::process::output;

use crate::Outcome;
use crate::options::Options;
use crate::places::Host;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
/// Lets the work that follows a write end before the next one begins.
pub(crate) const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// pgbench's built-in transaction, on as many branches as there are clients. Scale 16 would also have 1.6 million
/// accounts, which take minutes to create under emulation.
const TRANSACTION: &str = r"\set aid random(1, 100000)
\set bid random(1, 16)
\set tid random(1, 160)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP);
END;
";
const MORE_BRANCHES: &str = "INSERT INTO pgbench_branches SELECT generate_series(2, 16), 0; \
                             INSERT INTO pgbench_tellers SELECT t, (t + 9) / 10, 0 FROM generate_series(11, 160) t";

/// A PostgreSQL server, and the host on which its clients run.
#[derive(Clone, Copy)]
pub(crate) struct Database<'a> {
    pub(crate) host: Host<'a>,
    pub(crate) server: SocketAddr,
}

impl Database<'_> {
    /// Waits until the server has started, and creates the table for small writes.
    pub(crate) fn initialize(self) -> Outcome<()> {
        let create = || {
            std::thread::sleep(Duration::from_millis(500));
            self.connect().ok()?.execute("CREATE TABLE IF NOT EXISTS writes (value bigint)").ok()
        };
        Ok(try_wait(TIMEOUT, "PostgreSQL", create)?)
    }

    pub(crate) fn connect(self) -> io::Result<Session> {
        let server = self.server;
        self.host.run(move || Session::open(server))
    }

    /// A session whose server process has already run the small write, so that the emulator has translated its code.
    pub(crate) fn warm_session(self) -> io::Result<Session> {
        let mut session = self.connect()?;
        session.writes(20)?;
        Ok(session)
    }

    fn command(self, program: &str) -> Command {
        let mut command = self.host.command(program);
        command.env("PGHOST", self.server.ip().to_string()).env("PGPORT", self.server.port().to_string());
        command.envs([("PGUSER", "postgres"), ("PGSSLMODE", "disable"), ("LC_ALL", "C")]);
        command
    }

    /// Runs a statement with `psql`, and returns its rows.
    pub(crate) fn query(self, statement: &str) -> io::Result<String> {
        output(self.command("psql").args([
            "--no-psqlrc",
            "--no-align",
            "--tuples-only",
            "--command",
            statement,
        ]))
    }

    /// Creates pgbench's tables, and warms the caches.
    pub(crate) fn prepare_pgbench(self, options: &Options) -> Outcome<()> {
        output(self.command("pgbench").args(["--initialize", "--init-steps", "dtGvp", "--quiet"]))?;
        self.query(MORE_BRANCHES)?;
        self.pgbench(options).map(drop)
    }

    /// The transactions per second of 16 clients, without the time to connect.
    pub(crate) fn pgbench(self, options: &Options) -> Outcome<f64> {
        let script = options.scratch.join("transaction.sql");
        std::fs::write(&script, TRANSACTION)?;
        let mut pgbench = self.command("pgbench");
        // The time includes the connections, for which the emulated guest needs up to 5 s.
        pgbench.args(["--client", "16", "--no-vacuum", "--time", options.pick("16", "10"), "--file"]);
        let text = output(pgbench.arg(script))?;
        let rate = text.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        Ok(rate.ok_or("pgbench printed no rate")?.parse()?)
    }
}

/// A connection that speaks the simple query protocol, so that no client program adds to a latency.
pub(crate) struct Session(BufReader<TcpStream>);

impl Session {
    fn open(server: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(server)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut session = Self(BufReader::new(stream));
        session.exchange(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        Ok(session)
    }

    pub(crate) fn execute(&mut self, statement: &str) -> io::Result<()> {
        self.exchange(b"Q", format!("{statement}\0").as_bytes())
    }

    /// Inserts single rows, and returns the milliseconds that each took.
    pub(crate) fn writes(&mut self, count: usize) -> io::Result<Vec<f64>> {
        let write = |value| {
            std::thread::sleep(WRITE_PAUSE);
            let sent = Instant::now();
            self.execute(&format!("INSERT INTO writes VALUES ({value})"))?;
            Ok(sent.elapsed().as_secs_f64() * 1e3)
        };
        (0..count).map(write).collect()
    }

    /// Sends a message, and reads until the server is ready again or reports an error.
    fn exchange(&mut self, kind: &[u8], body: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(&[kind, &(body.len() as u32 + 4).to_be_bytes(), body].concat())?;
        loop {
            let (mut head, mut body) = ([0; 5], Vec::new());
            self.0.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            (&mut self.0).take(u32::from_be_bytes(length).saturating_sub(4).into()).read_to_end(&mut body)?;
            match kind {
                b'Z' => return Ok(()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
                _ => {}
            }
        }
    }
}
