//! Plans which node takes over which service, so that all of them fit into the survivors' memory.
//!
//! Every node derives the same plan from the same reports. Services that fail over at once therefore spread without
//! any further message.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sustain_proto::{NodeId, ServiceName};

/// The most placements that one search tries. A search that ends there counts as a lack of memory.
const STEPS_MAX: u32 = 10_000;

/// A reachable node.
#[derive(Debug, Clone)]
pub struct Host {
    pub id: NodeId,
    /// The memory for all of its VMs together.
    pub capacity_bytes: u64,
    /// What each service needs there, which depends on the host's kernel.
    pub needs: BTreeMap<ServiceName, u64>,
}

impl Host {
    fn need(&self, service: &ServiceName) -> u64 {
        self.needs.get(service).copied().unwrap_or(0)
    }
}

/// A service, and the nodes on which it runs and could run.
#[derive(Debug, Clone)]
pub struct Guest {
    pub service: ServiceName,
    pub primary: Option<NodeId>,
    pub standbys: Vec<NodeId>,
}

/// The services of a cluster, and its nodes in the order in which elections prefer them.
#[derive(Debug, Clone, Default)]
pub struct Layout {
    pub hosts: Vec<Host>,
    pub guests: Vec<Guest>,
}

/// Where the services without a primary go.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The survivors, each with the memory that it has left.
    rooms: Vec<(&'a Host, u64)>,
    pub targets: BTreeMap<&'a ServiceName, NodeId>,
    /// Whether there is room for every service that has a surviving standby.
    pub(crate) is_complete: bool,
}

impl<'a> Plan<'a> {
    /// Places all of these guests, each on the most preferred node that leaves room for the rest, or changes nothing.
    fn place(&mut self, guests: &[&'a Guest], steps: &mut u32) -> bool {
        let Some((guest, rest)) = guests.split_first() else { return true };
        for position in 0..self.rooms.len() {
            let (host, room) = self.rooms[position];
            let need = host.need(&guest.service);
            if need > room || !guest.standbys.contains(&host.id) || *steps >= STEPS_MAX {
                continue;
            }
            *steps += 1;
            self.rooms[position].1 = room - need;
            if self.place(rest, steps) {
                self.targets.insert(&guest.service, host.id);
                return true;
            }
            self.rooms[position].1 = room;
        }
        false
    }

    /// Whether a node that took this service over would lack the memory for its own part of the plan.
    pub fn crowds(&self, node: NodeId, service: &ServiceName) -> bool {
        self.targets.get(service) != Some(&node)
            && self.rooms.iter().any(|(host, room)| host.id == node && host.need(service) > *room)
    }
}

impl Layout {
    /// Plans for the loss of these nodes. The services on the other nodes stay where they are.
    pub fn without(&self, lost: &[NodeId]) -> Plan<'_> {
        let survivors: Vec<&Host> = self.hosts.iter().filter(|host| !lost.contains(&host.id)).collect();
        let survives = |node: &NodeId| survivors.iter().any(|host| host.id == *node);
        let must_move =
            |guest: &&Guest| !guest.primary.iter().any(survives) && guest.standbys.iter().any(survives);
        let mut moving: Vec<&Guest> = self.guests.iter().filter(must_move).collect();
        moving.sort_by_key(|guest| (Reverse(self.greatest_need(guest)), &guest.service));
        let rooms = survivors.iter().map(|host| (*host, self.room_on(host))).collect();
        let mut plan = Plan { rooms, targets: BTreeMap::new(), is_complete: false };
        plan.is_complete = plan.place(&moving, &mut 0);
        if !plan.is_complete {
            for guest in moving {
                plan.place(&[guest], &mut 0);
            }
        }
        plan
    }

    fn greatest_need(&self, guest: &Guest) -> u64 {
        self.hosts.iter().map(|host| host.need(&guest.service)).max().unwrap_or(0)
    }

    fn room_on(&self, host: &Host) -> u64 {
        let running = self.guests.iter().filter(|guest| guest.primary == Some(host.id));
        running.map(|guest| host.need(&guest.service)).fold(host.capacity_bytes, u64::saturating_sub)
    }

    /// How many nodes can be lost at once before this guest may find no room. Unless each of its standbys could run
    /// all services, the result is at most two.
    pub fn losses_max(&self, guest: &Guest) -> u32 {
        let holds_all = |host: &Host| {
            host.needs.values().copied().try_fold(host.capacity_bytes, u64::checked_sub).is_some()
        };
        let mut standbys = self.hosts.iter().filter(|host| guest.standbys.contains(&host.id));
        let Some(primary) = guest.primary else { return u32::MAX };
        if self.greatest_need(guest) == 0 || standbys.all(holds_all) {
            u32::MAX
        } else if !self.without(&[primary]).is_complete {
            0
        } else if self.hosts.iter().all(|other| self.without(&[primary, other.id]).is_complete) {
            2
        } else {
            1
        }
    }

    /// The nodes whose services the others could not all take over.
    pub fn indispensable(&self) -> Vec<NodeId> {
        let at_risk = self.guests.iter().filter(|guest| self.losses_max(guest) == 0);
        let mut nodes: Vec<NodeId> = at_risk.filter_map(|guest| guest.primary).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(node: usize) -> NodeId {
        NodeId::from_bytes([node as u8; 32])
    }

    /// Each service is given by its primary and its need.
    fn layout(capacities: &[u64], services: &[(usize, u64)]) -> Layout {
        let mut layout = Layout::default();
        let mut needs = BTreeMap::new();
        for (number, (primary, need)) in services.iter().enumerate() {
            let service: ServiceName = format!("s{number}").parse().unwrap();
            needs.insert(service.clone(), *need);
            let standbys = (0..capacities.len()).filter(|node| node != primary).map(id).collect();
            layout.guests.push(Guest { service, primary: Some(id(*primary)), standbys });
        }
        for (node, capacity) in capacities.iter().enumerate() {
            layout.hosts.push(Host { id: id(node), capacity_bytes: *capacity, needs: needs.clone() });
        }
        layout
    }

    fn targets(layout: &Layout) -> Vec<u8> {
        layout.without(&[id(0)]).targets.values().map(|node| node.as_bytes()[0]).collect()
    }

    #[test]
    fn services_spread_only_if_the_preferred_node_cannot_hold_them() {
        let roomy = layout(&[9, 9, 9], &[(0, 4), (0, 4)]);
        assert_eq!(targets(&roomy), [1, 1]);
        assert!(!roomy.without(&[id(0)]).crowds(id(2), &roomy.guests[0].service));
        assert_eq!(roomy.losses_max(&roomy.guests[0]), u32::MAX);

        let tight = layout(&[9, 7, 7], &[(0, 4), (0, 4)]);
        assert_eq!(targets(&tight), [1, 2]);
        assert!(tight.without(&[id(0)]).crowds(id(1), &tight.guests[1].service));
        assert_eq!(tight.losses_max(&tight.guests[0]), 1);
    }

    #[test]
    fn the_largest_service_leaves_the_preferred_node_to_those_that_fit_only_there() {
        assert_eq!(targets(&layout(&[10, 6, 4], &[(0, 4), (0, 3), (0, 3)])), [2, 1, 1]);
    }

    #[test]
    fn the_services_that_a_survivor_runs_count_and_stay() {
        let layout = layout(&[12, 7, 7], &[(0, 4), (0, 4), (1, 4), (0, 0)]);
        assert_eq!(targets(&layout), [2, 1]);
        assert_eq!(layout.indispensable(), [id(0)]);
        assert_eq!(layout.losses_max(&layout.guests[3]), u32::MAX, "a stopped service needs no memory");
    }

    #[test]
    fn a_hopeless_search_ends_and_places_what_fits() {
        let layout = layout(&[10; 9], &[(0, 1); 81]);
        assert_eq!(targets(&layout).len(), 80);
    }
}
