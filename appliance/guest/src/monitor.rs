//! Follows Docker's events, and answers each connection with a verdict and the state of the containers.
//!
//! The verdict is "failing" only if something has broken that worked earlier in this boot. A fault that survives a
//! reboot therefore leaves the guest running, so that an operator can read its logs and update it.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The same number is in `node/src/config/compose.rs`.
const STATUS_PORT: u16 = 1021;

/// The address from which nodes connect.
const NODE: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

/// How long Docker may take to start or restart.
const DOCKER_PATIENCE: Duration = Duration::from_secs(180);

/// The bounds of the time between two listings. Each one starts a process, whose memory is replicated.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_BUSY: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_secs(600);

const CONTAINERS_MAX: usize = 128;
const NAME_CHARS_MAX: usize = 64;

const EVENTS: &str =
    r#"{"type":["container"],"event":["start","die","destroy","pause","unpause","health_status"]}"#;
const FORMAT: &str =
    r#"{{.ID}}\t{{.State}}\t{{.Status}}\t{{or (.Label "com.docker.compose.service") .Names}}"#;

static STATE: Mutex<State> = Mutex::new(State::new());

enum Docker {
    Starting,
    Running,
    LostAt(Instant),
}

struct State {
    docker: Docker,
    /// The IDs of the containers that have passed a health check.
    proven: BTreeSet<String>,
    has_broken_container: bool,
    /// One JSON object for each container.
    containers: Vec<String>,
}

impl State {
    const fn new() -> Self {
        Self {
            docker: Docker::Starting,
            proven: BTreeSet::new(),
            has_broken_container: false,
            containers: Vec::new(),
        }
    }

    /// Takes the output of `docker ps` in [`FORMAT`].
    fn update(&mut self, listing: &str) {
        let earlier = std::mem::replace(self, Self { docker: Docker::Running, ..Self::new() });
        for line in listing.lines().take(CONTAINERS_MAX) {
            let fields: Vec<&str> = line.splitn(4, '\t').collect();
            let [id, state, status, name] = fields[..] else { continue };
            let state = match state {
                "running" if status.ends_with("(healthy)") => "healthy",
                "running" if status.ends_with("(unhealthy)") => "unhealthy",
                "running" if status.ends_with("starting)") => "starting",
                "exited" if !status.starts_with("Exited (0)") => "failed",
                state => state,
            };
            if state == "healthy" || earlier.proven.contains(id) {
                self.proven.insert(id.to_owned());
                self.has_broken_container |= state == "unhealthy";
            }
            self.containers.push(format!(r#"{{"name":"{}","state":"{}"}}"#, plain(name), plain(state)));
        }
        self.containers.sort();
    }

    fn answer(&self, uptime: Duration) -> String {
        let verdict = match self.docker {
            Docker::Starting if uptime < DOCKER_PATIENCE => "booting",
            Docker::LostAt(time) if time.elapsed() > DOCKER_PATIENCE => "failing",
            Docker::Running if self.has_broken_container => "failing",
            _ => "working",
        };
        match self.docker {
            Docker::Running => format!("{verdict}\n[{}]\n", self.containers.join(",")),
            _ => format!("{verdict}\nnull\n"),
        }
    }
}

/// Keeps the characters that Docker allows in a name, none of which JSON escapes.
fn plain(text: &str) -> String {
    text.chars().filter(|it| it.is_ascii_alphanumeric() || "_.-".contains(*it)).take(NAME_CHARS_MAX).collect()
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn run() -> io::Result<()> {
    let started = Instant::now();
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, STATUS_PORT))?;
    thread::Builder::new().spawn(watch)?;
    loop {
        let (mut stream, peer) = listener.accept()?;
        if peer.ip() == NODE {
            let answer = state().answer(started.elapsed());
            stream.set_write_timeout(Some(PAUSE_MIN))?;
            // A probe reads only the verdict.
            let _ = stream.write_all(answer.as_bytes());
        }
    }
}

fn watch() {
    loop {
        // Docker's own log has the cause.
        let _ = follow_events();
        let mut state = state();
        if matches!(state.docker, Docker::Running) {
            state.docker = Docker::LostAt(Instant::now());
        }
        drop(state);
        thread::sleep(PAUSE_MIN);
    }
}

/// Lists the containers after the response's header and after each event, until Docker fails.
fn follow_events() -> io::Result<()> {
    let mut events = UnixStream::connect("/run/docker.sock")?;
    events.set_read_timeout(Some(PAUSE_MAX))?;
    write!(events, "GET /events?filters={EVENTS} HTTP/1.0\r\n\r\n")?;
    let mut buffer = vec![0; 64 << 10];
    let mut cost = Duration::ZERO;
    loop {
        match events.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
        // Docker sends some events before its list shows their effect. A busy guest is asked less often.
        thread::sleep((cost * 8).clamp(PAUSE_MIN, PAUSE_BUSY));
        let began = Instant::now();
        let listing =
            Command::new("timeout").args(["60", "docker", "ps", "--all", "--format", FORMAT]).output()?;
        cost = began.elapsed();
        if !listing.status.success() {
            return Ok(());
        }
        state().update(&String::from_utf8_lossy(&listing.stdout));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_container_that_was_healthy_fails_the_probe() {
        let mut state = State::new();
        assert_eq!(state.answer(Duration::ZERO), "booting\nnull\n");
        assert_eq!(state.answer(DOCKER_PATIENCE), "working\nnull\n");
        for (line, verdict, shown) in [
            ("1\trunning\tUp 1 second (health: starting)", "working", "starting"),
            ("1\trunning\tUp 1 minute (unhealthy)", "working", "unhealthy"),
            ("1\trunning\tUp 2 minutes (healthy)", "working", "healthy"),
            ("1\trunning\tUp 3 minutes (unhealthy)", "failing", "unhealthy"),
            ("1\texited\tExited (137) 1 second ago", "working", "failed"),
            ("2\trunning\tUp 1 minute (unhealthy)", "working", "unhealthy"),
            ("2\texited\tExited (0) 1 second ago", "working", "exited"),
        ] {
            state.update(&format!("{line}\tw\"e\\b\nrest of a label\n"));
            let expected = format!("{verdict}\n[{{\"name\":\"web\",\"state\":\"{shown}\"}}]\n");
            assert_eq!(state.answer(Duration::ZERO), expected);
        }
    }
}
