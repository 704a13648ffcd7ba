//! Replication of incompressible data over slow links, and what it does to the household's other traffic.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use sustain_testkit::random::noise;

use super::Trial;
use super::events::Tolerated;
use super::setup::RELAY_UPLOAD_BYTES_PER_SECOND;
use crate::faults::testbed::{Testbed, ensure};

const UPLINK_MEGABITS: u32 = 10;
const UPLINK_BYTES_PER_SECOND: u64 = UPLINK_MEGABITS as u64 * 125_000;
const ADDED_DELAY_MAX_MS: u64 = 100;
const UPLINK_USED_MIN_PERCENT: u64 = 80;
/// The relay must be busy. Packet headers, heartbeats and client traffic come on top of its limit.
const RELAY_SHARE_PERCENT: std::ops::RangeInclusive<u64> = 50..=115;
const PING_INTERVAL: Duration = Duration::from_millis(20);
/// Longer than the router's queue. A ping without an answer counts as having taken this long.
const PING_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Trial<'_, '_> {
    /// Measures the ping beside replication from the primary, from its very start, and the use of the uplink.
    pub(super) fn fill_uplink(&mut self) -> Result<(), String> {
        self.round("replication on a slow uplink", Tolerated::Nothing, |bed, record, figures| {
            let (node, site) = (record.primary, bed.sites().site_of(record.primary));
            bed.sites().limit_upload(site, UPLINK_MEGABITS);
            let (idle, ()) = ping_during(bed, node, || sleep(Duration::from_secs(1)));
            let (busy, rate) = ping_during(bed, node, || {
                push(bed, node, 32 << 20).map(|()| upload_rate(bed, site, Duration::from_secs(25)))
            });
            let used_percent = 100 * rate? / UPLINK_BYTES_PER_SECOND;
            let idle = idle[idle.len() / 2];
            let added_ms = |percent: usize| {
                busy[(busy.len() - 1) * percent / 100].saturating_sub(idle).as_millis() as u64
            };
            let [median_ms, p99_ms, max_ms] = [50, 99, 100].map(added_ms);
            figures.added_delay_ms = Some(p99_ms);
            (figures.added_delay_median_ms, figures.added_delay_max_ms) = (Some(median_ms), Some(max_ms));
            figures.uplink_used_percent = Some(used_percent);
            let result = format!(
                "{} pings, idle {idle:.1?}, added: median {median_ms} ms, p99 {p99_ms} ms, max {max_ms} ms; \
                 uplink used {used_percent} %",
                busy.len()
            );
            bed.note(&format!("  {result}"));
            ensure(p99_ms < ADDED_DELAY_MAX_MS && used_percent >= UPLINK_USED_MIN_PERCENT, || result)
        })
    }

    /// Keeps the primary replicating on its slow uplink.
    pub(super) fn replicate_for_a_minute(&mut self) -> Result<(), String> {
        self.round("a minute of replication", Tolerated::FailedWrites, |bed, record, _| {
            let site = bed.sites().site_of(record.primary);
            bed.sites().limit_upload(site, UPLINK_MEGABITS);
            push(bed, record.primary, 64 << 20)?;
            let rates = [(); 6].map(|()| upload_rate(bed, site, Duration::from_secs(10)));
            bed.note(&format!(
                "  uplink used, in percent: {:?}",
                rates.map(|it| 100 * it / UPLINK_BYTES_PER_SECOND)
            ));
            ensure(rates.iter().all(|rate| *rate > UPLINK_BYTES_PER_SECOND / 20), || {
                "replication stalled".into()
            })
        })
    }

    /// Replicates from a node that reaches its peers only through the first, and measures what that relay sends.
    pub(super) fn fill_relay(&mut self, node: u8) -> Result<(), String> {
        self.round("replication through a limited relay", Tolerated::Nothing, |bed, _, figures| {
            push(bed, node, 8 << 20)?;
            // The limit permits a burst at first.
            sleep(Duration::from_secs(1));
            let used_percent =
                100 * upload_rate(bed, 0, Duration::from_secs(8)) / RELAY_UPLOAD_BYTES_PER_SECOND;
            figures.relay_share_used_percent = Some(used_percent);
            let result = format!("the relay sends {used_percent} % of its limit");
            bed.note(&format!("  {result}"));
            ensure(RELAY_SHARE_PERCENT.contains(&used_percent), || result)
        })
    }
}

/// Stores a snapshot of another service at a node, which then replicates it in the background.
fn push(bed: &Testbed, node: u8, bytes: usize) -> Result<(), String> {
    let file = bed.cluster.directory().join("noise");
    std::fs::write(&file, noise(1, bytes)).unwrap();
    bed.snapctl(node, &["push", "files", "--region", &format!("noise={}", file.display())]).map(drop)
}

/// The bytes per second that leave a site over a period that starts now.
fn upload_rate(bed: &Testbed, site: u8, period: Duration) -> u64 {
    let backbone = bed.sites().backbone();
    let (started, before) = (Instant::now(), backbone.sent_bytes(site));
    sleep(period);
    ((backbone.sent_bytes(site) - before) as f64 / started.elapsed().as_secs_f64()) as u64
}

/// The sorted round-trip times of UDP echoes from a node's PC to the first site. They are sent at a fixed rate, so that
/// a long queue does not reduce the number of samples.
fn ping_during<T>(bed: &Testbed, node: u8, work: impl FnOnce() -> T) -> (Vec<Duration>, T) {
    let bind = |node| bed.network().at(node, || UdpSocket::bind("0.0.0.0:0").unwrap());
    let (client, server, started, is_done) = (bind(node), bind(0), Instant::now(), AtomicBool::new(false));
    client.connect((bed.sites().public_address(0), server.local_addr().unwrap().port())).unwrap();
    [&client, &server].iter().for_each(|socket| socket.set_read_timeout(Some(PING_TIMEOUT)).unwrap());
    scope(|threads| {
        threads.spawn(|| {
            let mut stamp = [0; 8];
            while let Ok((_, sender)) = server.recv_from(&mut stamp) {
                server.send_to(&stamp, sender).unwrap();
            }
        });
        let receiver = threads.spawn(|| {
            let (mut stamp, mut times) = ([0; 8], Vec::new());
            while client.recv(&mut stamp).is_ok() {
                times.push(started.elapsed() - Duration::from_micros(u64::from_le_bytes(stamp)));
            }
            times
        });
        let sender = threads.spawn(|| {
            let mut sent = 0;
            while !is_done.load(Ordering::Relaxed) {
                client.send(&(started.elapsed().as_micros() as u64).to_le_bytes()).unwrap();
                sent += 1;
                sleep(PING_INTERVAL);
            }
            sent
        });
        // The threads must also end if the work panics.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        let mut times = receiver.join().unwrap();
        times.resize(sender.join().unwrap(), PING_TIMEOUT);
        times.sort();
        (times, result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
