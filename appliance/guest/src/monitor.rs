//! Follows Docker, and answers each connection with a word for the probe and the state of the containers.
//!
//! The word is `working` once the guest has booted, whatever happens to Docker or a container. A node of an earlier
//! release would reboot the guest for any other word.

use std::ffi::CStr;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::{barrier, listing, shares, space};

/// The same number is in `node/src/config/compose.rs`.
const STATUS_PORT: u16 = 1021;

/// The address from which nodes connect.
const NODE: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

/// The file system with the images and the volumes.
const DATA_DIRECTORY: &CStr = c"/data";

const DOCKER_SOCKET: &str = "/run/docker.sock";

/// The file that exists while the guest has an IPv4 address.
const ADDRESS_FILE: &str = "/run/address";

/// The time at which the appliance was built, in seconds since 1970.
const BUILT_FILE: &str = "/usr/lib/sustain/built";

/// The list of the services that must keep running, which `apply` writes.
const SERVERS_FILE: &str = "/data/current/servers";

/// The list of the services with their images, and the file that exists in a guest with several projects.
const IMAGES_FILE: &str = "/data/current/containers";
const ORDER_FILE: &str = "/data/current/order";

/// The size up to which images are added to a report. A node reads 16 KiB.
const REPORT_BYTES_MAX: usize = 15 << 10;

/// The directory in which containerd has a subdirectory for each container that has a process.
const TASKS_DIRECTORY: &str = "/run/containerd/io.containerd.runtime.v2.task/moby";

/// How long a boot waits for Docker.
const BOOT_PATIENCE: Duration = Duration::from_secs(180);

/// The time between two requests to a quiet Docker, and the time after which one counts as unanswered.
const PING_INTERVAL: Duration = Duration::from_secs(3);
const PING_PATIENCE: Duration = Duration::from_secs(3);

/// The least time between two requests.
const PAUSE: Duration = Duration::from_millis(500);

/// Docker sends some events before its list shows their effect, so the list is read for this long after each.
const SETTLING: Duration = Duration::from_secs(20);

/// The time between two reports on a serial port, and the part of a report that one line holds.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const LINE_BYTES: usize = 2 << 10;

const RESPONSE_BYTES_MAX: u64 = 16 << 20;

const EVENTS: &str =
    r#"{"type":["container"],"event":["create","start","die","destroy","pause","unpause","health_status"]}"#;

static STATE: Mutex<Docker> = Mutex::new(Docker::Starting);

enum Docker {
    Starting,
    /// `asked` is the beginning of a request that has no response yet.
    Running {
        containers: String,
        asked: Option<Instant>,
    },
    Lost,
}

impl Docker {
    fn answer(&self, started: Instant, now: Instant) -> String {
        match self {
            Self::Starting if now < started + BOOT_PATIENCE => "booting\nnull\n".to_owned(),
            Self::Starting | Self::Lost => "working\nnull\n".to_owned(),
            Self::Running { asked: Some(asked), .. } if now > *asked + PING_PATIENCE => {
                "working\nnull\nslow\n".to_owned()
            }
            Self::Running { containers, .. } => format!("working\n{containers}\n"),
        }
    }
}

fn state() -> MutexGuard<'static, Docker> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn start_watching() -> io::Result<()> {
    thread::Builder::new().spawn(watch)?;
    thread::Builder::new().spawn(|| shares::watch(Path::new(ADDRESS_FILE))).map(drop)
}

/// Writes the reports.
struct Reporter {
    started: Instant,
    built: String,
    barrier: barrier::Watch,
}

impl Reporter {
    fn new() -> Self {
        let built = std::fs::read_to_string(BUILT_FILE).map(|seconds| format!("built {}\n", seconds.trim()));
        Self { started: Instant::now(), built: built.unwrap_or_default(), barrier: barrier::Watch::default() }
    }

    fn report(&mut self) -> String {
        let mut report = state().answer(self.started, Instant::now());
        if !Path::new(ADDRESS_FILE).exists() {
            report += "unaddressed\n";
        }
        if space::is_scarce(DATA_DIRECTORY) {
            report += "nearly-full\n";
        }
        if self.barrier.is_stalled() {
            report += "unsynced\n";
        }
        report += &shares::report();
        report += &self.built;
        for line in std::fs::read_to_string(IMAGES_FILE).unwrap_or_default().lines() {
            if report.len() + line.len() < REPORT_BYTES_MAX {
                report.extend(["image ", line, "\n"]);
            }
        }
        report
    }
}

pub(crate) fn run() -> io::Result<()> {
    let mut reporter = Reporter::new();
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, STATUS_PORT))?;
    start_watching()?;
    loop {
        let (mut stream, peer) = listener.accept()?;
        if peer.ip() == NODE {
            stream.set_write_timeout(Some(PING_PATIENCE))?;
            // A probe reads only the first word.
            let _ = stream.write_all(reporter.report().as_bytes());
        }
    }
}

/// Keeps writing the answer to a serial port, for a guest to which its node cannot connect.
pub(crate) fn report(device: &str) -> io::Result<()> {
    let mut reporter = Reporter::new();
    let mut port = std::fs::File::options().write(true).open(device)?;
    start_watching()?;
    loop {
        let answer = reporter.report().replace('\n', "\t");
        let mut lines = b"\nbegin\n".to_vec();
        for part in answer.as_bytes().chunks(LINE_BYTES) {
            lines.extend([b"<", part, b">\n"].concat());
        }
        lines.extend(b"end\n");
        port.write_all(&lines)?;
        thread::sleep(REPORT_INTERVAL);
    }
}

fn watch() {
    loop {
        // Docker's own log has the cause.
        let _ = follow_events();
        let mut state = state();
        if matches!(*state, Docker::Running { .. }) {
            *state = Docker::Lost;
        }
        drop(state);
        thread::sleep(PAUSE);
    }
}

/// Lists the containers after each event, and otherwise only checks that Docker answers. Returns when Docker has ended.
fn follow_events() -> io::Result<()> {
    let mut events = UnixStream::connect(DOCKER_SOCKET)?;
    events.set_read_timeout(Some(PING_INTERVAL))?;
    write!(events, "GET /events?filters={EVENTS} HTTP/1.0\r\n\r\n")?;
    let mut buffer = vec![0; 64 << 10];
    let mut changed = Instant::now();
    let mut response = String::new();
    loop {
        match events.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(_) => {
                thread::sleep(PAUSE);
                changed = Instant::now();
            }
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) => {}
        }
        if let Docker::Running { asked, .. } = &mut *state() {
            *asked = Some(Instant::now());
        }
        if changed.elapsed() < SETTLING || response.is_empty() || listing::is_outdated(&response, has_process)
        {
            response = get("/containers/json?all=1")?;
        } else {
            get("/_ping")?;
        }
        let servers = std::fs::read_to_string(SERVERS_FILE).unwrap_or_default();
        let containers = listing::describe(&response, &servers, Path::new(ORDER_FILE).exists(), has_process);
        *state() = Docker::Running { containers, asked: None };
    }
}

/// Whether the first process of a container exists. A busy Docker can list a dead container as running for a long time.
fn has_process(id: &str) -> bool {
    let pid = std::fs::read_to_string(format!("{TASKS_DIRECTORY}/{id}/init.pid"));
    pid.is_ok_and(|pid| Path::new("/proc").join(pid.trim()).exists())
}

/// Returns Docker's response with its header. The call waits for as long as Docker hangs.
fn get(path: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(DOCKER_SOCKET)?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let response = io::read_to_string(stream.take(RESPONSE_BYTES_MAX))?;
    if response.starts_with("HTTP/1.0 200 ") { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_docker_that_is_lost_or_hangs_is_reported_but_fails_no_probe() {
        let started = Instant::now();
        let later = started + BOOT_PATIENCE;
        assert_eq!(Docker::Starting.answer(started, started), "booting\nnull\n");
        assert_eq!(Docker::Starting.answer(started, later), "working\nnull\n");
        assert_eq!(Docker::Lost.answer(started, later), "working\nnull\n");
        let asked = Docker::Running { containers: "[]".to_owned(), asked: Some(started) };
        assert_eq!(asked.answer(started, started), "working\n[]\n");
        assert_eq!(asked.answer(started, later), "working\nnull\nslow\n");
    }
}
