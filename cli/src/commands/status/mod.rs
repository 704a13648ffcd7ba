//! `snapctl status`: shows whether each service is safe, and what needs attention.

mod archive;
mod nodes;
mod restore_points;
mod services;
mod storage;
#[cfg(test)]
mod tests;

use clap::Args;
use jiff::tz::TimeZone;
use serde_json::Value;
use sustain_node::admin::services::ServiceView;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, StatusQuery};
use sustain_node::{NodeReport, ServiceReport, exit, losses};
use sustain_proto::NodeId;
use sustain_proto::human::{counted, escaped};
use sustain_proto::wire::PowerState;

use super::service;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// The daemons that omit fields without which the status would be wrong.
const UNSUPPORTED_VERSIONS: [&str; 3] = ["0.1.", "0.2.", "0.3."];

/// Show whether each service is safe, and what needs attention
///
/// Starts with one verdict for each service. Each service's last failover, problems, ports, traffic and restore points
/// follow, and then the nodes. All of it is the view of one node.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Exit with 1 if there is any problem, such as a conflict, an unreachable node, or a standby that could not take
    /// over
    #[arg(long)]
    check: bool,

    /// Also show all restore points, terms, snapshot numbers, log indexes, packs and scrubs
    #[arg(long, short)]
    verbose: bool,
}

pub(crate) fn run(args: StatusArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let json = client.get(routes::STATUS.query(&StatusQuery { restore_points: true }).untyped())?;
    let version = json["version"].as_str().unwrap_or_default();
    if UNSUPPORTED_VERSIONS.iter().any(|prefix| version.starts_with(prefix)) {
        let what = format!("the node runs version {version}, whose status this program cannot read");
        return Err(
            Failure::new(exit::FAILURE, what).with_hint("stop all nodes, and start them with this version")
        );
    }
    let views = if output.is_json() { Vec::new() } else { service::views(&client)? };
    let detail = if args.verbose { Detail::Verbose } else { Detail::Brief };
    let report = Report::new(&json, views, detail)?;
    output.result(&json, |_| report.describe())?;
    if !args.check {
        return Ok(exit::SUCCESS);
    }
    let problems = report
        .node
        .problems
        .ok_or_else(|| Failure::new(exit::FAILURE, "the daemon has reported no list of problems"))?;
    for problem in &problems {
        output.message(&format!("problem: {problem}"));
    }
    Ok(if problems.is_empty() { exit::SUCCESS } else { exit::FAILURE })
}

fn unreadable(error: serde_json::Error) -> Failure {
    Failure::new(exit::FAILURE, format!("cannot read the daemon's status: {error}"))
}

/// How much the text shows. Whatever needs attention is shown at both levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detail {
    Brief,
    Verbose,
}

/// Everything from which the text is made.
struct Report {
    node: NodeReport,
    views: Vec<ServiceView>,
    detail: Detail,
    now_ms: u64,
    zone: TimeZone,
}

impl Report {
    fn new(json: &Value, views: Vec<ServiceView>, detail: Detail) -> Result<Self, Failure> {
        let node = NodeReport::deserialize(json).map_err(unreadable)?;
        let now_ms = sustain_node::clock::wall_ms();
        Ok(Self { node, views, detail, now_ms, zone: TimeZone::system() })
    }

    /// Joins all paragraphs. Each line is escaped, so that a line feed in a name or a message cannot forge a verdict.
    fn describe(&self) -> String {
        let mut paragraphs = services::paragraphs(self);
        paragraphs.push(nodes::lines(self));
        paragraphs.push(storage::files_table(&self.node));
        paragraphs.push(storage::lines(self));
        paragraphs.extend(self.node.archive.as_ref().map(|archive| archive::lines(archive, self.now_ms)));
        paragraphs.retain(|lines| !lines.is_empty());
        let lines = paragraphs.join(&String::new());
        lines.iter().map(|line| escaped(line).into_owned() + "\n").collect()
    }

    fn date(&self, time_ms: u64) -> String {
        text::date(&self.zone, time_ms)
    }

    fn ago(&self, time_ms: u64) -> String {
        format!("{} ago", text::millis(self.now_ms.saturating_sub(time_ms)))
    }
}

/// Words the number of nodes whose loss something survives, as the verdicts do.
fn tolerance(nodes: u32) -> String {
    if nodes == 0 { "no loss".to_owned() } else { losses(nodes) }
}

/// The number of nodes whose loss a snapshot survives. Its level leaves out the node that took the snapshot, which
/// counts only if it is known to have all of the data.
fn survivable(level: Option<u32>, is_origin_complete: bool) -> u32 {
    level.map_or(0, |level| level.saturating_add(is_origin_complete.into()))
}

fn table_lines(rows: &[Vec<String>]) -> Vec<String> {
    text::table(rows).lines().map(str::to_owned).collect()
}

/// Puts lines under a heading, and indents them.
fn section(heading: String, lines: &[String]) -> Vec<String> {
    std::iter::once(heading).chain(lines.iter().map(|line| format!("  {line}"))).collect()
}

/// The name of this node, a peer or a removed node, or else the short ID.
pub(super) fn name_of(node: &NodeReport, id: NodeId) -> String {
    if id == node.id {
        return node.name.clone();
    }
    if let Some(peer) = node.peers.iter().find(|peer| peer.view.id == id) {
        return peer.view.name.clone();
    }
    let removed = node.removed.iter().find(|removed| removed.id == id);
    removed.and_then(|removed| removed.name.clone()).unwrap_or_else(|| id.short())
}

/// What a service is doing, in a word.
pub(super) fn state(ServiceReport { status, .. }: &ServiceReport) -> &'static str {
    let power = status.power.map(|power| power.as_str());
    power.unwrap_or(if status.server.is_some() { "running" } else { "no primary" })
}

/// The hardware that takes effect at the next boot.
pub(super) fn pending_restart(ServiceReport { status, .. }: &ServiceReport) -> Option<String> {
    if !status.needs_restart() {
        return None;
    }
    let now = status.hardware.as_ref()?;
    let next = status.next_hardware.as_ref()?;
    let changes = [
        (next.memory_bytes != now.memory_bytes, format!("{} of memory", text::bytes(next.memory_bytes))),
        (next.uses_kvm == Some(true) && now.uses_kvm != Some(true), "KVM".to_owned()),
        (next.cpus != now.cpus, counted(next.cpus.into(), "CPU", "CPUs")),
        (
            next.disk_bytes > now.disk_bytes,
            format!("a disk of {}", text::bytes(next.disk_bytes.unwrap_or(0))),
        ),
    ];
    let changes: Vec<String> =
        changes.into_iter().filter_map(|(differs, what)| differs.then_some(what)).collect();
    let what = if changes.is_empty() { "new hardware".to_owned() } else { changes.join(", ") };
    let command = if status.power == Some(PowerState::Stopped) { "start" } else { "restart" };
    Some(format!("pending until `snapctl service {command} {}`: {what}", status.service))
}
