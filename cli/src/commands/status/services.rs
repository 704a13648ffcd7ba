//! The services in `snapctl status`: all verdicts, and then one section for each service.

use std::cmp::Reverse;

use sustain_node::config::DurabilityMode;
use sustain_node::{
    ConflictKind, Failover, Finding, LogStatus, NodeReport, Port, Problem, Protocol, PublicEntryReport,
    RestoreProof, ServiceReport, Unmerged,
};
use sustain_proto::SnapshotId;
use sustain_proto::human::counted;

use super::{
    Detail, Report, name_of, pending_restart, restore_points, section, state, table_lines, tolerance,
};
use crate::commands::{drill, service};
use crate::text;

/// Findings refer the reader of the status page to this command. Here the causes follow them instead.
const THIS_COMMAND: &str = "snapctl status";

pub(super) fn paragraphs(report: &Report) -> Vec<Vec<String>> {
    let mut paragraphs = vec![verdicts(report)];
    for service in &report.node.services {
        let heading = format!("{} ({}, {})", service.name(), service.status.durability, state(service));
        paragraphs.push(section(heading, &Section { report, service }.lines()));
    }
    if report.detail == Detail::Verbose && !report.node.services.is_empty() {
        paragraphs.push(service_table(report));
    }
    paragraphs
}

/// Lists the verdicts, the most urgent first, and then the notes on services that this node does not run.
fn verdicts(report: &Report) -> Vec<String> {
    let mut verdicts: Vec<_> = report.node.verdicts.iter().collect();
    verdicts.sort_by_key(|verdict| Reverse(verdict.safety));
    let mut lines: Vec<String> =
        verdicts.iter().map(|it| format!("{}. {}", it.headline, it.summary)).collect();
    let public = &report.node.public_entry;
    lines.extend(public.iter().map(|entry| describe_public_entry(&report.node, entry)));
    for view in &report.views {
        if public.iter().any(|entry| entry.service == view.service) {
            lines.extend(view.problems.iter().map(|what| format!("{}: problem: {what}", view.service)));
        } else if report.node.service(&view.service).is_none() {
            let notes = service::definition_notes(view);
            lines.extend(notes.iter().map(|note| format!("{}: {note}", view.service)));
        }
    }
    if lines.is_empty() {
        lines.push("This node runs no service. `snapctl service create` creates one.".to_owned());
    }
    lines
}

fn describe_public_entry(node: &NodeReport, entry: &PublicEntryReport) -> String {
    let state = match entry.primary {
        Some(id) => format!("runs on {}", name_of(node, id)),
        None if entry.stopped => "is stopped, so its clients are refused".to_owned(),
        None => "has no primary, so its clients wait".to_owned(),
    };
    let ports = if entry.ports.is_empty() { "none".to_owned() } else { entry.ports.join(", ") };
    format!("{} {state}. Public ports: {ports}.", entry.service)
}

/// The section on one service.
struct Section<'a> {
    report: &'a Report,
    service: &'a ServiceReport,
}

impl Section<'_> {
    fn lines(&self) -> Vec<String> {
        let name = self.service.name();
        let mut lines = Vec::from_iter(self.last_failover());
        if let Some(verdict) = self.report.node.verdict(name) {
            lines.extend(verdict.findings.iter().map(describe_finding));
        }
        lines.extend(self.problems());
        lines.extend(self.obstacles());
        lines.extend(self.branches());
        lines.extend(self.notes());
        lines.extend(self.containers());
        lines.extend(self.images());
        lines.extend(self.appliance());
        lines.extend(self.proofs());
        lines.push(format!("ports: {}", self.ports()));
        lines.push(format!("traffic: {}", self.traffic()));
        if let Some(cost) = &self.service.overview.cost {
            lines.push(format!("cost: {cost}"));
            lines.extend(cost.advice.iter().map(|advice| format!("hint: {advice}")));
        }
        lines.extend(restore_points::lines(
            self.report,
            name,
            self.service.overview.restore_points.as_deref(),
        ));
        if self.report.detail == Detail::Verbose {
            lines.extend(self.service.status.log.iter().flat_map(describe_log));
        }
        lines
    }

    fn containers(&self) -> Option<String> {
        let states = match self.service.overview.application.as_ref()?.containers.as_deref() {
            None => "unknown, because Docker does not answer".to_owned(),
            Some([]) => "none".to_owned(),
            Some(all) => {
                Vec::from_iter(all.iter().map(|it| format!("{} ({})", it.name, it.state))).join(", ")
            }
        };
        Some(format!("containers: {states}"))
    }

    fn images(&self) -> Option<String> {
        let containers = self.service.overview.application.as_ref()?.containers.as_deref()?;
        let known =
            containers.iter().filter_map(|it| Some(format!("{} has {}", it.name, it.image.as_ref()?)));
        let mut images = Vec::from_iter(known);
        images.dedup();
        (!images.is_empty()).then(|| format!("images: {}", images.join(", ")))
    }

    /// The age of the appliance, which gets no security updates by itself.
    fn appliance(&self) -> Option<String> {
        let application = self.service.overview.application.as_ref().filter(|it| it.containers.is_some())?;
        let age = match application.appliance_built_ms {
            Some(built_ms) => format!("built {}", self.report.ago(built_ms)),
            None if self.service.status.durability == DurabilityMode::Disk => {
                "of version 0.4.0 or older, so a failover can lose an answered upload".to_owned()
            }
            None => "of version 0.4.0 or older".to_owned(),
        };
        Some(format!(
            "appliance: {age}; `snapctl service update {} --appliance` replaces it",
            self.service.name()
        ))
    }

    fn last_failover(&self) -> Option<String> {
        let Failover { time_ms, from, to, outage_ms } = self.service.overview.last_failover.as_ref()?;
        let date = self.report.date(*time_ms);
        let ago = self.report.ago(*time_ms);
        let place = if from == to { format!("restored on {to}") } else { format!("from {from} to {to}") };
        let boot =
            if self.service.status.durability == DurabilityMode::Disk { ", not counting a boot" } else { "" };
        Some(format!("last failover: {date} ({ago}), {place} after {}{boot}", text::millis(*outage_ms)))
    }

    fn problems(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(Problem { what, age_ms }) = &self.service.status.problem {
            lines.push(format!("problem: {what} (for {})", text::millis(*age_ms)));
        }
        let views = self.report.views.iter().filter(|view| view.service == *self.service.name());
        lines.extend(views.flat_map(service::definition_notes));
        if self.service.status.stalled {
            lines.push("the guest is paused because its disk cannot be read or written".to_owned());
        }
        if self.service.status.snapshot_late {
            let effect = match self.service.status.durability {
                DurabilityMode::Sync | DurabilityMode::Disk => "the log cannot be truncated",
                _ => "changes since then exist on this node only",
            };
            let age = self.service.status.snapshot_age_ms.map(text::millis);
            lines.extend(age.map(|age| format!("no snapshot for {age}; {effect}")));
        }
        if self.service.status.handing_over {
            lines.push("the primary is handing the service over".to_owned());
        }
        if self.service.status.disk_only && self.service.status.durability == DurabilityMode::Sync {
            lines.push(
                "only synced writes are protected, until the voters have the guest's memory".to_owned(),
            );
        }
        if self.service.status.leaving_sync {
            let what = "some acknowledged writes are only in the log, until a snapshot reaches another node";
            lines.push(what.to_owned());
        }
        lines.extend(self.service.status.warnings.iter().map(|what| format!("warning: {what}")));
        lines
    }

    /// Names the programs that have loaded the service on its standbys.
    fn proofs(&self) -> Option<String> {
        let mut passed = Vec::new();
        for standby in self.service.status.standbys.iter().filter(|standby| standby.obstacle.is_none()) {
            if let Some(RestoreProof::Passed(program)) = &standby.proof {
                passed.push(format!("{} ({program})", standby.node));
            }
        }
        (!passed.is_empty()).then(|| format!("restore tested on: {}", passed.join(", ")))
    }

    /// Lists the standbys and voters that cannot do their part.
    fn obstacles(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for standby in &self.service.status.standbys {
            if let Some(why) = &standby.obstacle {
                lines.push(format!("{} cannot take over: {why}", standby.node));
            }
        }
        for voter in self.service.status.log.iter().flat_map(|log| &log.voters) {
            if let Some(why) = &voter.obstacle {
                lines.push(format!("{} does not follow the log: {why}", voter.name));
            }
        }
        lines
    }

    /// Lists the conflicts with the commands that resolve them, and the unmerged and abandoned branches.
    fn branches(&self) -> Vec<String> {
        let name = self.service.name();
        let keep = |snapshot: Option<SnapshotId>| match snapshot {
            Some(id) => format!("`snapctl resolve {name} --keep {}`", id.short()),
            None => "this node has no snapshot of it".to_owned(),
        };
        let mut lines = Vec::new();
        for conflict in &self.service.status.conflicts {
            let kind = if conflict.kind == ConflictKind::Rollback { "rollback" } else { "conflict" };
            let branch = format!("the branch of {}, up to snapshot {}", conflict.node, conflict.seq);
            lines.push(format!("{kind}: to continue from {branch}: {}", keep(conflict.snapshot)));
        }
        if !self.service.status.conflicts.is_empty() {
            lines.push(format!("to keep the running branch: {}", keep(self.service.status.running_snapshot)));
        }
        for Unmerged { node, seq } in &self.service.status.unmerged {
            let branch = format!("the branch of {}, up to snapshot {seq}", name_of(&self.report.node, *node));
            lines.push(format!("{branch}, is not merged (`snapctl log {name} --graph`)"));
        }
        if let Some(loss) = self.service.status.losses.last() {
            let branches = counted(self.service.status.losses.len() as u64, "branch was", "branches were");
            let last = format!("{}'s, up to snapshot {}, {}", loss.node, loss.seq, loss.why);
            lines.push(format!("{branches} abandoned here; the last was {last}"));
        }
        lines
    }

    fn notes(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(pending_restart(self.service));
        if let Some(site) = &self.service.status.site {
            // The verdict already says whether the durable data survives the loss of the site.
            if site.is_cut_off || self.report.detail == Detail::Verbose {
                lines.push(site.to_string());
            }
        }
        if let Some(left) = self.service.status.bytes_left {
            lines.push(format!("{} of the restored disk are still loading", text::bytes(left)));
        }
        if !self.service.status.copies.is_empty() {
            let names: Vec<_> =
                self.service.status.copies.iter().map(|id| name_of(&self.report.node, *id)).collect();
            lines.push(format!("copies run on {}", names.join(", ")));
        }
        if let Some(last) = &self.service.status.drill {
            let ago = self.report.ago(last.at_ms);
            lines.push(format!("drill {ago}: {} {}", self.service.name(), drill::describe(last)));
        }
        lines
    }

    fn ports(&self) -> String {
        if let Some(mac) = self.service.overview.lan_mac {
            return format!("all, on the LAN as {mac}");
        }
        if self.service.overview.ports.is_empty() {
            return "none".to_owned();
        }
        let hostnames = self.service.overview.hostnames.join(" ");
        let describe = |Port { protocol, listen, guest_port, is_shared }: &Port| match protocol {
            Protocol::Tcp if *is_shared => format!("{listen} to {guest_port} (for {hostnames})"),
            Protocol::Tcp => format!("{listen} to {guest_port}"),
            Protocol::Udp => format!("{listen} to {guest_port}/udp"),
        };
        self.service.overview.ports.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    fn traffic(&self) -> String {
        if let Some(traffic) = self.service.overview.traffic {
            return traffic.to_string();
        }
        let node = &self.report.node;
        match self.service.status.server {
            Some(primary) if primary != node.id => format!("see the status on {}", name_of(node, primary)),
            _ => "not measured yet".to_owned(),
        }
    }
}

fn describe_finding(Finding { what, next, command, .. }: &Finding) -> String {
    match command.as_deref() {
        None | Some(THIS_COMMAND) => format!("to do: {what} {next}"),
        Some(command) => format!("to do: {what} {next} `{command}`"),
    }
}

/// Describes the log and its voters, which only the primary of a synchronous service reports.
fn describe_log(log: &LogStatus) -> Vec<String> {
    let held = text::bytes(log.held_bytes);
    let voters = log.voters.iter().map(|voter| format!("{} at {}", voter.name, voter.index));
    let median =
        |what: &str, ms: Option<f64>| ms.map(|ms| format!("; median {what} {ms:.1} ms")).unwrap_or_default();
    vec![
        format!(
            "log at entry {}, committed up to {}; {held} of output held",
            log.last_index, log.committed_index
        ),
        format!("voters: {}", voters.collect::<Vec<_>>().join(", ")),
        format!(
            "{} taken here, {} in all{}{}",
            counted(log.checkpoints, "checkpoint", "checkpoints"),
            text::bytes(log.checkpoint_bytes),
            median("pause", log.pause_ms),
            median("sync", log.sync_ms)
        ),
    ]
}

fn service_table(Report { node, .. }: &Report) -> Vec<String> {
    // The losses refer to the newest durable snapshot or to the log, and not to the newest snapshot.
    let header = ["service", "role", "term", "primary", "newest", "durable", "stored", "pause", "survives"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(node.services.iter().map(|service| service_row(node, service)));
    table_lines(&rows)
}

fn service_row(node: &NodeReport, service: &ServiceReport) -> Vec<String> {
    let status = &service.status;
    let survives = node.verdict(service.name()).map_or(0, |verdict| verdict.survives);
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    vec![
        status.service.to_string(),
        text::role(status.role).to_owned(),
        status.term.map_or_else(|| "-".to_owned(), |term| term.counter.to_string()),
        status.server.map_or_else(|| "-".to_owned(), |id| name_of(node, id)),
        number(status.running_seq),
        number(status.durable_seq),
        status.snapshots_held.to_string(),
        status.pause_ms_median.map_or_else(|| "-".to_owned(), |pause| format!("{pause:.0} ms")),
        if survives == 0 { "-".to_owned() } else { tolerance(survives) },
    ]
}
