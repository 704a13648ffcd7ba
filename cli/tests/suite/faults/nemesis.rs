//! Injects one fault into a cluster, repairs it, and records what was done.

use std::thread::sleep;
use std::time::Duration;

use rustix::process::{Pid, Signal};

use super::history::Injection;
use super::processes::Frozen;
use super::schedule::{Clients, Fault, Kind, Target};
use super::testbed::{SERVICE, Testbed, ensure, name, names, retry};

/// Periods of a flapping link, down and then up. They lie on both sides of the failure detector's timeout.
const FLAPS_MS: [(u64, u64); 4] = [(1_500, 300), (800, 700), (2_500, 1_200), (1_900, 100)];

pub(super) struct Nemesis {
    fault: Fault,
    target: u8,
    /// The first is the one that the schedule selected.
    standbys: Vec<u8>,
    pub(super) record: Injection,
}

impl Nemesis {
    /// Assigns the fault's roles to nodes.
    pub(super) fn new(fault: Fault, nodes: &[u8], primary: u8) -> Self {
        let mut standbys: Vec<u8> = nodes.iter().copied().filter(|node| *node != primary).collect();
        standbys.rotate_left(fault.standby % (nodes.len() - 1));
        let target = if fault.target == Target::Primary { primary } else { standbys[0] };
        let size = if fault.kind == Kind::Split { nodes.len() / 2 } else { fault.kind.is_partition().into() };
        let side: Vec<u8> = [target].iter().chain(&standbys[1..]).copied().take(size).collect();
        let has_client = |node: &u8| match fault.clients {
            Clients::PrimarySide => side.contains(node) == side.contains(&primary),
            Clients::OtherSide => side.contains(node) != side.contains(&primary),
            Clients::Everywhere => true,
        };
        let clients = nodes.iter().copied().filter(has_client).collect();
        Self { fault, target, standbys, record: Injection { primary, clients, side, ..Injection::default() } }
    }

    /// Fails if the cluster did not react while the fault lasted. The fault is repaired in either case.
    pub(super) fn run(&mut self, bed: &mut Testbed) -> Result<(), String> {
        sleep(Duration::from_millis(self.fault.delay_ms));
        let result = self.inject(bed);
        bed.disks.iter_mut().for_each(|disk| disk.free());
        bed.start_nodes();
        bed.note("  repaired");
        result
    }

    fn inject(&mut self, bed: &mut Testbed) -> Result<(), String> {
        let (target, standby) = (self.target, self.standbys[0]);
        let duration = Duration::from_secs(self.fault.seconds);
        match self.fault.kind {
            Kind::Isolate | Kind::Split | Kind::Deaf | Kind::Mute => self.cut(bed, duration),
            Kind::Flap => self.flap(bed),
            Kind::Restart => self.stop(bed)?,
            Kind::Move => {
                self.begin(bed, "moving the service to", &[standby]);
                bed.wait("the move", || bed.snapctl(standby, &["move", SERVICE, &name(standby)]))?;
            }
            Kind::Freeze => {
                let _frozen = self.freeze(bed, target);
                sleep(duration);
            }
            Kind::Kill | Kind::DoubleKill => {
                let count = if self.fault.kind == Kind::Kill { 1 } else { 2 };
                self.kill(bed, &[target, standby][..count]);
                sleep(duration);
                self.wait_for_service(bed, count)?;
            }
            Kind::FullDisk => {
                self.fill(bed, target);
                sleep(duration);
                let is_standby =
                    || ensure(bed.status(target)?["role"] != "server", || "still primary".into());
                bed.wait("the full node to hand over", is_standby)?;
                self.wait_for_service(bed, 1)?;
            }
            Kind::FullThenKill => {
                // The standby with the highest priority would win the election.
                self.fill(bed, *self.standbys.iter().min().unwrap());
                sleep(duration);
                self.kill(bed, &[target]);
                self.wait_for_service(bed, 2)?;
            }
            Kind::Outage => {
                let frozen = self.freeze(bed, standby);
                sleep(duration);
                self.kill(bed, &[&[target], &self.standbys[1..]].concat());
                drop(frozen);
                self.wait_for_service(bed, self.standbys.len())?;
            }
        }
        Ok(())
    }

    fn begin(&mut self, bed: &Testbed, action: &str, nodes: &[u8]) {
        self.record.at_ms = bed.journal.now_ms();
        bed.note(&format!("  {action} {}", names(nodes)));
    }

    /// Requires an acknowledged write during the fault, unless all nodes have failed.
    fn wait_for_service(&self, bed: &Testbed, failed_nodes: usize) -> Result<(), String> {
        let since_ms = bed.journal.now_ms();
        bed.wait("the remaining nodes to serve", || {
            let is_served = bed.journal.any_since(since_ms, |write| write.acknowledged_ms.is_some());
            ensure(is_served || failed_nodes == bed.nodes().len(), || "no write was acknowledged".into())
        })
    }

    fn kill(&mut self, bed: &mut Testbed, nodes: &[u8]) {
        // Signal all before waiting for any, so that none of them takes over in between.
        nodes.iter().for_each(|node| bed.cluster.signal((*node).into(), Signal::KILL));
        nodes.iter().for_each(|node| bed.cluster.kill((*node).into()));
        self.record.killed = nodes.to_vec();
        self.begin(bed, "killed", nodes);
    }

    fn stop(&mut self, bed: &mut Testbed) -> Result<(), String> {
        let node = usize::from(self.target);
        bed.cluster.signal(node, Signal::TERM);
        self.begin(bed, "stopping", &[self.target]);
        let daemon = bed.cluster.nodes[node].as_mut().unwrap();
        let exited = || daemon.try_wait().unwrap().ok_or_else(|| "still running".to_owned());
        let status = retry(bed.workload.recovery_timeout(), "the daemon to stop", exited);
        bed.cluster.kill(node);
        status.and_then(|status| ensure(status.success(), || format!("the daemon stopped with {status}")))
    }

    fn freeze(&mut self, bed: &Testbed, node: u8) -> Frozen {
        let frozen = Frozen::new(Pid::from_child(bed.cluster.nodes[usize::from(node)].as_ref().unwrap()));
        self.record.frozen = Some(node);
        self.begin(bed, "froze", &[node]);
        frozen
    }

    fn fill(&mut self, bed: &mut Testbed, node: u8) {
        bed.disks[usize::from(node)].fill();
        self.begin(bed, "filled the disk of", &[node]);
    }

    fn flap(&mut self, bed: &mut Testbed) {
        let end_ms = bed.journal.now_ms() + self.fault.seconds * 1_000;
        for (down_ms, up_ms) in FLAPS_MS.into_iter().cycle().skip(self.fault.standby) {
            self.cut(bed, Duration::from_millis(down_ms));
            if self.record.cuts_ms.len() > 1 && bed.journal.now_ms() >= end_ms {
                break;
            }
            sleep(Duration::from_millis(up_ms));
        }
    }

    fn cut(&mut self, bed: &mut Testbed, duration: Duration) {
        let (side, rest): (Vec<u8>, Vec<u8>) =
            bed.nodes().iter().partition(|node| self.record.side.contains(node));
        let network = bed.cluster.network_mut();
        match self.fault.kind {
            Kind::Deaf => network.block_groups(&rest, &side),
            Kind::Mute => network.block_groups(&side, &rest),
            _ => network.partition(&[&side, &rest]),
        }
        let from_ms = bed.journal.now_ms();
        bed.note(&format!("  cut off {} for {duration:?}", names(&side)));
        sleep(duration);
        self.record.cuts_ms.push(from_ms..bed.journal.now_ms());
        self.record.at_ms = self.record.cuts_ms[0].start;
        bed.cluster.network_mut().heal();
    }
}
