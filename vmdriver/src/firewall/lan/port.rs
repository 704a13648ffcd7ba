//! A packet socket through which one guest shares the host's network interface. It changes none of the host's settings,
//! and the kernel undoes its subscriptions when it is closed.

#![allow(unsafe_code, reason = "the address and options of a packet socket have no safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with, sockopt};
use sustain_proto::human::{Size, quoted};

use crate::error::CheckError;
use crate::limits::FIREWALL_QUEUE_BYTES_MAX;
use crate::spec::MacAddress;

const NO_CAPABILITY: &str = "the daemon may not open packet sockets; link /usr/share/sustain/lan.conf into \
    /etc/systemd/system/sustain.service.d/ and restart it, or give it CAP_NET_RAW otherwise";

/// Checks that this process can put guests on the LAN of an interface. It sends and receives nothing.
///
/// # Errors
/// Names the obstacle and its remedy.
pub fn check_lan_interface(interface: &str) -> Result<(), CheckError> {
    unbound(interface).map(drop)
}

fn refusal(interface: &str, why: &str) -> CheckError {
    CheckError::Lan { interface: interface.to_owned(), why: why.to_owned() }
}

/// Returns a packet socket that receives nothing yet, and the interface's index.
fn unbound(interface: &str) -> Result<(OwnedFd, i32), CheckError> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None).map_err(|error| match error {
            Errno::PERM | Errno::AFNOSUPPORT => refusal(interface, NO_CAPABILITY),
            _ => refusal(interface, &error.to_string()),
        })?;
    let index = netdevice::name_to_index(&socket, interface).ok().and_then(|index| i32::try_from(index).ok());
    let index =
        index.ok_or_else(|| refusal(interface, "it does not exist; `ip link` lists the interfaces"))?;
    match obstacle(&Path::new("/sys/class/net").join(interface)) {
        Some(why) => Err(refusal(interface, why)),
        None => Ok((socket, index)),
    }
}

/// Says why the interface with this directory in sysfs cannot carry a guest's frames.
pub(super) fn obstacle(directory: &Path) -> Option<&'static str> {
    let read = |name: &str| std::fs::read_to_string(directory.join(name)).ok();
    if directory.join("phy80211").exists() || directory.join("wireless").exists() {
        Some("it is Wi-Fi, which carries only the host's own MAC address; use a cable")
    } else if read("type").is_some_and(|kind| kind.trim() != "1") {
        Some("it is not Ethernet; name the interface that leads to the LAN")
    } else if directory.join("master").exists() {
        Some("it is part of a bridge or bond; name that instead")
    } else if read("operstate").is_some_and(|state| state.trim().ends_with("down")) {
        Some("it is down; check its cable")
    } else {
        None
    }
}

/// Opens a socket for the frames of the guest with this address. A `virtio_net_hdr` precedes each, in both directions.
pub(super) fn open(interface: &str, mac: MacAddress) -> Result<OwnedFd, CheckError> {
    let (socket, index) = unbound(interface)?;
    subscribe(&socket, index, mac).map_err(|error| refusal(interface, &error.to_string()))?;
    Ok(socket)
}

/// Asks for the wanted buffer. Without `CAP_NET_ADMIN`, the kernel silently limits it to `net.core.rmem_max`.
fn enlarge_receive_buffer(socket: &OwnedFd) -> io::Result<()> {
    if set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &(FIREWALL_QUEUE_BYTES_MAX as i32)).is_err()
    {
        sockopt::set_socket_recv_buffer_size(socket, FIREWALL_QUEUE_BYTES_MAX)?;
    }
    Ok(())
}

/// Whether an interface merges received packets in a way that bridging cannot undo (large receive offload).
fn has_lro(socket: &OwnedFd, interface: &str) -> bool {
    // These are from <linux/ethtool.h>. The request is a `struct ethtool_value`.
    const ETHTOOL_GFLAGS: u32 = 0x25;
    const ETH_FLAG_LRO: u32 = 1 << 15;
    let mut value = [ETHTOOL_GFLAGS, 0];
    let ifr_name =
        std::array::from_fn(|at| interface.as_bytes().get(at).map_or(0, |byte| *byte as libc::c_char));
    let ifr_ifru = libc::__c_anonymous_ifr_ifru { ifru_data: value.as_mut_ptr().cast() };
    let mut request = libc::ifreq { ifr_name, ifr_ifru };
    // SAFETY: for this command, the kernel accesses only `request` and the two words of `value`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) };
    result == 0 && value[1] & ETH_FLAG_LRO != 0
}

/// The host's settings that make guests on this interface lose packets, each with the command that corrects it.
#[must_use]
pub fn lan_handicaps(interface: &str) -> Vec<(String, String)> {
    let Ok((socket, _)) = unbound(interface) else { return Vec::new() };
    let mut found = Vec::new();
    if has_lro(&socket, interface) {
        let what = format!("{interface} has large receive offload on, so uploads to a guest can stall");
        found.push((what, format!("sudo ethtool -K {} lro off", quoted(interface))));
    }
    let bytes = enlarge_receive_buffer(&socket).and_then(|()| Ok(sockopt::socket_recv_buffer_size(&socket)?));
    if let Some(bytes) = bytes.ok().filter(|bytes| *bytes < FIREWALL_QUEUE_BYTES_MAX) {
        let what =
            format!("a guest's receive buffer is limited to {}, so bursts are lost", Size(bytes as u64));
        found.push((what, format!("sudo sysctl net.core.rmem_max={FIREWALL_QUEUE_BYTES_MAX}")));
    }
    found
}

fn subscribe(socket: &OwnedFd, index: i32, mac: MacAddress) -> io::Result<()> {
    enlarge_receive_buffer(socket)?;
    set_option(socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1_i32)?;
    let mut filter = filter(mac);
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
    let mut mr_address = [0; 8];
    mr_address[..6].copy_from_slice(&mac.0);
    for kind in [libc::PACKET_MR_UNICAST, libc::PACKET_MR_ALLMULTI] {
        let request = libc::packet_mreq { mr_ifindex: index, mr_type: kind as u16, mr_alen: 6, mr_address };
        set_option(socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request)?;
    }
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: index,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the kernel only reads `address`, whose size is passed.
    let result =
        unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn set_option<T>(socket: &OwnedFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let pointer = std::ptr::from_ref(value).cast();
    // SAFETY: the kernel only reads `value`, whose size is passed, and what it points to.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, size_of::<T>() as u32) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A BPF program that passes frames to the guest or to a group, and so hides the host's own traffic. It drops those of
/// VLANs. A tag with VLAN 0 only states a priority, and the kernel has already removed it from the frame.
fn filter(MacAddress(mac): MacAddress) -> [libc::sock_filter; 12] {
    // A jump skips `jt` instructions if its condition holds, and `jf` otherwise.
    let instruction = |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = |size: u32, offset: i32| instruction(libc::BPF_LD | size | libc::BPF_ABS, offset as u32, 0, 0);
    let if_equal = libc::BPF_JMP | libc::BPF_JEQ;
    [
        load(libc::BPF_W, libc::SKF_AD_OFF + libc::SKF_AD_VLAN_TAG_PRESENT),
        instruction(if_equal, 0, 2, 0),
        load(libc::BPF_W, libc::SKF_AD_OFF + libc::SKF_AD_VLAN_TAG),
        instruction(libc::BPF_JMP | libc::BPF_JSET, 0x0fff, 7, 0),
        load(libc::BPF_B, 0),
        instruction(libc::BPF_JMP | libc::BPF_JSET, 1, 4, 0),
        load(libc::BPF_W, 0),
        instruction(if_equal, u32::from_be_bytes([mac[0], mac[1], mac[2], mac[3]]), 0, 3),
        load(libc::BPF_H, 4),
        instruction(if_equal, u32::from_be_bytes([0, 0, mac[4], mac[5]]), 0, 1),
        instruction(libc::BPF_RET, u32::MAX, 0, 0),
        instruction(libc::BPF_RET, 0, 0, 0),
    ]
}
