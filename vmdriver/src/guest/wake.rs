//! Post-restore steps. A restored guest assumes that it is still at the place and time of its snapshot.
//!
//! - *Network*, for all guests: QEMU announces the MAC address, so that switches learn the guest's new location.
//!   QEMU's user network does not need this.
//! - *Randomness*, for Linux 5.18 and newer with `CONFIG_VMGENID` (not Debian 12's cloud kernel): a new vmgenid value
//!   makes the kernel reseed immediately.
//! - *Randomness*, with an agent: fresh bytes are written to /dev/urandom, and perl or python forces a reseed.
//!   Without either, the bytes take effect at the next reseed, within a minute.
//! - *Clock*, with an agent: advanced to the host's time. Without an agent the guest resumes at the saved time.
//! - *Host name*, with an agent: compared with `/etc/hostname`. A restore preserves it, so it is only reported.
//!
//! The restore does not wait for these steps; the guest serves clients meanwhile.

use std::error::Error;
use std::fs::File;
use std::io::Read;
use std::time::{Duration, Instant};

use serde_json::json;

use super::agent::{Agent, Connection, GuestFile, shell};
use super::clock::Clock;
use crate::driver::{WakeReport, WakeStep};
use crate::limits::{AGENT_ANSWER_TIMEOUT, WAKE_TIMEOUT};

/// Bytes of entropy for the guest. The state of its kernel's generator has 32.
const RANDOM_BYTES: usize = 64;

/// Forces a reseed with the `RNDRESEEDCRNG` ioctl, which has no shell command.
const RESEED: &str = "perl -e 'open(F, q(>/dev/urandom)) && ioctl(F, 0x5207, 0) || exit 1' 2>/dev/null || \
                      python3 -c 'import fcntl; fcntl.ioctl(open(\"/dev/urandom\", \"w\"), 0x5207)' 2>/dev/null";

/// Runs the steps that need an agent, if the guest has one. `network` is the outcome of the announcement.
pub(crate) fn wake(network: WakeStep, agent: Option<&Agent>, guest_clock: &Clock) -> WakeReport {
    let step = || WakeStep::NoAgent;
    let (entropy, clock, host_name) = (step(), step(), step());
    let mut report = WakeReport {
        network,
        entropy,
        entropy_at_once: false,
        clock,
        clock_before_ms: None,
        clock_after_ms: None,
        host_name,
        host_name_found: None,
    };
    if let Some(agent) = agent {
        let deadline = Instant::now() + WAKE_TIMEOUT;
        let waking = Waking { connection: &mut agent.lock(), clock: guest_clock, deadline };
        waking.all(&mut report);
    }
    report
}

struct Waking<'a> {
    connection: &'a mut Connection,
    clock: &'a Clock,
    deadline: Instant,
}

impl Waking<'_> {
    fn all(mut self, report: &mut WakeReport) {
        let started = Instant::now();
        report.entropy = WakeStep::of(self.add_entropy(), started);
        let started = Instant::now();
        report.clock = WakeStep::of(self.set_clock(report), started);
        self.deadline += started.elapsed();
        // After the clock, because an interpreter takes seconds to start while the disk is fetched from peers.
        let reseeded = shell(self.connection, RESEED, &[], self.timeout());
        report.entropy_at_once = reseeded.is_ok_and(|outcome| outcome.code == Some(0));
        let started = Instant::now();
        report.host_name = WakeStep::of(self.read_host_name(report), started);
    }

    fn timeout(&self) -> Duration {
        // The connection treats zero as an expired timeout.
        self.deadline.saturating_duration_since(Instant::now()).min(AGENT_ANSWER_TIMEOUT)
    }

    fn add_entropy(&mut self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut bytes = [0; RANDOM_BYTES];
        File::open("/dev/urandom")?.read_exact(&mut bytes)?;
        let file = GuestFile::open(self.connection, "/dev/urandom", "w", self.timeout())?;
        let written = file.write(self.connection, &bytes, self.timeout());
        file.close(self.connection, self.timeout())?;
        Ok(written?)
    }

    fn set_clock(&mut self, report: &mut WakeReport) -> Result<(), Box<dyn Error + Send + Sync>> {
        let before = self.clock.measure(self.connection)?;
        report.clock_before_ms = Some(before.offset_ms());
        let after = self.clock.correct(self.connection, before, crate::limits::CLOCK_ATTEMPTS_MAX)?;
        report.clock_after_ms = Some(after.offset_ms());
        Ok(after.within(CLOCK_OFFSET_MS_MAX)?)
    }

    fn read_host_name(&mut self, report: &mut WakeReport) -> Result<(), Box<dyn Error + Send + Sync>> {
        let answer = self.connection.call("guest-get-host-name", &json!({}), self.timeout())?;
        let name = answer["host-name"].as_str().ok_or("guest-get-host-name returned no name")?;
        let name: String = name.chars().filter(|c| !c.is_control()).take(HOST_NAME_CHARS_MAX).collect();
        report.host_name_found = Some(name.clone());
        // Without this file there is no expected name.
        let Ok(file) = GuestFile::open(self.connection, "/etc/hostname", "r", self.timeout()) else {
            return Ok(());
        };
        let read = file.read(self.connection, self.timeout());
        file.close(self.connection, self.timeout())?;
        let configured = String::from_utf8_lossy(&read?).trim().to_owned();
        if configured.is_empty() || configured == name {
            return Ok(());
        }
        Err(format!("the guest's host name is {name:?}, but /etc/hostname has {configured:?}").into())
    }
}

/// A larger offset means that setting the clock failed. A reading takes milliseconds, or longer in a busy emulated
/// guest.
const CLOCK_OFFSET_MS_MAX: i64 = 1_000;

/// Linux's limit.
const HOST_NAME_CHARS_MAX: usize = 64;
