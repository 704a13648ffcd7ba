//! The faults of networks between sites, each judged as one round of the checker.

use std::time::Duration;

use sustain_testkit::timed::time_max;

use rustix::process::Signal;

use super::Trial;
use super::paths::relay;
use super::setup::peer;
use crate::faults::history::Injection;
use crate::faults::testbed::{SERVICE, Testbed, ensure, name};

const RECONNECT_MAX_MS: u64 = 5_000;
/// Paths are probed about every 5 s, and a probe takes a few round trips.
const DIRECT_AGAIN_MAX_MS: u64 = 7_000;

fn is_within(took_ms: u64, tight_ms: u64) -> bool {
    Duration::from_millis(took_ms) <= time_max(Duration::from_millis(tight_ms))
}
/// Longer than the failure detector needs to notice a dead path.
const DETECTION_MS: u64 = 3_000;

/// What clients may notice of a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tolerated {
    /// No write fails, and the primary stays.
    Nothing,
    /// The primary stays.
    FailedWrites,
    Failover,
}

impl Trial<'_, '_> {
    /// Runs a round with a client at every node.
    pub(super) fn round(
        &mut self,
        fault: &str,
        tolerated: Tolerated,
        inject: impl FnOnce(&mut Testbed, &mut Injection, &mut super::Figures) -> Result<(), String>,
    ) -> Result<(), String> {
        let primary = self.run.bed.wait_for_primary()?;
        let term = self.run.bed.status(primary)?["term"].clone();
        let record = Injection { primary, clients: self.run.bed.nodes(), ..Injection::default() };
        let (figures, mut since_ms) = (&mut *self.figures, 0);
        self.run.round(fault, record, |bed, record| {
            since_ms = bed.journal.now_ms();
            record.at_ms = since_ms;
            inject(bed, record, figures)
        })?;
        let bed = &self.run.bed;
        let new_term = bed.status(bed.wait_for_primary()?)?["term"].clone();
        let writes = bed.journal.writes().into_iter();
        let failed =
            writes.filter(|write| write.sent_ms >= since_ms && write.acknowledged_ms.is_none()).count();
        bed.note(&format!("  failed writes {failed}, term {} to {}", term["counter"], new_term["counter"]));
        if new_term != term && tolerated != Tolerated::Failover {
            self.figures.false_failovers += 1;
            self.run.fail("a false failover");
        }
        if failed > 0 && tolerated == Tolerated::Nothing {
            self.run.fail(&format!("{failed} writes failed"));
        }
        Ok(())
    }

    /// Makes a node the primary, and writes durably to it through every node.
    pub(super) fn move_to(&mut self, node: u8) -> Result<(), String> {
        self.round(&format!("move to {}", name(node)), Tolerated::Failover, |bed, _, _| {
            bed.wait("the move", || bed.snapctl(node, &["move", SERVICE, &name(node)])).map(drop)
        })?;
        let primary = self.run.bed.wait_for_primary()?;
        ensure(primary == node, || format!("the primary is {}", name(primary)))
    }

    /// Gives a node's site a new public address.
    pub(super) fn change_address(&mut self, node: u8) -> Result<(), String> {
        let bed = &self.run.bed;
        let site = bed.sites().site_of(node);
        let has_primary = bed.sites().site_of(bed.wait_for_primary()?) == site;
        let tolerated = if has_primary { Tolerated::Failover } else { Tolerated::Nothing };
        self.round(&format!("new address for {}", name(node)), tolerated, |bed, record, figures| {
            if has_primary {
                // No period is recorded as cut, so that nothing excuses the loss of a durable write.
                record.side = bed.sites().hosts_in(site);
            }
            bed.sites.as_mut().unwrap().change_address(site);
            bed.publish_name();
            let reconnect_ms = time_to_contact_ms(bed, &bed.nodes())?;
            figures.reconnect_ms = figures.reconnect_ms.max(Some(reconnect_ms));
            ensure(is_within(reconnect_ms, RECONNECT_MAX_MS), || format!("contact took {reconnect_ms} ms"))
        })
    }

    /// Blocks the direct path from the primary to a node until they use a relay, and then lets it appear again.
    pub(super) fn interrupt_direct_path(&mut self, node: u8) -> Result<(), String> {
        let fault = format!("no direct path to {}", name(node));
        self.round(&fault, Tolerated::FailedWrites, |bed, record, figures| {
            let (sites, primary) = (bed.sites(), record.primary);
            let has_path = |path: &str| {
                [(primary, node), (node, primary)].into_iter().try_for_each(|(from, to)| {
                    let status = bed.snapctl(from, &["status"])?;
                    ensure(peer(&status, to)["path"] == path, || peer(&status, to).to_string())
                })
            };
            sites.backbone().block(sites.site_of(primary), sites.site_of(node));
            let relayed = time_to_contact_ms(bed, &bed.nodes()).and_then(|_| has_path("relayed"));
            sites.backbone().heal();
            relayed?;
            let since_ms = bed.journal.now_ms();
            bed.wait("a direct path", || has_path("direct"))?;
            let direct_ms = bed.journal.now_ms() - since_ms;
            bed.note(&format!("  direct again after {direct_ms} ms"));
            figures.direct_again_ms = Some(direct_ms);
            ensure(is_within(direct_ms, DIRECT_AGAIN_MAX_MS), || {
                format!("the direct path took {direct_ms} ms")
            })
        })
    }

    /// Takes away the site of the relay between the primary and a node.
    pub(super) fn lose_relay_to(&mut self, node: u8) -> Result<(), String> {
        self.round("loss of a relay", Tolerated::FailedWrites, |bed, record, _| {
            let status = bed.snapctl(record.primary, &["status"])?;
            let relay = relay(bed, peer(&status, node)).ok_or("the path has no relay")?;
            let contact_ms = lose_site(bed, record, relay)?;
            ensure(is_within(contact_ms, RECONNECT_MAX_MS), || {
                format!("the other relay took {contact_ms} ms")
            })
        })
    }

    pub(super) fn lose_primary_site(&mut self) -> Result<(), String> {
        self.round("loss of the primary's site", Tolerated::Failover, |bed, record, _| {
            lose_site(bed, record, record.primary).map(drop)
        })
    }
}

/// Silences and kills a node's site, as a power cut would, until the other nodes serve. Returns how long they took.
fn lose_site(bed: &mut Testbed, record: &mut Injection, node: u8) -> Result<u64, String> {
    let sites = bed.sites();
    let site = sites.site_of(node);
    let (lost, rest): (Vec<u8>, Vec<u8>) = bed.nodes().iter().partition(|node| sites.site_of(**node) == site);
    lost.iter().for_each(|node| bed.cluster.signal((*node).into(), Signal::KILL));
    rest.iter().for_each(|node| sites.backbone().block(site, sites.site_of(*node)));
    lost.iter().for_each(|node| bed.cluster.kill((*node).into()));
    (record.killed, record.at_ms) = (lost, bed.journal.now_ms());
    let contact_ms = time_to_contact_ms(bed, &rest);
    bed.sites().backbone().heal();
    bed.start_nodes();
    contact_ms
}

/// The time until a new write is acknowledged through each of these nodes, and none reports another as unreachable.
fn time_to_contact_ms(bed: &Testbed, nodes: &[u8]) -> Result<u64, String> {
    let (since_ms, mut apart_ms) = (bed.journal.now_ms(), 0);
    let served_ms = bed.wait("contact", || {
        let elapsed_ms = bed.journal.now_ms() - since_ms;
        bed.reach_each_other(nodes).inspect_err(|_| apart_ms = bed.journal.now_ms() - since_ms)?;
        ensure(elapsed_ms >= DETECTION_MS, || "a failure may be undetected".into())?;
        let writes = bed.journal.writes();
        nodes.iter().try_fold(0, |latest_ms: u64, node| {
            let mut new = writes.iter().filter(|write| write.node == *node && write.sent_ms > since_ms);
            let first_ms = new.find_map(|write| write.acknowledged_ms);
            Ok(latest_ms.max(first_ms.ok_or(format!("no write through {}", name(*node)))? - since_ms))
        })
    })?;
    bed.note(&format!("  all clients served after {served_ms} ms, all peers reachable after {apart_ms} ms"));
    Ok(served_ms.max(apart_ms))
}
