//! An external HTTP client of the guest. It uses a bare socket, to control connection reuse and minimize latency.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::Outcome;

/// Delay between a response and the next request, long enough that the client adds no load.
const PACE: Duration = Duration::from_millis(1);

/// Sends one request. Keep-alive must be off while the guest boots, because abandoned connections would exhaust its
/// server's slots.
fn ask_on(stream: &mut TcpStream, path: &str, keep: bool) -> std::io::Result<String> {
    let connection = if keep { "keep-alive" } else { "close" };
    let question = format!("GET {path} HTTP/1.1\r\nHost: guest\r\nConnection: {connection}\r\n\r\n");
    stream.write_all(question.as_bytes())?;
    let (mut answer, mut buffer) = (Vec::new(), [0; 1_024]);
    // A response body is one small JSON object.
    while !answer.ends_with(b"}") {
        match stream.read(&mut buffer)? {
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            bytes => answer.extend_from_slice(&buffer[..bytes]),
        }
    }
    let text = String::from_utf8_lossy(&answer).into_owned();
    text.split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned())
        .ok_or_else(|| std::io::ErrorKind::InvalidData.into())
}

pub(crate) fn connect(address: SocketAddr, timeout: Duration) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends one request on a new connection.
pub(crate) fn ask(address: SocketAddr, path: &str) -> Outcome<String> {
    Ok(ask_on(&mut connect(address, Duration::from_secs(30))?, path, false)?)
}

/// Waits until the guest has booted.
pub(crate) fn wait_for_boot(address: SocketAddr) -> Outcome<()> {
    let deadline = Instant::now() + Duration::from_secs(180);
    while Instant::now() < deadline {
        let answer = connect(address, Duration::from_millis(300))
            .and_then(|mut stream| ask_on(&mut stream, "/peek", false));
        if answer.is_ok() {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Err("the guest did not boot".into())
}

/// The work done so far by the guest's compute thread.
pub(crate) fn spins(address: SocketAddr) -> Outcome<(u64, Instant)> {
    let body: serde_json::Value = serde_json::from_str(&ask(address, "/spin")?)?;
    Ok((body["spins"].as_u64().ok_or("no spins")?, Instant::now()))
}

/// Sends requests continuously and records the longest gap between responses.
pub(crate) struct Pinger {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<Duration>>,
}

impl Pinger {
    /// Starts after a first response, so that connection setup is not measured.
    pub(crate) fn start(address: SocketAddr) -> Outcome<Self> {
        let mut stream = connect(address, Duration::from_secs(30))?;
        ask_on(&mut stream, "/peek", true)?;
        let mut asked = 1;
        Ok(Self::asking(move |last| {
            // The guest's server closes a connection after 1,000 responses.
            if asked == 900 {
                (stream, asked) = (connect(address, Duration::from_secs(30))?, 0);
                ask_on(&mut stream, "/peek", true)?;
                *last = Instant::now();
            }
            asked += 1;
            ask_on(&mut stream, "/peek", true).map(drop)
        }))
    }

    /// Starts with a custom blocking request, which may reset the start time of the current gap.
    pub(crate) fn asking(
        mut question: impl FnMut(&mut Instant) -> std::io::Result<()> + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !stopped.load(SeqCst) {
                question(&mut last)?;
                let now = Instant::now();
                longest = longest.max(now - last);
                last = now;
                std::thread::sleep(PACE);
            }
            Ok(longest)
        });
        Self { stop, thread }
    }

    /// The longest gap, in milliseconds.
    pub(crate) fn stop(self) -> Outcome<f64> {
        self.stop.store(true, SeqCst);
        let longest = self.thread.join().map_err(|_| "the pinger thread panicked")??;
        Ok(longest.as_secs_f64() * 1e3)
    }
}
