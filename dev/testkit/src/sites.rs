//! PCs in different places: each site has a LAN and a router, and a [`Backbone`] connects the routers.
//!
//! Requires [`Need::NetworkNamespaces`](crate::host::Need) and [`Need::Routers`](crate::host::Need). All homes use the
//! same LAN prefix. Their routers drop unsolicited packets, as real ones do.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use crate::backbone::{Backbone, Conditions, SITE_ADDRESSES};
use crate::network::Network;
use crate::tun;

const PREPARE: &str = "ip link set lo up; echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad";
const FORWARD: &str =
    "echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding";
/// The host number of a site's first PC and of its first public address.
const FIRST_HOST: u8 = 2;

/// How a site is connected over IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The site's one PC has a public address and no firewall.
    Public,
    /// Masquerading that keeps the source port if it is free.
    KeepsPorts,
    /// Masquerading with a random port for each destination.
    RandomPorts,
    /// Two routers in a row that keep ports, with carrier-grade addresses between them.
    DoubleNat,
}

/// The description of a site.
#[derive(Debug, Clone, Copy)]
pub struct Site {
    /// Its router's behaviour.
    pub access: Access,
    /// The number of PCs on its LAN.
    pub hosts: u8,
    /// Whether they also have global IPv6 addresses, behind the same firewall.
    pub has_ipv6: bool,
}

/// Sites and their PCs, both numbered from 0 in the order of the description. Dropping this removes them.
pub struct Sites {
    /// The PCs, then each site's outer router, then the inner routers.
    network: Network,
    sites: Vec<Site>,
    /// The site of each PC.
    places: Vec<u8>,
    /// The host number of each site's public address.
    leases: Vec<u8>,
    backbone: Arc<Backbone>,
}

impl Sites {
    /// Builds the network, or reports why this host cannot.
    pub fn new(sites: &[Site], conditions: Conditions) -> io::Result<Self> {
        let places: Vec<u8> = (0..).zip(sites).flat_map(|(at, site)| vec![at; site.hosts.into()]).collect();
        let (hosts, count) = (places.len() as u8, sites.len() as u8);
        let inner_routers = sites.iter().filter(|site| site.access == Access::DoubleNat).count() as u8;
        let network = Network::unconnected(hosts + count + inner_routers)?;
        let devices = (hosts..hosts + count).map(|router| network.at(router, || tun::create("wan")));
        let backbone = Backbone::start(devices.collect::<io::Result<_>>()?, conditions);
        let built =
            Self { network, sites: sites.to_vec(), places, leases: vec![FIRST_HOST; sites.len()], backbone };
        let mut inner = hosts + count;
        for (site, Site { access, .. }) in (0..).zip(sites) {
            built.connect_router(site)?;
            if *access == Access::DoubleNat {
                built.connect_inner_router(site, inner)?;
                built.connect_hosts(site, inner)?;
                inner += 1;
            } else {
                built.connect_hosts(site, built.router(site))?;
            }
        }
        Ok(built)
    }

    /// Runs programs and threads on the PCs. The addresses and faults of [`Network`] do not apply.
    pub fn hosts(&self) -> &Network {
        &self.network
    }

    /// The links between the sites.
    pub fn backbone(&self) -> &Backbone {
        &self.backbone
    }

    /// The site that a PC is in.
    pub fn site_of(&self, host: u8) -> u8 {
        self.places[usize::from(host)]
    }

    /// A site's description.
    pub fn site(&self, site: u8) -> Site {
        self.sites[usize::from(site)]
    }

    /// The PCs in a site.
    pub fn hosts_in(&self, site: u8) -> Vec<u8> {
        (0..self.places.len() as u8).filter(|host| self.site_of(*host) == site).collect()
    }

    /// The address from which the Internet sees a site's IPv4 packets come.
    pub fn public_address(&self, site: u8) -> Ipv4Addr {
        let host = site * SITE_ADDRESSES + self.leases[usize::from(site)];
        match self.site(site).access {
            Access::Public => Ipv4Addr::new(198, 51, 100, host),
            _ => Ipv4Addr::new(203, 0, 113, host),
        }
    }

    /// Gives a site a new public IPv4 address. Its router forgets all translations, and the old address is dead.
    pub fn change_address(&mut self, site: u8) {
        let old = self.public_address(site);
        self.leases[usize::from(site)] += 1;
        assert!(self.leases[usize::from(site)] < SITE_ADDRESSES - 1, "the site has no address left");
        let new = self.public_address(site);
        let (holder, device, prefix) = match self.site(site).access {
            Access::Public => (self.hosts_in(site)[0], "eth0", 28),
            _ => (self.router(site), "wan", 32),
        };
        let script = format!(
            "echo 1 > /proc/sys/net/ipv4/conf/{device}/promote_secondaries
             ip address add {new}/{prefix} dev {device}; ip address delete {old}/{prefix} dev {device}"
        );
        self.shell(holder, &script).unwrap();
    }

    /// Limits a site's upload rate at its router, with a queue that holds one second.
    pub fn limit_upload(&self, site: u8, megabits: u32) {
        let script = format!("tc qdisc replace dev wan root tbf rate {megabits}mbit burst 32kb latency 1s");
        self.shell(self.router(site), &script).unwrap();
    }

    fn router(&self, site: u8) -> u8 {
        self.places.len() as u8 + site
    }

    fn connect_router(&self, site: u8) -> io::Result<()> {
        let (router, access) = (self.router(site), self.site(site).access);
        let mut script = format!("{PREPARE}; {FORWARD}; ip link set wan txqueuelen 4096 up\n");
        if access != Access::Public {
            script += &format!("ip address add {}/32 dev wan\n", self.public_address(site));
        }
        script += "ip route add default dev wan; ip -6 route add default dev wan\n";
        self.shell(router, &(script + &firewall(access)))
    }

    fn connect_inner_router(&self, site: u8, inner: u8) -> io::Result<()> {
        let link = format!(
            "ip link add name lan type veth peer name wan netns {}
             ip address add 100.64.0.1/24 dev lan; ip link set lan up",
            self.network.namespace(inner)
        );
        self.shell(self.router(site), &link)?;
        let script = format!(
            "{PREPARE}; {FORWARD}; ip address add 100.64.0.2/24 dev wan; ip link set wan up
             ip route add default via 100.64.0.1; {}",
            firewall(Access::KeepsPorts)
        );
        self.shell(inner, &script)
    }

    fn connect_hosts(&self, site: u8, router: u8) -> io::Result<()> {
        let Site { access, has_ipv6, .. } = self.site(site);
        let (network, base, prefix) = match access {
            Access::Public => ("198.51.100", site * SITE_ADDRESSES, 28),
            _ => ("192.168.1", 0, 24),
        };
        let (gateway, ipv6) = (format!("{network}.{}", base + 1), format!("2001:db8:{site:x}:"));
        let mut lan = format!(
            "ip link add name lan type bridge mcast_snooping 0; ip link set lan up
             ip address add {gateway}/{prefix} dev lan; ip address add {ipv6}:1/64 dev lan\n"
        );
        let mut scripts = Vec::new();
        for (number, host) in (FIRST_HOST..).zip(self.hosts_in(site)) {
            lan += &format!(
                "ip link add name port{host} type veth peer name eth0 netns {}
                 ip link set port{host} master lan up\n",
                self.network.namespace(host)
            );
            let mut script = format!(
                "ip address add {network}.{}/{prefix} dev eth0; ip link set eth0 up
                 ip route add default via {gateway}\n",
                base + number
            );
            if has_ipv6 {
                script +=
                    &format!("ip address add {ipv6}:{number}/64 dev eth0; ip route add default via {ipv6}:1");
            }
            self.shell(host, PREPARE)?;
            scripts.push((host, script));
        }
        self.shell(router, &lan)?;
        scripts.iter().try_for_each(|(host, script)| self.shell(*host, script))
    }

    fn shell(&self, namespace: u8, script: &str) -> io::Result<()> {
        self.network.inside(namespace, &["sh", "-ec", script])
    }
}

impl Drop for Sites {
    fn drop(&mut self) {
        // This ends the backbone's threads, whose open devices would keep the namespaces alive.
        for site in 0..self.sites.len() as u8 {
            let _ = self.shell(self.router(site), "ip link delete wan");
        }
    }
}

/// The command that installs a router's rules.
fn firewall(access: Access) -> String {
    // A packet that is dropped leaves no entry in the connection table, where it would occupy the port.
    let unsolicited = "iifname wan ct state != { established, related } drop";
    let (filter, translation) = match access {
        Access::Public => ("", ""),
        Access::KeepsPorts | Access::DoubleNat => (unsolicited, "oifname wan masquerade"),
        Access::RandomPorts => (unsolicited, "oifname wan masquerade fully-random"),
    };
    format!(
        "nft 'table inet filter {{
            chain input {{ type filter hook input priority 0; {filter}
            }}
            chain forward {{ type filter hook forward priority 0; iifname wan oifname wan drop; {filter}
            }}
        }}
        table ip nat {{
            chain postrouting {{ type nat hook postrouting priority 100; {translation}
            }}
        }}'"
    )
}
