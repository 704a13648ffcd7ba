//! The first steps inside the demo's guest, in which `snapctl` is the only program: drivers and the network.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, netdevice};

/// The directory of the kernel modules, which are loaded in the order of their names.
pub(super) const MODULES: &str = "modules";

/// The guest's address in QEMU's user network. Clients arrive from the same subnet, so no route is needed.
const ADDRESS: [u8; 4] = [10, 0, 2, 15];
const PREFIX_BITS: u8 = 24;

/// How long the network card may take to appear.
const CARD_TIMEOUT: Duration = Duration::from_secs(30);

// From rtnetlink(7) and netlink(7).
const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const NLM_F_REQUEST_ACK: u16 = 0x1 | 0x4;
const IFF_UP: u32 = 1;
const IFA_LOCAL: u16 = 2;
const AF_INET: u8 = 2;

/// Loads the modules and configures the network card.
pub(super) fn set_up_guest() -> io::Result<()> {
    if !rustix::process::getpid().is_init() {
        return Err(io::Error::other("without a state file, it runs only as the first process of a guest"));
    }
    let modules = fs::read_dir(format!("/{MODULES}"))?.map(|entry| Ok(entry?.path()));
    let mut modules = modules.collect::<io::Result<Vec<_>>>()?;
    modules.sort();
    for path in modules {
        let loaded = rustix::system::init_module(&fs::read(&path)?, c"");
        loaded.map_err(|error| io::Error::other(format!("cannot load {}: {error}", path.display())))?;
    }
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    let deadline = Instant::now() + CARD_TIMEOUT;
    let card = loop {
        match netdevice::name_to_index(&socket, "eth0") {
            Ok(index) => break index.to_le_bytes(),
            Err(error) if Instant::now() > deadline => return Err(error.into()),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    };
    // struct ifinfomsg: family and type, index, flags, and the mask of changed flags.
    request(&socket, RTM_NEWLINK, &[[0; 4], card, IFF_UP.to_le_bytes(), IFF_UP.to_le_bytes()].concat())?;
    // struct ifaddrmsg, followed by one attribute of 8 bytes.
    let attribute = [&8_u16.to_le_bytes()[..], &IFA_LOCAL.to_le_bytes(), &ADDRESS].concat();
    request(&socket, RTM_NEWADDR, &[&[AF_INET, PREFIX_BITS, 0, 0][..], &card, &attribute].concat())
}

/// Sends a request to the kernel and checks its acknowledgement.
fn request(socket: &OwnedFd, kind: u16, body: &[u8]) -> io::Result<()> {
    // struct nlmsghdr: length, type, flags, sequence number and port.
    let bytes = (16 + body.len() as u32).to_le_bytes();
    let message = [&bytes[..], &kind.to_le_bytes(), &NLM_F_REQUEST_ACK.to_le_bytes(), &[0; 8], body].concat();
    rustix::net::send(socket, &message, SendFlags::empty())?;
    // The reply is a header and a negated error number.
    let mut reply = [0; 20];
    rustix::net::recv(socket, &mut reply, RecvFlags::empty())?;
    match i32::from_le_bytes([reply[16], reply[17], reply[18], reply[19]]) {
        0 => Ok(()),
        negated => Err(io::Error::from_raw_os_error(-negated)),
    }
}
