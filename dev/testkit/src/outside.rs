//! A client's machine beside a [`Network`], with addresses that no node has.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use crate::network::Network;

/// The last part of the client's address in each subnet.
const CLIENT: u8 = 200;
/// Added to the last part of a node's address, this gives its second one.
const ALIAS_OFFSET: u8 = 100;

/// The subnets that the client shares with every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subnet {
    /// 203.0.113.0/24.
    Ipv4,
    /// 2001:db8:1::/64.
    Ipv6,
    /// 10.0.2.0/24, which is also the subnet of every guest.
    LikeGuest,
}

impl Subnet {
    /// The client's address.
    pub fn client(self) -> IpAddr {
        self.address(CLIENT)
    }

    /// A node's address.
    pub fn node(self, node: u8) -> IpAddr {
        self.address(node + 1)
    }

    /// A node's second address. Its kernel uses only one of the two as the default source of packets.
    pub fn alias(self, node: u8) -> IpAddr {
        self.address(node + 1 + ALIAS_OFFSET)
    }

    fn address(self, host: u8) -> IpAddr {
        match self {
            Self::Ipv4 => [203, 0, 113, host].into(),
            Self::Ipv6 => [0x2001, 0xdb8, 1, 0, 0, 0, 0, host.into()].into(),
            Self::LikeGuest => [10, 0, 2, host].into(),
        }
    }
}

/// The client's namespace, which has a link to every node. Dropping it removes the namespace.
pub struct Outside(Network);

impl Outside {
    /// Connects a client to the first `nodes` nodes.
    pub fn beside(network: &Network, nodes: u8) -> io::Result<Self> {
        let client = Network::unconnected(1)?;
        client.inside(0, &["ip", "link", "add", "outside", "type", "bridge"])?;
        for node in 0..nodes {
            let (port, namespace) = (format!("port{node}"), network.namespace(node));
            let peer = ["peer", "name", "outside", "netns", &namespace];
            client.inside(0, &[&["ip", "link", "add", &port, "type", "veth"], &peer[..]].concat())?;
            client.inside(0, &["ip", "link", "set", &port, "master", "outside", "up"])?;
            assign(network, node, |subnet| subnet.node(node))?;
            assign(network, node, |subnet| subnet.alias(node))?;
        }
        assign(&client, 0, Subnet::client)?;
        Ok(Self(client))
    }

    /// A command that runs a program on the client's machine.
    pub fn command(&self, program: &str) -> Command {
        self.0.command(0, Path::new(program))
    }

    /// Runs `work` on the client's machine.
    pub fn at<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.at(0, work)
    }
}

/// Gives the interface `outside` an address in each subnet, and brings it up.
fn assign(network: &Network, node: u8, address: impl Fn(Subnet) -> IpAddr) -> io::Result<()> {
    for address in [Subnet::Ipv4, Subnet::Ipv6, Subnet::LikeGuest].map(address) {
        let (bits, flags): (_, &[&str]) = if address.is_ipv4() { (24, &[]) } else { (64, &["nodad"]) };
        let address = format!("{address}/{bits}");
        network.inside(node, &[&["ip", "address", "add", &address, "dev", "outside"], flags].concat())?;
    }
    network.inside(node, &["ip", "link", "set", "outside", "up"])
}
