//! The demo's output: one line per event, with the time since the kill.

use serde_json::{Value, json};
use sustain_failover::Role;
use sustain_node::clock::wall_ms;
use sustain_node::events::{Happening, NodeEvent};
use sustain_node::operations::Failure;

use super::cluster::DemoCluster;
use super::verdict::Verdict;
use super::workload::Observations;
use crate::output::Output;

/// Prints events and records them for the verdict.
pub(crate) struct Timeline {
    output: Output,
    started_ms: u64,
    killed_ms: Option<u64>,
    /// All events received, each with the index of its node.
    pub(crate) events: Vec<(usize, NodeEvent)>,
}

impl Timeline {
    /// Creates a timeline that starts now.
    pub(crate) fn new(output: Output) -> Self {
        Self { output, started_ms: wall_ms(), killed_ms: None, events: Vec::new() }
    }

    fn clock(&self, time_ms: u64) -> String {
        match self.killed_ms {
            Some(killed_ms) => format!("{:+7} ms", i128::from(time_ms) - i128::from(killed_ms)),
            None => format!("{:7.1} s ", time_ms.saturating_sub(self.started_ms) as f64 / 1_000.0),
        }
    }

    fn line(
        &self,
        time_ms: u64,
        source: &str,
        event: &str,
        description: &str,
        details: Value,
    ) -> Result<(), Failure> {
        if !self.output.is_json() {
            return self.output.line(&format!("{}  {source:8} {description}", self.clock(time_ms)));
        }
        let since_kill = self.killed_ms.map(|killed| i128::from(time_ms) - i128::from(killed));
        let value = json!({
            "event": event, "time_ms": time_ms, "node": source, "words": description, "details": details,
            "since_kill_ms": since_kill.and_then(|value| i64::try_from(value).ok()),
        });
        self.output.line(&value.to_string())
    }

    /// Prints an event of the demo itself.
    pub(crate) fn note(&mut self, event: &str, description: &str) -> Result<(), Failure> {
        self.line(wall_ms(), "demo", event, description, Value::Null)
    }

    /// Prints an event of a client.
    pub(crate) fn note_of_client(&self, event: &str, description: &str) -> Result<(), Failure> {
        self.line(wall_ms(), "client", event, description, Value::Null)
    }

    /// Prints the kill, to which later times are relative.
    pub(crate) fn kill(&mut self, name: &str, time_ms: u64, vm_pid: Option<u32>) -> Result<(), Failure> {
        self.killed_ms = Some(time_ms);
        let qemu = vm_pid.map_or_else(String::new, |pid| format!(" and its QEMU (process {pid})"));
        self.line(time_ms, "demo", "kill", &format!("kill -9 {name}{qemu}"), json!({"killed": name}))
    }

    /// Fetches new events from the running nodes and prints the notable ones in time order.
    pub(crate) async fn poll(
        &mut self,
        cluster: &mut DemoCluster,
    ) -> Result<Vec<(usize, NodeEvent)>, Failure> {
        let mut new_events = Vec::new();
        for node in
            (0..cluster.nodes.len()).filter(|node| cluster.nodes[*node].is_alive()).collect::<Vec<_>>()
        {
            new_events.extend(cluster.drain_events(node).await?.into_iter().map(|event| (node, event)));
        }
        new_events.sort_by_key(|(_, event)| event.time_ms);
        for (node, event) in &new_events {
            if let Some((kind, description)) = describe(&event.what) {
                let details = serde_json::to_value(&event.what).unwrap_or(Value::Null);
                self.line(event.time_ms, &cluster.nodes[*node].name, kind, &description, details)?;
            }
        }
        self.events.extend(new_events.iter().cloned());
        Ok(new_events)
    }

    /// Prints what the client observed.
    pub(crate) fn report_client(&self, observations: &Observations) -> Result<(), Failure> {
        if let (Some(last), Some(peek)) = (observations.before.last(), &observations.peek) {
            let ago = peek.received_ms.saturating_sub(last.received_ms);
            let (before, restored) = (last.response.count, peek.response.count);
            let description =
                format!("first response after {ago} ms; last count: {before}, restored: {restored}");
            let details = json!({"before": before, "restored": restored, "outage_ms": ago});
            self.line(peek.received_ms, "client", "first-answer", &description, details)?;
        }
        let Some(after) = &observations.after else { return Ok(()) };
        let description = format!("count continues: {}", after.response.count);
        self.line(
            after.received_ms,
            "client",
            "counts-on",
            &description,
            json!({"count": after.response.count}),
        )
    }

    /// Prints the verdict.
    pub(crate) fn end(&self, verdict: &Verdict) -> Result<(), Failure> {
        self.output.result(verdict, |verdict| format!("\n{}", verdict.table()))
    }
}

/// The JSON name and the description of a notable event.
fn describe(what: &Happening) -> Option<(&'static str, String)> {
    let kind = match what {
        Happening::Role { from, to, .. } if from == to => return None,
        Happening::Role { to: Role::Server, .. } => "server",
        Happening::Role { .. } => "role",
        Happening::Snapshot { .. } => "snapshot",
        Happening::Durable { .. } => "durable",
        Happening::Startable { .. } => "startable",
        Happening::Gathered { .. } => "gathered",
        Happening::PassedOver { .. } => "passed-over",
        Happening::HandedOver { .. } => "handed-over",
        Happening::Joined { .. } => "joined",
        Happening::Merged { .. } => "merged",
        Happening::GivenUp { .. } => "given-up",
        Happening::Restored { .. } => "restored",
        Happening::Woken { report, .. } if report.clock_before_ms.is_none() => return None,
        Happening::Woken { .. } => "woken",
        Happening::Rebased { .. } => "rebased",
        Happening::Mended { .. } => "mended",
        Happening::ShutOut { .. } => "shut-out",
        Happening::Problem { .. } => "problem",
        Happening::Peer { .. } => return None,
    };
    Some((kind, what.words()))
}
