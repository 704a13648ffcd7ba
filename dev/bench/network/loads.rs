//! The loads on the guest's nginx. Every response is checked.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::guest::SMALL;

/// The names and units of [`Round::rates`].
pub(crate) const RATES: [(&str, &str); 4] = [
    ("download", "mb_per_second"),
    ("upload", "mb_per_second"),
    ("connections", "per_second"),
    ("parallel_connections", "per_second"),
];

const PARALLEL_CLIENTS: usize = 8;
/// The largest body that nginx accepts by default.
const BODY_BYTES: usize = 1 << 20;
/// The responses to an upload are read at its end, and must fit into the sockets' buffers until then.
const BODIES_MAX: usize = 256;
const READ_BYTES: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of running each load once.
pub(crate) struct Round {
    pub(crate) rates: [f64; RATES.len()],
    /// The times of small requests on one connection.
    pub(crate) latencies_ms: Vec<f64>,
}

#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(crate) server: SocketAddr,
    pub(crate) noise: &'a [u8],
    /// A load starts no further request after this time.
    pub(crate) window: Duration,
}

impl Client<'_> {
    /// Runs the loads from the calling thread's network namespace.
    pub(crate) fn round(self) -> io::Result<Round> {
        let rates =
            [self.download()?, self.upload()?, self.connections(1)?, self.connections(PARALLEL_CLIENTS)?];
        let mut connection = Connection::open(self.server)?;
        connection.get("/small", SMALL)?;
        let latencies_ms = repeat(self.window / 2, || connection.get("/small", SMALL))?;
        Ok(Round { rates, latencies_ms })
    }

    fn download(self) -> io::Result<f64> {
        let (mut connection, started) = (Connection::open(self.server)?, Instant::now());
        let files = repeat(self.window, || connection.get("/noise", self.noise))?.len();
        Ok((files * self.noise.len()) as f64 / 1e6 / started.elapsed().as_secs_f64())
    }

    /// Sends requests with bodies, which nginx reads and discards, without waiting for their responses.
    fn upload(self) -> io::Result<f64> {
        let (mut connection, started) = (Connection::open(self.server)?, Instant::now());
        let head = format!("HEAD /small HTTP/1.1\r\nHost: db\r\nContent-Length: {BODY_BYTES}\r\n\r\n");
        let bodies = self.noise.as_chunks::<BODY_BYTES>().0.iter().cycle().take(BODIES_MAX);
        let mut sent = 0;
        for body in bodies.take_while(|_| started.elapsed() < self.window) {
            connection.send(head.as_bytes())?;
            connection.send(body)?;
            sent += 1;
        }
        // nginx answers this request only after it has read the last body.
        connection.send(b"HEAD /small HTTP/1.1\r\nHost: db\r\n\r\n")?;
        (0..=sent).try_for_each(|_| connection.expect(b""))?;
        Ok((sent * BODY_BYTES) as f64 / 1e6 / started.elapsed().as_secs_f64())
    }

    /// Each client opens a connection, makes one request, and waits for the server to close.
    fn connections(self, clients: usize) -> io::Result<f64> {
        let visit = || {
            let mut connection = Connection::open(self.server)?;
            connection.send(b"GET /small HTTP/1.0\r\n\r\n")?;
            connection.expect(SMALL)?;
            ensure(connection.0.read(&mut [0])? == 0, "data follows the response")
        };
        let started = Instant::now();
        let visits = std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..clients).map(|_| scope.spawn(|| repeat(self.window, visit))));
            let results = threads.into_iter().map(|thread| thread.join());
            results
                .map(|result| Ok(result.map_err(|_| io::Error::other("a client panicked"))??.len()))
                .sum::<io::Result<usize>>()
        })?;
        Ok(visits as f64 / started.elapsed().as_secs_f64())
    }
}

/// Repeats a step until `window` has passed, and returns the milliseconds that each took.
fn repeat(window: Duration, mut step: impl FnMut() -> io::Result<()>) -> io::Result<Vec<f64>> {
    let (deadline, mut times) = (Instant::now() + window, Vec::new());
    while Instant::now() < deadline {
        let started = Instant::now();
        step()?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(times)
}

fn ensure(condition: bool, error: &str) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(error)) }
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(server: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::with_capacity(READ_BYTES, stream)))
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes)
    }

    fn get(&mut self, path: &str, body: &[u8]) -> io::Result<()> {
        self.send(format!("GET {path} HTTP/1.1\r\nHost: db\r\n\r\n").as_bytes())?;
        self.expect(body)
    }

    /// Reads a response, which must have status 200 and this body.
    fn expect(&mut self, mut body: &[u8]) -> io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure(self.0.read_line(&mut head)? > 0, "the connection ended before a response")?;
        }
        ensure(head.starts_with("HTTP/1.1 200 "), &head)?;
        while !body.is_empty() {
            let received = self.0.fill_buf()?;
            let bytes = received.len().min(body.len());
            ensure(bytes > 0, "the connection ended within a response")?;
            ensure(received[..bytes] == body[..bytes], "a response differs from the file")?;
            self.0.consume(bytes);
            body = &body[bytes..];
        }
        Ok(())
    }
}
