//! `snapctl status`: shows a node, its peers and its services.

use std::collections::BTreeMap;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;
use sustain_gossip::membership::Health;
use sustain_gossip::{KeepingStatus, NewestKept, SnapshotLevel};
use sustain_node::admin::services::ServiceView;
use sustain_node::admin::{NodeHealth, NodeStatus, PeerPath, PeerView, RemovedView, ShutOutView};
use sustain_node::config::DurabilityMode;
use sustain_node::operations::Failure;
use sustain_node::{ConflictKind, Problem, ScrubStatus, ServiceHealth, ServiceStatus, Unmerged};
use sustain_proto::human::counted;
use sustain_proto::wire::PowerState;
use sustain_proto::{NodeId, ServiceName, SnapshotId};

use super::service;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// Show the node, its peers, and the state and durability of its services
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Exit with 1 if there is any problem, such as a conflict, an unreachable node, or a standby that could not take
    /// over
    #[arg(long)]
    check: bool,
}

pub(crate) fn run(args: StatusArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let json: Value = client.get("/v1/status")?;
    let (status, health) = parse(&json)?;
    let views = if output.is_json() { Vec::new() } else { service::views(&client)? };
    output.result(&json, |_| {
        let notes: String = health.services.iter().map(describe_health).collect();
        let format = match health.store_format {
            Some(1) => "store format 1; `snapctl upgrade` moves the cluster to format 2\n".to_owned(),
            Some(format) => format!("store format {format}\n"),
            None => String::new(),
        };
        describe(&status, &health) + &format + &notes + &describe_services(&health, &views)
    })?;
    if !args.check {
        return Ok(0);
    }
    let outdated =
        || Failure::new(1, "the daemon is too old for --check").with_hint("restart it with this version");
    let problems = health.problems.ok_or_else(outdated)?;
    problems.iter().for_each(|problem| output.message(&format!("problem: {problem}")));
    Ok(u8::from(!problems.is_empty()))
}

/// Parses the response to `/v1/status`.
pub(super) fn parse(json: &Value) -> Result<(NodeStatus, NodeHealth), Failure> {
    let both = NodeStatus::deserialize(json).and_then(|status| Ok((status, NodeHealth::deserialize(json)?)));
    both.map_err(|error| Failure::new(1, format!("cannot read the daemon's status: {error}")))
}

fn describe(status: &NodeStatus, health: &NodeHealth) -> String {
    let mut text = format!(
        "cluster {}: {} at {}, id {}\n\n",
        status.cluster,
        status.name,
        status.address,
        status.id.short()
    );
    text.push_str(&node_table(&status.peers, &health.peers, &status.removed));
    health.path_warnings.iter().for_each(|warning| text.push_str(&format!("warning: {warning}\n")));
    for peer in &status.peers {
        if let Some(reason) = &peer.refuses {
            text.push_str(&format!("{} does not store all snapshots from this node: {reason}\n", peer.name));
        }
        if let Some(ShutOutView { reason, left_ms }) = &peer.shut_out {
            let left = text::millis(*left_ms);
            text.push_str(&format!("{} is banned for another {left}: {reason}\n", peer.name));
        }
        if peer.fails_audits {
            let name = &peer.name;
            text.push_str(&format!(
                "{name} fails audits: packs that it claims to store are missing or damaged\n"
            ));
        }
        if let Some(obstacle) = &peer.obstacle {
            text.push_str(&format!("{} {obstacle}\n", peer.name));
        }
    }
    // The "survives" column refers to the newest durable snapshot, not the newest one, or to the log.
    let header = [
        "service", "mode", "role", "term", "primary", "newest", "durable", "survives", "held", "pause",
        "listens",
    ];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(status.services.iter().map(|service| service_row(status, health, service)));
    text.push('\n');
    let table = text::table(&rows);
    let problems =
        std::iter::once(None).chain(status.services.iter().map(|service| service.problem.as_ref()));
    for (line, problem) in table.lines().zip(problems) {
        text.push_str(line);
        text.push('\n');
        if let Some(Problem { what, age_ms }) = problem {
            let age = text::millis(*age_ms);
            text.push_str(&format!("  problem: {what} (for {age})\n"));
        }
    }
    text.push_str(&files_table(status));
    text.push_str(&describe_replication(status.keeping.as_ref()));
    text.push_str(&describe_scrub(&status.scrub));
    for service in &status.services {
        text.push_str(&warnings(service, durability(health, &service.service)));
        text.push_str(&service_notes(status, service));
    }
    text
}

/// The table of pushed files: everything replicated here that is not a service of this node.
fn files_table(status: &NodeStatus) -> String {
    let header = ["files", "newest", "snapshot", "pushed at", "survives"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for NewestKept { level, node, is_counted } in status.keeping.iter().flat_map(|keeping| &keeping.newest) {
        if status.services.iter().any(|service| service.service == level.service) {
            continue;
        }
        let survives = match level.survives {
            None if *is_counted => "on no other node".to_owned(),
            None => "?".to_owned(),
            Some(losses) => {
                let losses = text::losses(losses);
                if *is_counted { losses } else { format!("{losses} or more") }
            }
        };
        let name = level.service.to_string();
        rows.push(vec![
            name,
            level.seq.to_string(),
            level.snapshot.short(),
            name_of(status, *node),
            survives,
        ]);
    }
    if rows.len() > 1 { format!("\n{}", text::table(&rows)) } else { String::new() }
}

/// Notes on a service that do not fit in the table.
fn service_notes(status: &NodeStatus, service: &ServiceStatus) -> String {
    let mut text = String::new();
    if !service.copies.is_empty() {
        let names: Vec<String> = service.copies.iter().map(|id| name_of(status, *id)).collect();
        text.push_str(&format!("\n{}: copies run on {}\n", service.service, names.join(", ")));
    }
    if let Some(drill) = &service.drill {
        let ago_ms = sustain_node::clock::wall_ms().saturating_sub(drill.at_ms);
        let (ago, name) = (text::millis(ago_ms), &service.service);
        text.push_str(&format!("\ndrill {ago} ago: {name} {}\n", super::drill::describe(drill)));
    }
    for Unmerged { node, seq } in &service.unmerged {
        let (name, node) = (&service.service, name_of(status, *node));
        text.push_str(&format!(
            "\n{name}: the branch of {node}, up to snapshot {seq}, is not merged (`snapctl log {name} \
             --graph`)\n"
        ));
    }
    if let Some(loss) = service.losses.last() {
        let (count, name) = (service.losses.len() as u64, &service.service);
        let branches = counted(count, "branch was", "branches were");
        let last = format!("{}'s, up to snapshot {}, {}", loss.node, loss.seq, loss.why);
        text.push_str(&format!("\n{name}: {branches} abandoned here; the last was {last}\n"));
    }
    if let Some(left) = service.bytes_left {
        let (name, left) = (&service.service, text::bytes(left));
        text.push_str(&format!("\n{name}: {left} of the restored disk are still loading\n"));
    }
    text
}

/// Describes what the node stores and lacks, and the durability of the snapshots for which it is the primary.
fn describe_replication(keeping: Option<&KeepingStatus>) -> String {
    let Some(keeping) = keeping else {
        return "\nreplication status is currently unavailable\n".to_owned();
    };
    let mut text = format!("\nstores {} as packs", text::bytes(keeping.pack_bytes));
    if keeping.needed > 1 || keeping.fragment_bytes > 0 {
        let index = keeping.index.map_or_else(|| "none yet".to_owned(), |index| index.to_string());
        let (bytes, needed) = (text::bytes(keeping.fragment_bytes), keeping.needed);
        text.push_str(&format!(
            " and {bytes} as fragments with index {index}, of which {needed} rebuild a pack"
        ));
    }
    text.push_str(&format!("; {}", describe_margin(keeping)));
    if keeping.missing_parts > 0 {
        let parts = counted(keeping.missing_parts as u64, "part is", "parts are");
        text.push_str(&format!("; {parts} still missing"));
    }
    if keeping.short_bytes > 0 {
        let bytes = text::bytes(keeping.short_bytes);
        text.push_str(&format!("; the storage limit excludes {bytes}"));
    }
    text.push('\n');
    for (service, parts) in &keeping.given_by_nobody {
        let parts = counted(*parts as u64, "part", "parts");
        text.push_str(&format!(
            "{parts} of {service} unavailable: no reachable node has supplied them recently\n"
        ));
    }
    if let Some(trouble) = &keeping.trouble {
        text.push_str(&format!("problem: this node cannot write replicated data: {trouble}\n"));
    }
    for (service, counts) in levels(&keeping.snapshots) {
        let counts: Vec<String> = counts
            .into_iter()
            .map(|(survives, count)| match survives {
                None => format!("{count} on no other node"),
                Some(losses) => format!("{count} can survive {}", text::losses(losses)),
            })
            .collect();
        text.push_str(&format!("snapshots of {service}: {}\n", counts.join(", ")));
    }
    text
}

/// Describes the redundancy that this node and its neighbours have above or below the target.
fn describe_margin(keeping: &KeepingStatus) -> String {
    let (one, several) = if keeping.needed > 1 { ("fragment", "fragments") } else { ("copy", "copies") };
    let count = counted(keeping.margin.unsigned_abs(), one, several);
    match keeping.margin {
        0 => "it and its neighbours hold exactly what they need".to_owned(),
        1.. => format!("it and its neighbours hold {count} more than they need"),
        _ => format!("it and its neighbours lack {count}: redundancy is below the target"),
    }
}

/// Counts each service's snapshots by the number of node losses that they survive.
fn levels(snapshots: &[SnapshotLevel]) -> BTreeMap<&ServiceName, BTreeMap<Option<u32>, usize>> {
    let mut levels: BTreeMap<_, BTreeMap<_, usize>> = BTreeMap::new();
    for snapshot in snapshots {
        *levels.entry(&snapshot.service).or_default().entry(snapshot.survives).or_default() += 1;
    }
    levels
}

/// Describes when the packs were last scrubbed, and any damage.
fn describe_scrub(scrub: &ScrubStatus) -> String {
    let now_ms = sustain_node::clock::wall_ms();
    let ago = |ms: u64| format!("{} ago", text::millis(now_ms.saturating_sub(ms)));
    let (all, checked) = (scrub.packs, scrub.packs.saturating_sub(scrub.packs_unchecked));
    let mut text = match scrub.full_ms {
        _ if all == 0 => "\nthere are no packs to check yet".to_owned(),
        Some(ms) if checked == all => format!("\nall packs were last checked {}", ago(ms)),
        Some(ms) if checked == 0 => {
            format!("\nno pack was checked yet: all are newer than the last scrub, {}", ago(ms))
        }
        Some(ms) => {
            let ago = ago(ms);
            format!("\n{checked} of {all} packs were checked; the others arrived after the last pass, {ago}")
        }
        None => format!("\n{checked} of {all} packs were checked so far"),
    };
    if scrub.began_ms.is_some() && scrub.bytes_total > 0 {
        let percent = u128::from(scrub.bytes_done) * 100 / u128::from(scrub.bytes_total);
        text.push_str(&format!("; the current pass is {percent}% done"));
    }
    if !scrub.enabled {
        text.push_str("; scrubbing is off");
    }
    if scrub.mended > 0 {
        let packs = counted(scrub.mended, "bad pack was", "bad packs were");
        text.push_str(&format!("; {packs} repaired"));
    }
    text.push('\n');
    for bad in &scrub.bad {
        let snapshots = counted(bad.snapshots.len() as u64, "snapshot needs", "snapshots need");
        text.push_str(&format!("bad: pack {}: {}; {snapshots} it\n", bad.id.short(), bad.reason));
    }
    text
}

/// Warns about stalls, which the table hides because all of its numbers stop advancing together.
fn warnings(service: &ServiceStatus, mode: DurabilityMode) -> String {
    let mut text = String::new();
    let name = &service.service;
    if service.stalled {
        text.push_str(&format!("\n{name}: the guest is paused because its disk cannot be read or written\n"));
    }
    if let Some(age_ms) = service.snapshot_age_ms.filter(|_| service.snapshot_late) {
        let seconds = age_ms / 1_000;
        let effect = match mode {
            DurabilityMode::Sync => "the log cannot be truncated",
            _ => "changes since then exist on this node only",
        };
        text.push_str(&format!("\n{name}: no snapshot for {seconds} s; {effect}\n"));
    }
    text
}

/// The node table, followed by the lost and removed nodes.
fn node_table(peers: &[PeerView], paths: &[PeerPath], removed: &[RemovedView]) -> String {
    let header =
        ["node", "id", "address", "domain", "priority", "state", "health", "neighbour", "rtt", "path"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(peers.iter().enumerate().map(|(at, peer)| peer_row(peer, paths.get(at))));
    let mut text = text::table(&rows);

    let lost = peers.iter().filter(|peer| !peer.reachable);
    let lost: Vec<String> =
        lost.map(|peer| format!("{} (for {})", peer.name, text::millis(peer.for_ms))).collect();
    if !lost.is_empty() {
        text.push_str(&format!("lost: {}\n", lost.join(", ")));
    }
    // Include the ID, because another node may have reused the name.
    let name = |it: &RemovedView| match &it.name {
        Some(name) => format!("{name} ({})", it.id.short()),
        None => it.id.short(),
    };
    let removed: Vec<String> = removed.iter().map(name).collect();
    if !removed.is_empty() {
        text.push_str(&format!("removed: {}\n", removed.join(", ")));
    }
    text
}

fn peer_row(peer: &PeerView, path: Option<&PeerPath>) -> Vec<String> {
    let path = match path {
        Some(path) if path.path_address.as_ref() == Some(&peer.address) => Some("direct".to_owned()),
        path => path.and_then(PeerPath::describe),
    };
    let state = if peer.reachable { "reachable" } else { "lost" };
    let neighbour = if peer.neighbour { "yes" } else { "no" };
    let health = match peer.health {
        Health::Alive => "alive".to_owned(),
        health => {
            format!("{} for {}", health.as_str(), text::millis(peer.health_for_ms))
        }
    };
    vec![
        peer.name.clone(),
        peer.id.short(),
        peer.address.clone(),
        if peer.domain.is_empty() { "-".to_owned() } else { peer.domain.clone() },
        peer.priority.to_string(),
        state.to_owned(),
        health,
        neighbour.to_owned(),
        peer.rtt_ms.filter(|_| peer.reachable).map_or_else(|| "-".to_owned(), |rtt| format!("{rtt} ms")),
        path.unwrap_or_else(|| "-".to_owned()),
    ]
}

/// The name of this node, a peer or a removed node, or else the short ID.
fn name_of(status: &NodeStatus, id: NodeId) -> String {
    let peers = status.peers.iter().map(|peer| (peer.id, Some(&peer.name)));
    let removed = status.removed.iter().map(|removed| (removed.id, removed.name.as_ref()));
    let mut all = std::iter::once((status.id, Some(&status.name))).chain(peers).chain(removed);
    let name = all.find(|(known, _)| *known == id).and_then(|(_, name)| name.cloned());
    name.unwrap_or_else(|| id.short())
}

/// A service's mode. A daemon that reports none has only asynchronous services.
pub(super) fn durability(health: &NodeHealth, service: &ServiceName) -> DurabilityMode {
    health.services.iter().find(|it| it.service == *service).map(|it| it.durability).unwrap_or_default()
}

fn service_row(status: &NodeStatus, health: &NodeHealth, service: &ServiceStatus) -> Vec<String> {
    let mode = durability(health, &service.service);
    let verdict = health.verdicts.iter().find(|verdict| verdict.service == service.service);
    let survives = match mode {
        DurabilityMode::Sync => verdict.and_then(|verdict| verdict.survives.checked_sub(1)),
        _ => service.durable_survives,
    };
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    vec![
        service.service.to_string(),
        mode.to_string(),
        text::role(service.role).to_owned(),
        service.term.map_or_else(|| "-".to_owned(), |term| term.counter.to_string()),
        service.server.map_or_else(|| "-".to_owned(), |id| name_of(status, id)),
        number(service.running_seq),
        number(service.durable_seq),
        match survives {
            None => "-".to_owned(),
            Some(0) => "primary".to_owned(),
            Some(losses) => format!("primary+{losses}"),
        },
        service.snapshots_held.to_string(),
        service.pause_ms_median.map_or_else(|| "-".to_owned(), |pause| format!("{pause:.0} ms")),
        service.listen.map_or_else(|| "-".to_owned(), |listen| listen.to_string()),
    ]
}

/// Says whether each service is safe, and what its definition adds to that.
fn describe_services(health: &NodeHealth, views: &[ServiceView]) -> String {
    let verdicts = health.verdicts.iter().map(|it| format!("{}. {}\n", it.headline, it.summary));
    let notes = views.iter().flat_map(|view| {
        service::definition_notes(view).into_iter().map(|note| format!("{}: {note}\n", view.service))
    });
    let transfers = health.transfers.iter().map(|transfer| format!("{transfer}\n"));
    let text: String = verdicts.chain(transfers).chain(notes).collect();
    if text.is_empty() { text } else { format!("\n{text}") }
}

/// What a service is doing, in a word.
pub(super) fn state(status: &ServiceStatus, health: Option<&ServiceHealth>) -> &'static str {
    let power = health.and_then(|health| health.power).map(|power| power.as_str());
    // An older primary reports no power state.
    power.unwrap_or(if status.server.is_some() { "running" } else { "no primary" })
}

/// The hardware that takes effect at the next boot.
pub(super) fn pending_restart(health: &ServiceHealth) -> Option<String> {
    let (now, next) =
        health.hardware.as_ref().zip(health.next_hardware.as_ref()).filter(|_| health.needs_restart())?;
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
    let command = if health.power == Some(PowerState::Stopped) { "start" } else { "restart" };
    Some(format!("pending until `snapctl service {command} {}`: {what}", health.service))
}

/// Describes the log and its voters, which only the primary of a synchronous service reports.
fn describe_log(health: &ServiceHealth) -> Vec<String> {
    let Some(log) = &health.log else { return Vec::new() };
    let (last, committed, held) = (log.last_index, log.committed_index, text::bytes(log.held_bytes));
    let voters = log.voters.iter().map(|voter| match &voter.obstacle {
        None => format!("{} at {}", voter.name, voter.index),
        Some(why) => format!("{} at {} ({why})", voter.name, voter.index),
    });
    let median =
        |what: &str, ms: Option<f64>| ms.map(|ms| format!("; median {what} {ms:.1} ms")).unwrap_or_default();
    vec![
        format!("log at entry {last}, committed up to {committed}; {held} of output held"),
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

/// Lists the conflicts, standbys, log, site and warnings of a service.
fn describe_health(health: &ServiceHealth) -> String {
    let (name, mut lines) = (&health.service, Vec::new());
    let keep = |snapshot: Option<SnapshotId>| match snapshot {
        Some(id) => format!("`snapctl resolve {name} --keep {}`", id.short()),
        None => "this node has no snapshot of it".to_owned(),
    };
    for conflict in &health.conflicts {
        let kind = if conflict.kind == ConflictKind::Rollback { "rollback" } else { "conflict" };
        let (node, seq, keep) = (&conflict.node, conflict.seq, keep(conflict.snapshot));
        lines.push(format!("{kind}: to continue from the branch of {node}, up to snapshot {seq}: {keep}"));
    }
    if !health.conflicts.is_empty() {
        lines.push(format!("to keep the running branch: {}", keep(health.running_snapshot)));
    }
    if health.leaving_sync {
        lines.push(
            "some acknowledged writes are only in the log, until a snapshot reaches another node".to_owned(),
        );
    }
    for standby in &health.standbys {
        lines.extend(standby.obstacle.iter().map(|why| format!("{} cannot take over: {why}", standby.node)));
    }
    let power = health.power.filter(|power| *power != PowerState::Running);
    lines.extend(power.map(|power| power.as_str().to_owned()).into_iter().chain(pending_restart(health)));
    lines.extend(describe_log(health));
    lines.extend(health.site.iter().map(ToString::to_string));
    lines.extend(health.warnings.iter().map(|what| format!("warning: {what}")));
    let text: String = lines.iter().map(|line| format!("{name}: {line}\n")).collect();
    if text.is_empty() { text } else { format!("\n{text}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the margin was shown only with erasure coding, and a deficit as "-2 more than it needs".
    #[test]
    fn redundancy_margin_is_described() {
        for (needed, margin, expected) in [
            (1, 3, "it and its neighbours hold 3 copies more than they need"),
            (1, -1, "it and its neighbours lack 1 copy: redundancy is below the target"),
            (6, 0, "it and its neighbours hold exactly what they need"),
            (6, -2, "it and its neighbours lack 2 fragments: redundancy is below the target"),
        ] {
            let status = KeepingStatus { needed, margin, ..KeepingStatus::default() };
            assert!(describe_replication(Some(&status)).contains(expected), "{expected}");
        }
    }

    fn peer(name: &str, reachable: bool) -> PeerView {
        PeerView {
            name: name.to_owned(),
            id: sustain_proto::NodeId::from_bytes([name.len() as u8; 32]),
            address: "192.0.2.1:7411".to_owned(),
            priority: 1,
            reachable,
            neighbour: true,
            domain: String::new(),
            health: if reachable { Health::Alive } else { Health::Down },
            health_for_ms: 65_000,
            for_ms: 65_000,
            rtt_ms: None,
            refuses: None,
            shut_out: None,
            fails_audits: false,
            obstacle: None,
        }
    }

    #[test]
    fn lost_nodes_are_listed_with_their_downtime() {
        let mut path = PeerPath::default();
        path.relay = Some("shed".to_owned());
        let text = node_table(&[peer("attic", true), peer("cellar", false)], &[path], &[]);
        assert!(text.lines().nth(1).unwrap().ends_with("relayed by shed"), "{text}");
        assert!(text.ends_with("\nlost: cellar (for 1 m 5 s)\n"), "{text}");
        assert!(!node_table(&[peer("attic", true)], &[], &[]).contains("lost"));
    }

    /// Regression: after a pass over an empty store, all later packs counted as checked.
    #[test]
    fn only_packs_that_a_pass_visited_count_as_checked() {
        let describe = |full_ms, packs, packs_unchecked| {
            describe_scrub(&ScrubStatus {
                enabled: true,
                full_ms,
                packs,
                packs_unchecked,
                mended: 2,
                ..ScrubStatus::default()
            })
        };
        for (full_ms, packs, unchecked, expected) in [
            (Some(1), 0, 0, "there are no packs to check yet; 2 bad packs were repaired"),
            (Some(1), 3, 0, "all packs were last checked"),
            (Some(1), 3, 3, "no pack was checked yet: all are newer than the last scrub"),
            (Some(1), 3, 1, "2 of 3 packs were checked; the others arrived after the last pass"),
            (None, 3, 1, "2 of 3 packs were checked so far"),
        ] {
            let text = describe(full_ms, packs, unchecked);
            assert!(text.contains(expected), "{text}");
        }
    }
}
