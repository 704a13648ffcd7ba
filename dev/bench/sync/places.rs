//! Two networks with the same three addresses, so that a cluster can move between them without a new boot.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use sustain_testkit::backbone::Conditions;
use sustain_testkit::network::Network;
use sustain_testkit::process::output;
use sustain_testkit::sites::{Access, Site, Sites};

pub(crate) const NODES: u8 = 3;
pub(crate) const ROUND_TRIP_MS: u32 = 40;
pub(crate) const UPLINK_MEGABITS: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// One namespace has all addresses on its loopback device.
    Loopback,
    /// Each address is in its own site, behind a slow uplink.
    Sites,
}

pub(crate) struct Places {
    loopback: Network,
    pub(crate) sites: Sites,
}

/// A network namespace in which programs and threads can run.
#[derive(Clone, Copy)]
pub(crate) struct Host<'a> {
    pub(crate) network: &'a Network,
    pub(crate) number: u8,
}

impl Places {
    pub(crate) fn new() -> io::Result<Self> {
        let site = Site { access: Access::Public, hosts: 1, has_ipv6: false };
        let round_trip = Duration::from_millis(ROUND_TRIP_MS.into());
        let sites = Sites::new(&[site; NODES as usize], Conditions { round_trip, loss_percent: 0, seed: 1 })?;
        let loopback = Network::new(1)?;
        // Nodes would otherwise announce the address of this device.
        output(loopback.command(0, "ip".as_ref()).args(["link", "delete", "eth0"]))?;
        for node in 0..NODES {
            sites.limit_upload(node, UPLINK_MEGABITS);
            let address = format!("{}/32", sites.public_address(node));
            output(loopback.command(0, "ip".as_ref()).args(["address", "add", &address, "dev", "lo"]))?;
        }
        Ok(Self { loopback, sites })
    }

    /// Gives all sites uplinks of this rate.
    pub(crate) fn limit_uploads(&self, megabits: u32) {
        (0..NODES).for_each(|node| self.sites.limit_upload(node, megabits));
    }

    pub(crate) fn address(&self, node: u8) -> Ipv4Addr {
        self.sites.public_address(node)
    }

    pub(crate) fn host(&self, place: Place, node: u8) -> Host<'_> {
        match place {
            Place::Loopback => Host { network: &self.loopback, number: 0 },
            Place::Sites => Host { network: self.sites.hosts(), number: node },
        }
    }
}

impl Host<'_> {
    pub(crate) fn command(self, program: impl AsRef<std::path::Path>) -> std::process::Command {
        self.network.command(self.number, program.as_ref())
    }

    pub(crate) fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> T {
        self.network.at(self.number, work)
    }
}
