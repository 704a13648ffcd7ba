//! The host's kernel as a guest, in a network namespace of its own. The router's time passes only on request.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use socket2::{Domain, SockRef, Socket, Type};
use sustain_testkit::host::{Need, lacks, tool};
use sustain_testkit::network::Network;
use sustain_testkit::process::output;
use sustain_testkit::tun;

use crate::address::GUEST;
use crate::frame::CARD;
use crate::rig::{GUEST_V6, Rig, TCP_PORT};
use crate::tests::address;
use crate::{Ending, Received};

const TIMEOUT: Duration = Duration::from_secs(20);
const STEP_MS: u64 = 20;

/// The addresses on `lo` are those of the direct clients.
const SETUP: &str = "ip -batch - <<END
link set lo up
link set card up mtu 9000 txqueuelen 10000
address add 10.0.2.15/24 dev card
address add fec0::15/64 dev card nodad
address add 203.0.113.10/32 dev lo
address add 2001:db8::10/128 dev lo nodad
route add 0.0.0.0/0 dev card
route add ::/0 dev card
END";

/// How a client reaches the guest.
#[derive(Debug, Clone, Copy)]
pub(super) enum Way {
    Direct,
    Gateway,
}

pub(super) enum Client {
    Direct(io::Result<TcpStream>),
    Gateway(u64),
}

/// The bytes that one side has read, and how they have ended.
pub(super) type Outcome = (String, Result<(), ErrorKind>);

pub(super) struct Guest {
    pub(super) rig: Rig,
    card: File,
    _network: Network,
}

pub(super) fn shell(script: &str) -> String {
    output(tool("sh").args(["-ec", script])).unwrap()
}

/// Closes a socket with a reset.
pub(super) fn abort(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
}

impl Guest {
    /// Moves this thread into a new namespace. Returns none if the test must be skipped.
    pub(super) fn boot() -> Option<Self> {
        if lacks(Need::Routers) {
            return None;
        }
        let network = Network::unconnected(1).unwrap();
        network.enter(0);
        let card = tun::create("card").unwrap();
        rustix::io::ioctl_fionbio(&card, true).unwrap();
        shell(SETUP);
        // The kernel limits its errors by real time, which passes more slowly than the router's.
        fs::write("/proc/sys/net/ipv4/icmp_ratemask", "0").unwrap();
        fs::write("/proc/sys/net/ipv6/icmp/ratemask", "\n").unwrap();
        let mut guest = Self { rig: Rig::new(), card, _network: network };
        guest.until("the IPv6 addresses", |_| {
            let routes = shell("ip -6 route show table local");
            (routes.contains("fec0::15") && routes.contains("2001:db8::10")).then_some(())
        });
        Some(guest)
    }

    pub(super) fn send(&mut self, frames: &[Vec<u8>]) {
        for frame in frames {
            self.card.write_all(&frame[14..]).unwrap();
        }
    }

    /// Passes packets in both directions until there are none.
    pub(super) fn exchange(&mut self) {
        let mut packet = [0; 9_000];
        loop {
            let frames = self.rig.settle();
            self.send(&frames);
            let mut is_idle = true;
            while let Ok(bytes) = self.card.read(&mut packet) {
                let ethertype = if packet[0] >> 4 == 4 { [0x08, 0x00] } else { [0x86, 0xdd] };
                self.rig.frame(&[&[0; 6][..], &CARD, &ethertype, &packet[..bytes]].concat());
                is_idle = false;
            }
            if is_idle {
                return;
            }
        }
    }

    /// Advances the router's time.
    pub(super) fn pass(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms.div_ceil(STEP_MS) {
            self.exchange();
            self.rig.now_ms += STEP_MS;
        }
        self.exchange();
    }

    /// Waits for something that needs none of the router's timers.
    pub(super) fn until<T>(&mut self, what: &str, mut get: impl FnMut(&mut Self) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.exchange();
            if let Some(value) = get(self) {
                return value;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {what}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// A direct client has another address in the same subnet.
    pub(super) fn connect(&mut self, way: Way, client: &str) -> Client {
        let client = address(client);
        if matches!(way, Way::Gateway) {
            return Client::Gateway(self.rig.entry.open(client, TCP_PORT));
        }
        let from = address(if client.is_ipv4() { "203.0.113.10:0" } else { "[2001:db8::10]:0" });
        let to: IpAddr = if client.is_ipv4() { GUEST.into() } else { GUEST_V6.into() };
        let socket = Socket::new(Domain::for_address(from), Type::STREAM, None).unwrap();
        socket.bind(&from.into()).unwrap();
        let connected = socket.connect_timeout(&SocketAddr::new(to, TCP_PORT).into(), TIMEOUT);
        Client::Direct(connected.map(|()| socket.into()))
    }

    pub(super) fn accept(&mut self, listener: &TcpListener) -> TcpStream {
        self.until("a connection", |_| listener.accept().ok()).0
    }

    pub(super) fn write(&mut self, client: &Client, text: &str) {
        match client {
            Client::Direct(stream) => stream.as_ref().unwrap().write_all(text.as_bytes()).unwrap(),
            Client::Gateway(number) => {
                assert_eq!(self.rig.entry.write(*number, text.as_bytes()), Ok(text.len()))
            }
        }
        self.exchange();
    }

    pub(super) fn shut_down(&mut self, client: &Client) {
        match client {
            Client::Direct(stream) => stream.as_ref().unwrap().shutdown(Shutdown::Write).unwrap(),
            Client::Gateway(number) => self.rig.entry.shut_down(*number),
        }
    }

    /// The client goes away, with a reset unless both sides have closed the connection.
    pub(super) fn leave(&mut self, client: Client) {
        match client {
            Client::Direct(stream) => abort(stream.unwrap()),
            Client::Gateway(number) => self.rig.entry.close(number),
        }
    }

    pub(super) fn read_socket(&mut self, mut stream: &TcpStream) -> Outcome {
        stream.set_nonblocking(true).unwrap();
        let mut text = String::new();
        let end = self.until("the end of a stream", |_| match stream.read_to_string(&mut text) {
            Ok(_) => Some(Ok(())),
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            Err(error) => Some(Err(error.kind())),
        });
        (text, end)
    }

    pub(super) fn read(&mut self, client: &Client) -> Outcome {
        let number = match client {
            Client::Direct(Ok(stream)) => return self.read_socket(stream),
            Client::Direct(Err(error)) => return (String::new(), Err(error.kind())),
            Client::Gateway(number) => *number,
        };
        let mut text = String::new();
        let end = self.until("the end of the output", |guest| {
            let (bytes, end) = crate::tests::read_all(&mut guest.rig, number);
            text += &String::from_utf8(bytes).unwrap();
            match end {
                Received::Bytes(_) | Received::Pending => None,
                Received::End => Some(Ok(())),
                Received::Failed(Ending::Refused) => Some(Err(ErrorKind::ConnectionRefused)),
                Received::Failed(Ending::Reset) => Some(Err(ErrorKind::ConnectionReset)),
                Received::Failed(_) => Some(Err(ErrorKind::ConnectionAborted)),
            }
        });
        (text, end)
    }
}
