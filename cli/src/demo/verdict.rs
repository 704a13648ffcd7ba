//! Evaluates the demo: measures the failover and checks that no count was lost, or in asynchronous mode
//! that the count continued from the durable snapshot.

use serde::Serialize;
use sustain_failover::Role;
use sustain_node::config::DurabilityMode;
use sustain_node::events::{Happening, NodeEvent};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::timeline::Timeline;
use super::workload::Observations;
use crate::text;

/// The course of the demo.
pub(crate) struct Outcome {
    /// Number of nodes.
    pub(crate) nodes: usize,
    /// The node that took over.
    pub(crate) successor: usize,
    /// When the primary was killed.
    pub(crate) killed_ms: u64,
    /// Whether the killed node returned as a standby without a VM.
    pub(crate) returned: bool,
    /// Whether a connection from before the kill was answered after it. `None` for a service without a gateway.
    pub(crate) connection_survived: Option<bool>,
    /// Whether the service ran in a VM.
    pub(crate) vm: bool,
    /// The service's mode.
    pub(crate) durability: DurabilityMode,
}

/// The demo's result.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Verdict {
    /// Number of nodes.
    pub(crate) nodes: usize,
    /// Snapshots taken before the kill.
    pub(crate) snapshots: usize,
    /// Median pause of the guest for a snapshot.
    pub(crate) pause_ms_median: f64,
    /// From the kill until the first node detected the failure.
    pub(crate) detect_ms: u64,
    /// From detection until the winner's claim.
    pub(crate) elect_ms: u64,
    /// From the claim until the winner had the complete snapshot.
    pub(crate) gather_ms: u64,
    /// From then until the VM ran.
    pub(crate) restore_ms: u64,
    /// From the client's last response before the kill to its first one after.
    pub(crate) outage_ms: u64,
    /// The last count that the client received before the kill.
    pub(crate) counter_before: u64,
    /// The count in the restored state.
    pub(crate) counter_durable: u64,
    /// The first count after the takeover.
    pub(crate) counter_after: u64,
    /// The counts that the client had received and that the restored state lacked.
    pub(crate) acknowledged_lost: u64,
    /// The service's mode.
    pub(crate) durability: DurabilityMode,
    /// Number of the restored snapshot.
    pub(crate) restored_seq: u64,
    /// Number of the newest snapshot that was known to be durable before the kill.
    pub(crate) durable_seq: u64,
    /// Whether the service ran in a VM.
    pub(crate) vm: bool,
    /// Whether the guest was resumed: the ID that it chose at boot is the same as before.
    pub(crate) same_boot: bool,
    /// Whether the killed node returned as a standby without a VM.
    pub(crate) returned_as_candidate: bool,
    /// Whether a connection from before the kill was answered after it. `None` for a service without a gateway.
    pub(crate) connection_survived: Option<bool>,
    /// Whether the count continued from the durable snapshot in the same boot and, in synchronous mode, neither
    /// a count nor the connection was lost.
    pub(crate) ok: bool,
}

fn missing(what: &str) -> Failure {
    Failure::new(exit::FAILURE, format!("the demo did not observe {what}"))
}

/// Requests that the restored guest may count without the client receiving a response: one in the guest's socket
/// buffer at the time of the snapshot, and one that the node held during the outage.
const UNANSWERED_MAX: u64 = 2;

/// Derives the verdict from the recorded events and responses.
pub(crate) fn evaluate(
    outcome: &Outcome,
    timeline: &Timeline,
    observations: &Observations,
) -> Result<Verdict, Failure> {
    let before = observations.before.iter().rfind(|observation| observation.sent_ms <= outcome.killed_ms);
    let before = before.ok_or_else(|| missing("a response before the kill"))?;
    let peek = observations.peek.as_ref().ok_or_else(|| missing("a response after the kill"))?;
    let after = observations.after.as_ref().ok_or_else(|| missing("a count after the kill"))?;
    let last = observations.before.last().unwrap_or(before);

    let detected_ms = role_time(timeline, outcome, None, Role::Electing)?;
    let claimed_ms = role_time(timeline, outcome, Some(outcome.successor), Role::Gathering)?;
    let gathered_ms = role_time(timeline, outcome, Some(outcome.successor), Role::Restoring)?;
    let served_ms = role_time(timeline, outcome, Some(outcome.successor), Role::Server)?;

    let events = || timeline.events.iter().map(|(_, event)| event);
    let restored_seq = events().rev().find_map(|event| match event.what {
        Happening::Restored { seq, .. } => Some(seq),
        _ => None,
    });
    let restored_seq = restored_seq.ok_or_else(|| missing("the restored snapshot's number"))?;
    let taken: Vec<Taken> =
        events().filter(|event| event.time_ms <= outcome.killed_ms).filter_map(taken).collect();
    let durable_seq =
        events().filter(|event| event.time_ms <= outcome.killed_ms).filter_map(durable_seq).max();
    let durable_seq = durable_seq.ok_or_else(|| missing("a durable snapshot"))?;

    let same_boot =
        peek.response.boot_id == before.response.boot_id && after.response.boot_id == before.response.boot_id;
    let counter_durable = peek.response.count;
    // A snapshot includes every request answered before it began, and possibly one in progress and those that
    // timed out.
    let begun_ms = taken.iter().find(|taken| taken.seq == restored_seq).map(|taken| taken.begun_ms);
    let answered = observations
        .before
        .iter()
        .take_while(|observation| begun_ms.is_some_and(|begun| observation.received_ms < begun));
    let at_least = answered.last().map_or(0, |observation| observation.response.count);
    let from_snapshot =
        (at_least..=last.response.count + 1 + observations.timeouts).contains(&counter_durable);
    let counted = after.response.count.saturating_sub(counter_durable);
    let has_continued = (1..=1 + UNANSWERED_MAX + observations.timeouts).contains(&counted);
    let acknowledged_lost = observations.acknowledged_lost().ok_or_else(|| missing("the restored count"))?;
    let is_intact = match outcome.durability {
        DurabilityMode::Sync => acknowledged_lost == 0 && outcome.connection_survived != Some(false),
        _ => restored_seq >= durable_seq,
    };
    Ok(Verdict {
        acknowledged_lost,
        durability: outcome.durability,
        nodes: outcome.nodes,
        snapshots: taken.len(),
        pause_ms_median: median(taken.iter().map(|taken| taken.pause_ms).collect()),
        detect_ms: detected_ms.saturating_sub(outcome.killed_ms),
        elect_ms: claimed_ms.saturating_sub(detected_ms),
        gather_ms: gathered_ms.saturating_sub(claimed_ms),
        restore_ms: served_ms.saturating_sub(gathered_ms),
        outage_ms: peek.received_ms.saturating_sub(last.received_ms),
        counter_before: last.response.count,
        counter_durable,
        counter_after: after.response.count,
        restored_seq,
        durable_seq,
        vm: outcome.vm,
        same_boot,
        returned_as_candidate: outcome.returned,
        connection_survived: outcome.connection_survived,
        ok: same_boot && has_continued && from_snapshot && is_intact && outcome.returned,
    })
}

struct Taken {
    seq: u64,
    pause_ms: f64,
    begun_ms: u64,
}

fn taken(event: &NodeEvent) -> Option<Taken> {
    let Happening::Snapshot { seq, pause_ms, seconds, .. } = &event.what else { return None };
    // Round up, so that the computed start is never later than the real one.
    let took_ms = (seconds * 1_000.0).ceil() as u64;
    Some(Taken { seq: *seq, pause_ms: *pause_ms, begun_ms: event.time_ms.saturating_sub(took_ms) })
}

fn durable_seq(event: &NodeEvent) -> Option<u64> {
    match event.what {
        Happening::Durable { seq, .. } => Some(seq),
        _ => None,
    }
}

/// The time at which `node`, or any node if `None`, first entered `role` after the kill.
fn role_time(
    timeline: &Timeline,
    outcome: &Outcome,
    node: Option<usize>,
    role: Role,
) -> Result<u64, Failure> {
    let entered = timeline.events.iter().filter(|(at, event)| {
        event.time_ms >= outcome.killed_ms
            && node.is_none_or(|node| node == *at)
            && matches!(&event.what, Happening::Role { to, .. } if *to == role)
    });
    let first = entered.map(|(_, event)| event.time_ms).min();
    first.ok_or_else(|| missing(&format!("a node entering the role {}", text::role(role))))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

impl Verdict {
    /// The verdict as a small table.
    pub(crate) fn table(&self) -> String {
        let row = |what: &str, value: String| vec![what.to_owned(), value];
        let ms = |value: u64| format!("{value} ms");
        let same_boot = if self.same_boot { "yes" } else { "no" };
        let is_sync = self.durability == DurabilityMode::Sync;
        let log = if is_sync { " and the log" } else { "" };
        let connection = match self.connection_survived {
            Some(true) => "survived",
            Some(false) => "ended",
            None => "needs a gateway",
        };
        let mut table = text::table(&[
            row("snapshots before the kill", self.snapshots.to_string()),
            row("guest pause, median", format!("{:.0} ms", self.pause_ms_median)),
            row("detect", ms(self.detect_ms)),
            row("elect", ms(self.elect_ms)),
            row("gather", ms(self.gather_ms)),
            row("restore", ms(self.restore_ms)),
            row("outage seen by the client", ms(self.outage_ms)),
            row("count before the kill", self.counter_before.to_string()),
            row("restored count", format!("{} (snapshot {}{log})", self.counter_durable, self.restored_seq)),
            row("first count after takeover", self.counter_after.to_string()),
            row("acknowledged counts lost", self.acknowledged_lost.to_string()),
            row("open connection", connection.to_owned()),
            row("same boot of the guest", if self.vm { same_boot } else { "no VM was used" }.to_owned()),
        ]);
        table.push_str(match (self.ok, is_sync) {
            (true, true) => "The service resumed, and no acknowledged count was lost.",
            (true, false) => "The service resumed from its last durable state.",
            (false, true) if self.acknowledged_lost > 0 => "The service LOST acknowledged counts.",
            (false, true) if self.connection_survived == Some(false) => "The open connection was LOST.",
            (false, _) => "The service did NOT resume from its last durable state.",
        });
        table
    }
}
