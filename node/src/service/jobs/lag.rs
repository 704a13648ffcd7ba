//! Reports when snapshots stop becoming durable or lose redundancy, with the causes that peers have given.

use std::time::Duration;

use sustain_failover::Machine;
use sustain_proto::wire::Heartbeat;

use super::Context;
use crate::clock::millis;
use crate::limits;
use crate::service::types::ProblemKind;

#[derive(Debug, Default)]
pub(crate) struct LagMonitor {
    growth: DurableGrowth,
    /// Since when the newest durable snapshot has survived fewer losses than the tolerance.
    degraded_since_ms: Option<u64>,
}

/// When the newest durable snapshot last advanced.
#[derive(Debug, Default, Clone, Copy)]
struct DurableGrowth {
    seq: u64,
    at_ms: u64,
}

impl DurableGrowth {
    /// How long the newest durable snapshot has been behind the newest one without advancing; none if it is not behind.
    fn behind_ms(&mut self, (running, durable): (u64, u64), now_ms: u64) -> Option<u64> {
        if durable >= running || durable > self.seq {
            *self = Self { seq: durable, at_ms: now_ms };
        }
        (durable < running).then(|| now_ms.saturating_sub(self.at_ms))
    }
}

/// The delay after which a lag is reported. It leaves time for nodes to return, and for slow links to send a base.
fn late_after_ms(interval: Duration) -> u64 {
    millis((interval * limits::DURABLE_LATE_INTERVALS).max(limits::DURABLE_LATE_MIN))
}

impl LagMonitor {
    /// Checks that durability keeps up with the snapshots. A standby only checks that some snapshot is durable.
    pub(crate) fn tick(&mut self, cx: &mut Context, machine: &Machine) {
        let now_ms = cx.now_ms();
        let is_leading = machine.state().reign().is_some();
        let mark = machine.watermark().filter(|mark| is_leading || mark.durable.is_none());
        let numbers = |mark: &Heartbeat| (mark.running_seq.max(1), mark.durable.map_or(0, |(_, seq)| seq));
        let Some((running, durable)) = mark.map(numbers) else {
            *self = Self { growth: DurableGrowth { seq: 0, at_ms: now_ms }, degraded_since_ms: None };
            return cx.problems.clear(&[ProblemKind::Lag, ProblemKind::Level]);
        };
        self.check_level(cx, machine, now_ms);
        let behind_ms = self.growth.behind_ms((running, durable), now_ms);
        let what = behind_ms.filter(|behind_ms| *behind_ms > late_after_ms(cx.interval)).map(|behind_ms| {
            if !is_leading {
                return "the primary has no durable snapshot: if that node is lost now, so is the service"
                    .to_owned();
            }
            let (seconds, needed, causes) = (behind_ms / 1_000, cx.tolerance.saturating_add(1), causes(cx));
            let is_off_site = cx.cluster.site_copies(&cx.service).newest().is_some_and(|it| it.seq > durable);
            let holders = match (cx.sites.required(cx.cluster.node_id()), needed) {
                (Some(site), _) if !is_off_site => {
                    format!("the nodes outside the site {site} cannot restore it")
                }
                (_, 1) => "no other node has it".to_owned(),
                _ => format!("fewer than {needed} other nodes have it"),
            };
            format!("no new snapshot has become durable for {seconds} s: {holders}{causes}")
        });
        cx.track(ProblemKind::Lag, what);
    }

    /// Checks that the newest durable snapshot still meets the tolerance after nodes were lost or removed. A short
    /// outage is not reported.
    fn check_level(&mut self, cx: &mut Context, machine: &Machine, now_ms: u64) {
        let durable = machine.watermark().filter(|mark| mark.durable.is_some());
        let Some(level) = durable.map(|mark| mark.level).filter(|level| *level < cx.tolerance) else {
            self.degraded_since_ms = None;
            return cx.problems.clear(&[ProblemKind::Level]);
        };
        let since_ms = *self.degraded_since_ms.get_or_insert(now_ms);
        if now_ms.saturating_sub(since_ms) > late_after_ms(cx.interval) {
            let (tolerance, causes) = (cx.tolerance, causes(cx));
            let what = format!(
                "the newest durable snapshot survives the loss of {level} other nodes now, but the tolerance is \
                 {tolerance}{causes}"
            );
            cx.track(ProblemKind::Level, Some(what));
        }
    }
}

/// Names the peers that are unreachable or refuse replicas, as a suffix for a message.
fn causes(cx: &Context) -> String {
    let mut what = String::new();
    let peers = cx.cluster.peers();
    let lost: Vec<_> =
        peers.iter().filter(|peer| !peer.reachable).map(|peer| peer.peer.name.as_str()).collect();
    if !lost.is_empty() {
        what.push_str(&format!("; unreachable: {}", lost.join(", ")));
    }
    for peer in peers.iter().filter(|peer| peer.reachable) {
        if let Some(reason) = &peer.refuses {
            what.push_str(&format!("; {} refuses some replicas: {reason}", peer.peer.name));
        }
    }
    what
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durability_that_advances_or_catches_up_is_not_behind() {
        let mut growth = DurableGrowth::default();
        assert_eq!(growth.behind_ms((1, 1), 100), None);
        assert_eq!(growth.behind_ms((2, 1), 300), Some(200));
        assert_eq!(growth.behind_ms((3, 2), 900), Some(0), "it advances");
        assert_eq!(growth.behind_ms((9, 2), 9_900), Some(9_000));
        assert_eq!(growth.behind_ms((9, 9), 10_000), None);
        // Idle time does not count as lag.
        assert_eq!(growth.behind_ms((9, 9), 90_000), None);
        assert_eq!(growth.behind_ms((10, 9), 90_100), Some(100));
    }
}
