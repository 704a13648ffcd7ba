//! Watches the servers of NFS and CIFS volumes, and has the waiting containers started when one returns.

use std::collections::BTreeMap;
use std::fs;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The list of shares. A line has the volume's key, the server, its port, and the services that mount the volume.
const SHARES_FILE: &str = "/data/current/shares";

/// The directory that has a file for each volume whose server answers. The scripts read it.
const PRESENT_DIRECTORY: &str = "/run/shares";

/// The time between two rounds while all servers answer, and otherwise. Each connection costs a checkpoint.
const QUIET_INTERVAL: Duration = Duration::from_secs(20);
const BUSY_INTERVAL: Duration = Duration::from_secs(3);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest pause between two attempts to start containers. A server may lock an account after wrong passwords.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// The most volumes that a report names.
const REPORTED_MAX: usize = 16;

static ABSENT: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Server {
    #[default]
    Unknown,
    Present,
    /// It has missed one connection, as it does during a failover.
    Doubtful,
    Absent,
}

impl Server {
    const fn after(self, has_answered: bool) -> Self {
        match self {
            _ if has_answered => Self::Present,
            Self::Unknown | Self::Present => Self::Doubtful,
            Self::Doubtful | Self::Absent => Self::Absent,
        }
    }
}

/// The lines of the report that name the volumes whose servers do not answer.
pub(crate) fn report() -> String {
    let mut lines = String::new();
    for key in ABSENT.lock().unwrap_or_else(PoisonError::into_inner).iter().take(REPORTED_MAX) {
        lines.extend(["absent ", key, "\n"]);
    }
    lines
}

fn answers(host: &str, port: &str) -> bool {
    let mut addresses = (host, port.parse().unwrap_or(0)).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

/// Connects to each server, and returns the new states.
fn probe(last: &BTreeMap<String, Server>) -> BTreeMap<String, Server> {
    let list = fs::read_to_string(SHARES_FILE).unwrap_or_default();
    let mut answered = BTreeMap::new();
    let mut servers = BTreeMap::new();
    for line in list.lines() {
        let [key, host, port, ..] = Vec::from_iter(line.split(' '))[..] else { continue };
        let has_answered = *answered.entry((host, port)).or_insert_with(|| answers(host, port));
        let state = last.get(key).copied().unwrap_or_default().after(has_answered);
        let flag = Path::new(PRESENT_DIRECTORY).join(key);
        // The next round repeats a step that has failed.
        if state == Server::Present && !flag.exists() {
            let _ = fs::create_dir_all(PRESENT_DIRECTORY).and_then(|()| fs::write(flag, ""));
        } else if state == Server::Absent {
            let _ = fs::remove_file(flag);
        }
        servers.insert(key.to_owned(), state);
    }
    servers
}

/// Runs for ever. `address_file` exists once the guest has a network.
pub(crate) fn watch(address_file: &Path) {
    let mut servers = BTreeMap::new();
    let mut revival: Option<Child> = None;
    let mut due: Option<Instant> = None;
    let mut pause = BUSY_INTERVAL;
    while !address_file.exists() {
        thread::sleep(BUSY_INTERVAL);
    }
    loop {
        let new = probe(&servers);
        if new.iter().any(|(key, now)| *now == Server::Present && servers.get(key) != Some(now)) {
            due = Some(Instant::now());
            pause = BUSY_INTERVAL;
        }
        servers = new;
        let absent =
            servers.iter().filter(|(_, state)| **state == Server::Absent).map(|(key, _)| key.clone());
        *ABSENT.lock().unwrap_or_else(PoisonError::into_inner) = absent.collect();
        let mut is_quiet = servers.values().all(|state| *state == Server::Present);
        match revival.as_mut().map(Child::try_wait) {
            Some(Ok(None)) => is_quiet = false,
            Some(Ok(Some(status))) if status.success() => revival = None,
            // A server can accept connections before it has exported its directories.
            Some(_) => {
                revival = None;
                due = due.or(Some(Instant::now() + pause));
                pause = (2 * pause).min(RETRY_PAUSE_MAX);
            }
            None if due.is_some_and(|due| due <= Instant::now()) => {
                revival = Command::new("/usr/lib/sustain/system").arg("revive").spawn().ok();
                if revival.is_some() {
                    due = None;
                }
            }
            None => {}
        }
        thread::sleep(if is_quiet { QUIET_INTERVAL } else { BUSY_INTERVAL });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_absent_only_after_two_missed_connections() {
        let mut state = Server::default();
        let states = [true, false, true, false, false, false, true].map(|has_answered| {
            state = state.after(has_answered);
            state == Server::Absent
        });
        assert_eq!(states, [false, false, false, false, true, true, false]);
    }
}
