//! Makes a guest a machine on its host's LAN (`docs/design/network.md`).
//!
//! ```text
//! guest ──▶ filter-redirector ──▶ outbox: waits for the commit ──▶ port ──▶ the LAN
//! guest ◀── filter-redirector ◀── offload: restores frames ◀────── port ◀── the LAN
//! ```

pub(crate) mod offload;
mod outbox;
mod port;
#[cfg(test)]
mod tests;

use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, writev};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use sustain_proto::ServiceName;

use super::downloads::Downloads;
use super::packet::is_data_for_peer;
use super::stream::Stream;
use super::{FROM_GUEST, Firewall, TO_GUEST, unless_transient, waker};
use crate::error::{CheckError, QmpError};
use crate::limits::{FIREWALL_FRAME_BYTES_MAX, FIREWALL_QUEUE_BYTES_MAX, QMP_COMMAND_TIMEOUT};
use crate::qmp::Client;
use crate::spec::{MacAddress, MachineSpec, SharedHold};
use outbox::Outbox;
pub use port::{check_lan_interface, lan_handicaps};

/// When a guest's new place is announced, latest first. A single broadcast could be lost.
const ANNOUNCEMENTS_MS: [u64; 5] = [30_000, 10_000, 3_000, 1_000, 0];

/// The longest sleep while an announcement is pending or the interface is away.
const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// The time between two attempts to open an interface that has failed.
const REOPEN_MS: u64 = 1_000;

/// The packets that are read in one turn, so that a flood cannot delay the guest's own frames.
const BATCH_PACKETS: usize = 64;

enum Port {
    Open(OwnedFd),
    Lost { retry_ms: u64 },
}

/// One guest's connection to the LAN.
pub(crate) struct Lan {
    service: ServiceName,
    interface: String,
    mac: MacAddress,
    hold: SharedHold,
    port: Port,
    outbox: Outbox,
    downloads: Downloads,
    /// The times of the pending announcements, latest first.
    announcements_ms: Vec<u64>,
    /// Its input comes from the guest, and its output goes there.
    stream: Stream,
}

/// Reads a clock that also runs while the host is suspended.
fn now_ms() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    (time.tv_sec * 1_000 + time.tv_nsec / 1_000_000).unsigned_abs()
}

fn transmit(socket: &OwnedFd, frame: &[u8]) -> Result<usize, Errno> {
    writev(socket, &[IoSlice::new(&[0; offload::HEADER_BYTES]), IoSlice::new(frame)])
}

impl Lan {
    /// Opens the interface if the spec puts its guest on a LAN.
    pub(crate) fn open(spec: &MachineSpec) -> Result<Option<Self>, CheckError> {
        let MachineSpec { lan_mac: Some(mac), lan_interface: Some(interface), hold: Some(hold), .. } = spec
        else {
            return Ok(None);
        };
        Ok(Some(Self {
            service: spec.service.clone(),
            interface: interface.clone(),
            mac: *mac,
            hold: hold.clone(),
            port: Port::Open(port::open(interface, *mac)?),
            outbox: Outbox::new(*mac),
            downloads: Downloads::default(),
            announcements_ms: Vec::new(),
            stream: Stream::default(),
        }))
    }

    /// Takes the place of the network backend `netdev` in a paused QEMU. A guest that boots announces itself.
    pub(crate) fn attach(
        mut self,
        qmp: &mut Client,
        netdev: &str,
        is_restored: bool,
    ) -> Result<Firewall, QmpError> {
        let to_guest = qmp.connect_chardev("chardev-add", TO_GUEST)?;
        let from_guest = qmp.connect_chardev("chardev-add", FROM_GUEST)?;
        for (queue, key, device) in [("tx", "indev", TO_GUEST), ("rx", "outdev", FROM_GUEST)] {
            let id = format!("lan-{queue}");
            let filter = json!({
                "qom-type": "filter-redirector", "id": id, "netdev": netdev, "queue": queue, key: device,
            });
            qmp.execute("object-add", filter, QMP_COMMAND_TIMEOUT)?;
        }
        if is_restored {
            self.plan_announcements();
        }
        let service = self.service.clone();
        Firewall::spawn(from_guest, service, move |from_guest, woken, _| {
            self.relay(from_guest, &to_guest, woken)
        })
        .map_err(|source| QmpError::Io { source })
    }

    fn plan_announcements(&mut self) {
        self.announcements_ms = ANNOUNCEMENTS_MS.map(|delay_ms| now_ms() + delay_ms).into();
    }

    /// Runs until QEMU exits. It never blocks in a write, because QEMU reads nothing while it is blocked in its own.
    fn relay(
        mut self,
        from_guest: &UnixStream,
        to_guest: &UnixStream,
        woken: &Arc<OwnedFd>,
    ) -> Result<(), Errno> {
        let wake = waker(woken);
        self.hold.0.watch(Arc::downgrade(&wake));
        let mut buffer = vec![0; offload::HEADER_BYTES + FIREWALL_FRAME_BYTES_MAX];
        loop {
            // The counter is cleared before the releases are read, so that no wake-up is lost.
            unless_transient(rustix::io::read(woken, &mut [0; 8]))?;
            match unless_transient(recv(from_guest, &mut buffer[..], RecvFlags::DONTWAIT))? {
                Some((0, _)) => return Ok(()),
                Some((bytes, _)) => self.take_from_guest(&buffer[..bytes]),
                None => {}
            }
            self.run_timers();
            let is_blocked = self.exchange(&mut buffer).unwrap_or_else(|error| {
                tracing::warn!(service = %self.service, interface = self.interface, %error, "the LAN is lost");
                self.port = Port::Lost { retry_ms: now_ms() + REOPEN_MS };
                false
            });
            let output = &mut self.stream.output;
            if !output.is_empty() {
                let sent =
                    unless_transient(send(to_guest, output, SendFlags::DONTWAIT | SendFlags::NOSIGNAL))?;
                output.drain(..sent.unwrap_or(0));
            }
            let room = |is_wanted: bool| if is_wanted { PollFlags::OUT } else { PollFlags::empty() };
            let mut sockets = vec![
                PollFd::new(woken, PollFlags::IN),
                PollFd::new(from_guest, PollFlags::IN),
                PollFd::new(to_guest, room(!output.is_empty())),
            ];
            let mut has_timer = true;
            if let Port::Open(socket) = &self.port {
                sockets.push(PollFd::new(socket, PollFlags::IN | room(is_blocked)));
                has_timer = !self.announcements_ms.is_empty();
            }
            unless_transient(poll(&mut sockets, has_timer.then_some(&TICK)))?;
        }
    }

    fn take_from_guest(&mut self, bytes: &[u8]) {
        let now_ms = now_ms();
        // The guest has already sent all of these frames, so one ticket covers them.
        let mut ticket = None;
        self.stream.push(bytes, |frame| {
            let hold = &self.hold.0;
            if is_data_for_peer(frame) {
                hold.note_lan_traffic();
            }
            let is_download = self.outbox.allows(frame) && self.downloads.admit(hold.passage(), frame);
            match &self.port {
                // After an error, the frame is lost as on a congested link.
                Port::Open(socket) if is_download => _ = transmit(socket, frame),
                _ => self.outbox.push(now_ms, frame, || *ticket.get_or_insert_with(|| hold.ticket())),
            }
            false
        });
    }

    fn run_timers(&mut self) {
        let now_ms = now_ms();
        if matches!(self.port, Port::Lost { retry_ms } if now_ms >= retry_ms) {
            self.port = Port::Lost { retry_ms: now_ms + REOPEN_MS };
            if let Ok(socket) = port::open(&self.interface, self.mac) {
                tracing::info!(service = %self.service, "the guest is on its LAN again");
                self.port = Port::Open(socket);
                self.plan_announcements();
            }
        }
        if self.announcements_ms.last().is_some_and(|due_ms| now_ms >= *due_ms) {
            self.announcements_ms.pop();
            self.outbox.announce(now_ms, self.hold.0.ticket());
        }
    }

    /// Reads from the LAN, and sends the frames that are due. Returns whether one of them waits for room in the socket.
    fn exchange(&mut self, buffer: &mut [u8]) -> Result<bool, Errno> {
        let Port::Open(socket) = &self.port else { return Ok(false) };
        for _ in 0..BATCH_PACKETS {
            let bytes = match recv(socket, &mut *buffer, RecvFlags::TRUNC) {
                Ok((bytes, whole_bytes)) if bytes == whole_bytes => bytes,
                // The packet is too long, or has an offload that the header cannot describe.
                Ok(_) | Err(Errno::INVAL) => continue,
                Err(Errno::AGAIN | Errno::INTR) => break,
                Err(error) => return Err(error),
            };
            offload::unpack(&mut buffer[..bytes], |frame| {
                if self.stream.output.len() < FIREWALL_QUEUE_BYTES_MAX {
                    self.stream.append(frame);
                }
            });
        }
        while let Some(frame) = self.outbox.due(now_ms(), &*self.hold.0) {
            match transmit(socket, frame) {
                Err(Errno::AGAIN | Errno::INTR) => return Ok(true),
                Err(error @ (Errno::NETDOWN | Errno::NXIO)) => return Err(error),
                // Any other error concerns this frame, which is lost as on a congested link.
                _ => self.outbox.pop(),
            }
        }
        Ok(false)
    }
}
