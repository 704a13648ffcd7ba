//! Takes a guest's frames. Those of its clients' connections go to the gateway. Of the others, it drops what would
//! reach the host or its network without consent, and delays the rest until a committed checkpoint covers them.
//!
//! ```text
//! guest ──▶ QEMU's filter-redirector ──▶ this thread ──▶ QEMU's user network ──▶ the host's sockets
//!   ▲                                         ▼
//!   └────── a second filter-redirector ◀── gateway
//! ```
//! QEMU passes no frame by itself, so the guest is cut off if the thread ends. The filter has no state in a snapshot.

mod downloads;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzzing;
mod held;
pub(crate) mod lan;
mod packet;
mod routes;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use serde_json::json;
use sustain_gateway::Uplink;
use sustain_proto::ServiceName;

use crate::error::QmpError;
use crate::gateway::{Gateway, Wake};
use crate::limits::{
    FIREWALL_FRAME_BYTES_MAX, FIREWALL_ROUTES_AGE_MAX, FIREWALL_ROUTES_BYTES_MAX, QMP_COMMAND_TIMEOUT,
};
use crate::qmp::Client;
use crate::spec::{MachineSpec, OutputHold, PortForward, Reach, SharedHold};
use crate::sys::test_switch::is_test_switch_on;
use downloads::Downloads;
use held::Held;
use packet::{Verdict, judge};
use routes::{Place, Routes};
use stream::Stream;

/// Makes QEMU refuse the gateway's filter, to test the fallback.
const NO_GATEWAY_VARIABLE: &str = "SUSTAIN_TEST_NO_GATEWAY";

/// QEMU's ids for the character devices.
const TO_GUEST: &str = "gateway-in";
const FROM_GUEST: &str = "firewall-out";
const TO_NETWORK: &str = "firewall-in";

/// What a guest may send, and when.
#[derive(Debug, Clone)]
pub(crate) struct Policy {
    pub(crate) reach: Reach,
    pub(crate) hold: Option<SharedHold>,
}

impl Policy {
    pub(crate) fn of(spec: &MachineSpec) -> Self {
        Self { reach: spec.reach, hold: spec.hold.clone() }
    }

    /// Whether a guest with outbound access needs the filter.
    pub(crate) fn needs_filter(&self) -> bool {
        self.reach != Reach::ALL || self.hold.is_some()
    }
}

/// The filter of one QEMU. Dropping it ends the thread and discards the frames that wait.
#[derive(Debug)]
pub(crate) struct Firewall {
    from_guest: UnixStream,
    /// The guest's forwarded ports.
    forwarded: Arc<Mutex<Vec<u16>>>,
    gateway: Option<Attached>,
    woken: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

/// A gateway, and its way to the guest.
#[derive(Debug, Clone)]
struct Attached {
    gateway: Gateway,
    uplink: Uplink,
    to_guest: Arc<UnixStream>,
}

fn waker(woken: &Arc<OwnedFd>) -> Wake {
    let counter = Arc::clone(woken);
    // This fails only if the counter is full, and the thread is then awake.
    Arc::new(move || _ = rustix::io::write(&counter, &1_u64.to_le_bytes()))
}

impl Firewall {
    /// Filters what the guest of a paused QEMU sends to the network backend `netdev`.
    pub(crate) fn attach(
        qmp: &mut Client,
        netdev: &str,
        service: ServiceName,
        policy: Policy,
        gateway: Option<(Gateway, Uplink)>,
    ) -> Result<Self, QmpError> {
        let inject = |(gateway, uplink)| {
            let to_guest = Arc::new(qmp.connect_chardev("chardev-add", TO_GUEST)?);
            let is_refused = is_test_switch_on(NO_GATEWAY_VARIABLE);
            let filter = json!({
                "qom-type": if is_refused { "filter-absent" } else { "filter-redirector" }, "id": "gateway0",
                "netdev": netdev, "queue": "tx", "indev": TO_GUEST,
            });
            qmp.execute("object-add", filter, QMP_COMMAND_TIMEOUT).map(|_| Attached {
                gateway,
                uplink,
                to_guest,
            })
        };
        let gateway = gateway.map(inject).transpose()?;
        let from_guest = qmp.connect_chardev("chardev-add", FROM_GUEST)?;
        let to_network = qmp.connect_chardev("chardev-add", TO_NETWORK)?;
        let filter = json!({
            "qom-type": "filter-redirector", "id": "firewall0", "netdev": netdev, "queue": "rx",
            "outdev": FROM_GUEST, "indev": TO_NETWORK,
        });
        qmp.execute("object-add", filter, QMP_COMMAND_TIMEOUT)?;
        Self::start(from_guest, to_network, service, policy, gateway)
            .map_err(|source| QmpError::Io { source })
    }

    fn start(
        from_guest: UnixStream,
        to_network: UnixStream,
        service: ServiceName,
        policy: Policy,
        gateway: Option<Attached>,
    ) -> io::Result<Self> {
        let attached = gateway.clone();
        let mut firewall = Self::spawn(from_guest, service.clone(), move |frames, woken, forwarded| {
            relay(frames, &to_network, woken, &service, &policy, forwarded, attached.as_ref())
        })?;
        firewall.gateway = gateway;
        Ok(firewall)
    }

    /// Starts the thread. `work` gets the guest's frames, the counter that wakes it, and the forwarded ports.
    fn spawn(
        from_guest: UnixStream,
        service: ServiceName,
        work: impl FnOnce(&UnixStream, &Arc<OwnedFd>, &Mutex<Vec<u16>>) -> Result<(), Errno> + Send + 'static,
    ) -> io::Result<Self> {
        let frames = from_guest.try_clone()?;
        let forwarded = Arc::new(Mutex::new(Vec::new()));
        let ports = Arc::clone(&forwarded);
        let woken = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let counter = Arc::clone(&woken);
        let thread = thread::Builder::new().name("vm-firewall".into()).spawn(move || {
            match work(&frames, &counter, &ports) {
                Ok(()) | Err(Errno::PIPE | Errno::CONNRESET) => {}
                Err(error) => {
                    tracing::error!(%service, %error, "the firewall failed; the guest has no network")
                }
            }
            // QEMU would otherwise block in its next write.
            let _ = frames.shutdown(std::net::Shutdown::Both);
        })?;
        Ok(Self { from_guest, forwarded, gateway: None, woken, thread: Some(thread) })
    }

    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        self.gateway.as_ref().map(|attached| &attached.gateway)
    }

    /// Lets the gateway send. The guest must have its state, because loading that discards frames.
    pub(crate) fn plug_gateway(&self) {
        if let Some(Attached { gateway, uplink, to_guest }) = &self.gateway {
            gateway.plug(Arc::clone(to_guest), waker(&self.woken), *uplink);
        }
    }

    /// Sets the forwards, whose connections are not held.
    pub(crate) fn set_forwards(&self, forwards: &[PortForward]) {
        *self.forwarded.lock() = forwards.iter().map(|forward| forward.guest_port).collect();
    }
}

impl Drop for Firewall {
    fn drop(&mut self) {
        if self.from_guest.shutdown(std::net::Shutdown::Both).is_ok() {
            let _ = self.thread.take().map(JoinHandle::join);
        }
    }
}

/// Enforces a guest's reach, with the host's current routes.
#[derive(Default)]
struct Destinations {
    routes: Option<Routes>,
    read_at: Option<Instant>,
    logged: BTreeSet<Place>,
}

impl Destinations {
    fn allow(&mut self, frame: &[u8], reach: Reach, service: &ServiceName) -> bool {
        if reach == Reach::ALL {
            return true;
        }
        if self.read_at.is_none_or(|at| at.elapsed() >= FIREWALL_ROUTES_AGE_MAX) {
            let read = read_routes();
            if let Some(error) =
                read.as_ref().err().filter(|_| self.routes.is_some() || self.read_at.is_none())
            {
                tracing::warn!(%service, %error, "cannot read the host's routes; the guest cannot connect");
            }
            (self.routes, self.read_at) = (read.ok(), Some(Instant::now()));
        }
        let verdict = judge(frame, reach, self.routes.as_ref());
        if let Verdict::Deny(to, place @ (Place::Host | Place::Lan)) = verdict
            && self.logged.insert(place)
        {
            let needs = if place == Place::Host { "outbound-host" } else { "outbound-lan" };
            tracing::info!(%service, %to, needs, "dropping the guest's packets to such addresses");
        }
        verdict == Verdict::Pass
    }
}

/// Runs until QEMU exits. It never blocks in a write, because QEMU reads nothing while it is blocked in its own.
fn relay(
    from_guest: &UnixStream,
    to_network: &UnixStream,
    woken: &Arc<OwnedFd>,
    service: &ServiceName,
    policy: &Policy,
    forwarded: &Mutex<Vec<u16>>,
    attached: Option<&Attached>,
) -> Result<(), Errno> {
    let (mut stream, mut buffer) = (Stream::default(), vec![0; FIREWALL_FRAME_BYTES_MAX]);
    let (mut destinations, mut held) = (Destinations::default(), Held::default());
    let mut downloads = Downloads::default();
    let hold = policy.hold.as_ref().map(|hold| &*hold.0);
    let wake = waker(woken);
    hold.inspect(|hold| hold.watch(Arc::downgrade(&wake)));
    let (mut released, mut sleep, mut is_blocked) = (0, None::<Duration>, false);
    loop {
        let room = |is_wanted| if is_wanted { PollFlags::OUT } else { PollFlags::empty() };
        let mut sockets = [
            PollFd::new(woken, PollFlags::IN),
            PollFd::new(from_guest, PollFlags::IN),
            PollFd::new(to_network, room(!stream.output.is_empty() || held.is_due(released))),
            PollFd::new(attached.map_or(to_network, |attached| &attached.to_guest), room(is_blocked)),
        ];
        unless_transient(poll(&mut sockets, sleep.and_then(|sleep| sleep.try_into().ok()).as_ref()))?;
        if !sockets[0].revents().is_empty() {
            // Before `released` is read, so that no wake-up is lost.
            unless_transient(rustix::io::read(woken, &mut [0; 8]))?;
        }
        let bytes = match unless_transient(recv(from_guest, &mut buffer[..], RecvFlags::DONTWAIT))? {
            Some((0, _)) => return Ok(()),
            received => received.map_or(0, |(bytes, _)| bytes),
        };
        // The guest has already sent all of these frames, so one ticket covers them.
        let mut ticket = None;
        let mut passes = |frame: &[u8]| {
            destinations.allow(frame, policy.reach, service)
                && hold.is_none_or(|hold| {
                    if downloads.admit(hold.passage(), frame) {
                        held.observe(frame, &[]);
                        return true;
                    }
                    held.admit(frame, &forwarded.lock(), || *ticket.get_or_insert_with(|| hold.ticket()))
                })
        };
        match attached {
            Some(Attached { gateway, .. }) => {
                (sleep, is_blocked) = gateway.step(bytes > 0, |router, moment| {
                    stream.push(&buffer[..bytes], |frame| {
                        !router.receive_frame(frame, moment) && passes(frame)
                    });
                });
            }
            None => stream.push(&buffer[..bytes], passes),
        }
        released = hold.map_or(0, OutputHold::released);
        held.release(released, &mut stream);
        if !stream.output.is_empty() {
            let sent = unless_transient(send(
                to_network,
                &stream.output,
                SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
            ))?;
            stream.output.drain(..sent.unwrap_or(0));
        }
    }
}

fn unless_transient<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::AGAIN | Errno::INTR) => Ok(None),
        result => result.map(Some),
    }
}

fn read_routes() -> io::Result<Routes> {
    let read = |path: &str| {
        let mut bytes = Vec::new();
        File::open(path)?.take(FIREWALL_ROUTES_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > FIREWALL_ROUTES_BYTES_MAX {
            return Err(io::Error::other(format!("{path} is too long")));
        }
        // The name of an interface may have any bytes.
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let ipv6 = match read("/proc/net/ipv6_route") {
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    Routes::parse(&read("/proc/net/fib_trie")?, &ipv6)
        .ok_or_else(|| io::Error::other("a route is not understood"))
}
