//! The Internet between [sites](crate::sites): threads that carry packets between the routers' TUN devices, with delay
//! and loss. It needs no `netem`, which some kernels lack, and it has no route to anywhere else.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Site N has the Nth block of this size in 198.51.100.0/24 and in 203.0.113.0/24, and 2001:db8:N::/48.
pub(crate) const SITE_ADDRESSES: u8 = 16;
const MTU_BYTES: usize = 1_500;
const PACKETS_IN_FLIGHT_MAX: usize = 16_384;
/// Lets the threads keep time on a busy machine.
const NICENESS: i32 = -15;

/// The quality of the path between any two sites.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// Half of it is added in each direction.
    pub round_trip: Duration,
    /// The share of packets that is dropped in each direction.
    pub loss_percent: u32,
    /// Selects the packets to drop.
    pub seed: u64,
}

/// The links of all sites. Its threads end when their devices are deleted.
pub struct Backbone {
    devices: Vec<File>,
    sent_bytes: Vec<AtomicU64>,
    received_bytes: Vec<AtomicU64>,
    /// Pairs of source and destination between which nothing is carried.
    blocked: Mutex<BTreeSet<(u8, u8)>>,
}

struct Packet {
    due: Instant,
    to: u8,
    bytes: Vec<u8>,
}

impl Backbone {
    pub(crate) fn start(devices: Vec<File>, conditions: Conditions) -> Arc<Self> {
        let sent_bytes = devices.iter().map(|_| AtomicU64::new(0)).collect();
        let received_bytes = devices.iter().map(|_| AtomicU64::new(0)).collect();
        let backbone = Arc::new(Self { devices, sent_bytes, received_bytes, blocked: Mutex::default() });
        for (site, _) in (0..).zip(&backbone.devices) {
            let (queue, packets) = sync_channel(PACKETS_IN_FLIGHT_MAX);
            let (reader, writer) = (backbone.clone(), backbone.clone());
            spawn_urgent(move || reader.accept(site, conditions, &queue));
            spawn_urgent(move || writer.deliver(&packets));
        }
        backbone
    }

    /// The bytes that have left a site, including IP headers.
    pub fn sent_bytes(&self, site: u8) -> u64 {
        self.sent_bytes[usize::from(site)].load(Ordering::Relaxed)
    }

    /// The bytes that have reached a site, including IP headers.
    pub fn received_bytes(&self, site: u8) -> u64 {
        self.received_bytes[usize::from(site)].load(Ordering::Relaxed)
    }

    /// Drops all packets between two sites.
    pub fn block(&self, one: u8, other: u8) {
        self.blocked.lock().extend([(one, other), (other, one)]);
    }

    /// Undoes every [`Self::block`].
    pub fn heal(&self) {
        self.blocked.lock().clear();
    }

    fn accept(&self, site: u8, conditions: Conditions, queue: &SyncSender<Packet>) {
        let mut random = StdRng::seed_from_u64(conditions.seed << 8 | u64::from(site));
        let (mut device, mut buffer) = (&self.devices[usize::from(site)], [0; MTU_BYTES]);
        while let Ok(length) = device.read(&mut buffer) {
            let (due, bytes) = (Instant::now() + conditions.round_trip / 2, &buffer[..length]);
            self.sent_bytes[usize::from(site)].fetch_add(length as u64, Ordering::Relaxed);
            let Some((from, to)) = ends(bytes) else { continue };
            let is_lost = random.random_ratio(conditions.loss_percent, 100);
            if from == site && !is_lost && !self.blocked.lock().contains(&(from, to)) {
                // A full queue drops the packet.
                let _ = queue.try_send(Packet { due, to, bytes: bytes.to_vec() });
            }
        }
    }

    fn deliver(&self, packets: &Receiver<Packet>) {
        for Packet { due, to, bytes } in packets {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if let Some(mut device) = self.devices.get(usize::from(to)) {
                self.received_bytes[usize::from(to)].fetch_add(bytes.len() as u64, Ordering::Relaxed);
                // The device may be down or deleted.
                let _ = device.write(&bytes);
            }
        }
    }
}

/// The sites of a packet's source and destination, if both addresses are public.
fn ends(packet: &[u8]) -> Option<(u8, u8)> {
    let site = |address: &[u8]| match *address {
        [198, 51, 100, host] | [203, 0, 113, host] => Some(host / SITE_ADDRESSES),
        [0x20, 0x01, 0x0d, 0xb8, 0, site, ..] => Some(site),
        _ => None,
    };
    let (source, destination) = if packet.first()? >> 4 == 4 { (12..16, 16..20) } else { (8..24, 24..40) };
    Some((site(packet.get(source)?)?, site(packet.get(destination)?)?))
}

fn spawn_urgent(work: impl FnOnce() + Send + 'static) {
    std::thread::spawn(move || {
        // On Linux this applies to the calling thread. Without the privilege, delays are only less exact.
        let _ = rustix::process::setpriority_process(None, NICENESS);
        work();
    });
}
