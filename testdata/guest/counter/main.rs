//! The guest's service: an HTTP counter that exists only in memory, so that a client can tell a resumed VM (same boot
//! ID, count preserved) from a rebooted one.
//! If the disk has the file `/data/count`, each count is synced to that first.
//!
//! It uses only the standard library, so `build` compiles it with plain `rustc`, statically linked.
//!
//! ```text
//! GET /count                   increments            {"count":6,"boot_id":"…","uptime_ms":8123}
//! GET /peek                    only reads
//! GET /load?pages=5000&mib=64  writes to that many random pages per second; pages=0 stops
//! GET /instant?run=1           starts writing an increasing number to memory and disk; run=0 stops;
//!                              without run, only reads   {"memory":7,"disk":7,"running":1,"mismatches":0,"errors":0}
//! GET /sum?mib=3               a checksum of that MiB of /data/payload, read with O_DIRECT    {"sum":…}
//! GET /clock                   the wall clock, and its offset from the monotonic one    {"wall_ms":…,"base_ms":…}
//! GET /reboot                  reboots immediately
//! GET /spin                    the progress of a CPU-bound thread, which the first request starts
//! ```
//!
//! Port 7 is an [echo] service.

mod count;
mod echo;
mod http;
mod instant;
mod load;
mod payload;

use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use count::Count;
use http::{Head, Request, read_head, respond};
use instant::Instantly;
use load::Load;

/// The port inside the guest.
const PORT: u16 = 8080;
/// The limit on concurrent connections. Further ones get status 503 and are closed.
const CONNECTIONS_MAX: usize = 64;
/// The timeout for reading a request and for writing a response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on requests per connection, so that no client holds a slot forever.
const REQUESTS_MAX: usize = 1_000;
/// The stack size of a connection's thread. The guest has little memory.
const STACK_BYTES: usize = 128 * 1024;
const PAGE_BYTES: usize = 4_096;

/// State shared by all connections.
struct Service {
    count: Mutex<Count>,
    boot_id: String,
    started: Instant,
    connections: AtomicUsize,
    load: Mutex<Load>,
    /// Incremented when the load changes, which stops the previous load's thread.
    load_generation: AtomicU64,
    /// Held by the thread that owns the load's buffer.
    load_buffer: Mutex<()>,
    /// The rounds completed by the CPU-bound thread, or 0 before it starts.
    spins: AtomicU64,
    instant: Mutex<Instantly>,
    instant_runs: AtomicBool,
}

fn main() -> io::Result<()> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let service = Arc::new(Service {
        count: Mutex::new(Count::open()),
        boot_id: boot_id.chars().filter(|c| c.is_ascii_hexdigit() || *c == '-').collect(),
        started: Instant::now(),
        connections: AtomicUsize::new(0),
        load: Mutex::new(Load::default()),
        load_generation: AtomicU64::new(0),
        load_buffer: Mutex::new(()),
        instant: Mutex::new(Instantly::new()),
        instant_runs: AtomicBool::new(false),
        spins: AtomicU64::new(0),
    });
    echo::start()?;
    let listener = TcpListener::bind(("0.0.0.0", PORT))?;
    println!("counter ready on port {PORT}, boot id {}", service.boot_id);
    loop {
        match listener.accept() {
            Ok((stream, _)) => admit(&service, stream),
            // Descriptors or memory ran out, or the client has disconnected. Retry shortly.
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Starts a thread for the connection, if a slot is free.
fn admit(service: &Arc<Service>, mut stream: TcpStream) {
    let _ = stream.set_read_timeout(Some(CLIENT_TIMEOUT));
    let _ = stream.set_write_timeout(Some(CLIENT_TIMEOUT));
    let _ = stream.set_nodelay(true);
    let place = Place::take(service);
    if service.connections.load(SeqCst) > CONNECTIONS_MAX {
        let _ = respond(&mut stream, 503, "{\"error\":\"too many connections\"}", false);
        return;
    }
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    // If the thread cannot start, dropping the closure closes the connection and frees its slot.
    let _ = thread.spawn(move || {
        let _ = serve(&place.0, &mut stream);
        drop(place);
    });
}

/// A connection slot, which is freed however its thread ends.
struct Place(Arc<Service>);

impl Place {
    fn take(service: &Arc<Service>) -> Self {
        service.connections.fetch_add(1, SeqCst);
        Self(Arc::clone(service))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, SeqCst);
    }
}

fn serve(service: &Arc<Service>, stream: &mut TcpStream) -> io::Result<()> {
    let mut pending = Vec::new();
    for served in 1..=REQUESTS_MAX {
        let head = match read_head(stream, &mut pending)? {
            Head::Whole(head) => head,
            Head::Closed => return Ok(()),
            Head::TooLong => return respond(stream, 431, "{\"error\":\"request too long\"}", false),
        };
        let Some(request) = Request::parse(&head) else {
            return respond(stream, 400, "{\"error\":\"not a request\"}", false);
        };
        let keep = request.keep_alive && served < REQUESTS_MAX;
        let (status, body) = answer(service, &request);
        respond(stream, status, &body, keep)?;
        if !keep {
            return Ok(());
        }
    }
    Ok(())
}

fn answer(service: &Arc<Service>, request: &Request<'_>) -> (u16, String) {
    if request.method != "GET" {
        return (405, "{\"error\":\"only GET\"}".into());
    }
    match request.path {
        "/count" => count(service, 1),
        "/peek" => count(service, 0),
        "/load" => load::set(service, request),
        "/instant" => instant::set(service, request),
        "/spin" => load::spin(service),
        "/sum" => payload::sum(request),
        "/clock" => (200, clock(service)),
        "/reboot" => reboot(),
        _ => (404, "{\"error\":\"only /count, /peek, /clock, /load, /instant, /spin, /sum and /reboot\"}".into()),
    }
}

fn count(service: &Service, step: u64) -> (u16, String) {
    match service.count.lock().map(|mut count| count.add(step)) {
        Ok(Ok(count)) => (200, state(service, count)),
        _ => (500, "{\"error\":\"the count cannot be stored\"}".into()),
    }
}

fn state(service: &Service, count: u64) -> String {
    let uptime_ms = service.started.elapsed().as_millis();
    format!("{{\"count\":{count},\"boot_id\":\"{}\",\"uptime_ms\":{uptime_ms}}}", service.boot_id)
}

/// `base_ms` changes only when the wall clock is stepped, so it reveals a step between any two requests.
fn clock(service: &Service) -> String {
    loop {
        let uptime = service.started.elapsed();
        let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        if service.started.elapsed() - uptime < Duration::from_millis(1) {
            let (wall_ms, base_ms) = (wall.as_millis(), wall.saturating_sub(uptime).as_millis());
            return format!("{{\"wall_ms\":{wall_ms},\"base_ms\":{base_ms}}}");
        }
    }
}

/// Resets the machine. The client gets a response only if that fails.
fn reboot() -> (u16, String) {
    let failed = std::fs::write("/proc/sysrq-trigger", "b").err();
    (503, format!("{{\"error\":\"no reboot: {failed:?}\"}}"))
}
