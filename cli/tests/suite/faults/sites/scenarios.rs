//! The networks, and what happens in each. Nodes are numbered from 0 in the order of their sites.

use sustain_testkit::sites::Access::{DoubleNat, KeepsPorts, Public, RandomPorts};
use sustain_testkit::sites::{Access, Site};

use super::Trial;

#[derive(Clone, Copy)]
pub(in crate::faults) struct Scenario {
    pub(super) name: &'static str,
    /// The first must be public.
    pub(super) sites: &'static [Site],
    pub(super) round_trip_ms: u64,
    pub(super) loss_percent: u32,
    /// The node that creates the service.
    pub(super) primary: u8,
    /// Whether the first node announces a host name and has a `[share] upload`.
    pub(super) has_named_relay: bool,
    pub(super) steps: fn(&mut Trial<'_, '_>) -> Result<(), String>,
}

const fn site(access: Access) -> Site {
    Site { access, hosts: 1, has_ipv6: false }
}

const fn dual_stack(access: Access) -> Site {
    Site { has_ipv6: true, ..site(access) }
}

pub(super) const ALL: [Scenario; 4] = [HOMES, ONE_RELAY, DISTANT, UPLINK];

pub(in crate::faults) const SHORT: Scenario = Scenario {
    name: "short",
    sites: &[site(Public), site(RandomPorts), site(RandomPorts)],
    round_trip_ms: 10,
    loss_percent: 0,
    primary: 1,
    has_named_relay: false,
    steps: |trial| {
        trial.expect_paths()?;
        trial.change_address(2)
    },
};

/// The network of the checker for synchronous mode, which has its own steps.
pub(in crate::faults) const THREE_SITES: Scenario =
    Scenario { sites: &[site(Public), site(KeepsPorts), site(KeepsPorts)], round_trip_ms: 40, ..SHORT };

/// Two PCs on one LAN, and a third node far away, for the same checker.
pub(in crate::faults) const HOME_AND_WITNESS: Scenario =
    Scenario { sites: &[Site { hosts: 2, ..site(Public) }, site(Public)], ..THREE_SITES };

const HOMES: Scenario = Scenario {
    name: "homes",
    sites: &[
        site(Public),
        dual_stack(Public),
        dual_stack(KeepsPorts),
        Site { hosts: 2, ..site(RandomPorts) },
        site(DoubleNat),
        dual_stack(RandomPorts),
    ],
    round_trip_ms: 20,
    loss_percent: 0,
    primary: 2,
    has_named_relay: false,
    steps: |trial| {
        trial.expect_paths()?;
        trial.expect_warnings(&[])?;
        trial.interrupt_direct_path(5)?;
        trial.change_address(3)?;
        trial.move_to(6)?;
        trial.move_to(5)?;
        trial.change_address(5)?;
        trial.move_to(3)?;
        trial.lose_relay_to(2)?;
        trial.change_address(3)?;
        trial.lose_primary_site()?;
        trial.expect_paths()
    },
};

const ONE_RELAY: Scenario = Scenario {
    name: "one-relay",
    sites: &[site(Public), site(KeepsPorts), site(RandomPorts), site(DoubleNat)],
    round_trip_ms: 20,
    loss_percent: 0,
    primary: 1,
    has_named_relay: true,
    steps: |trial| {
        trial.expect_paths()?;
        trial.expect_warnings(&[0, 1, 2, 3])?;
        // The routers drop what comes from the new address, so only the host name leads to it.
        trial.change_address(0)?;
        // A majority needs all three remaining nodes, so each kind of router carries a vote in one of these.
        trial.lose_primary_site()?;
        trial.move_to(2)?;
        trial.lose_primary_site()?;
        trial.expect_paths()?;
        trial.fill_relay(2)
    },
};

const DISTANT: Scenario = Scenario {
    name: "distant",
    sites: &[site(Public), site(KeepsPorts), site(RandomPorts), site(DoubleNat)],
    round_trip_ms: 200,
    loss_percent: 2,
    primary: 1,
    has_named_relay: false,
    steps: |trial| trial.replicate_for_a_minute(),
};

const UPLINK: Scenario = Scenario {
    name: "uplink",
    sites: &[site(Public); 4],
    round_trip_ms: 40,
    loss_percent: 0,
    primary: 1,
    has_named_relay: false,
    steps: |trial| trial.fill_uplink(),
};
