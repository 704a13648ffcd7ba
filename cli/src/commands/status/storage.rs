//! This node's store in `snapctl status`: pushed files, redundancy and scrubs.

use std::collections::BTreeMap;

use sustain_gossip::{NewestKept, ReplicationStatus, is_witness};
use sustain_node::{NodeReport, ScrubStatus};
use sustain_proto::ServiceName;
use sustain_proto::human::counted;

use super::{Detail, Report, name_of, survivable, table_lines, tolerance};
use crate::text;

/// Describes the store. Without `--verbose`, a healthy store has no lines.
pub(super) fn lines(Report { node, detail, now_ms, .. }: &Report) -> Vec<String> {
    let mut lines = match &node.keeping {
        _ if is_witness(&node.domain) => {
            vec!["this node is a witness: it votes, and stores no snapshots".to_owned()]
        }
        Some(keeping) => replication_lines(keeping, *detail),
        None => vec!["replication status is currently unavailable".to_owned()],
    };
    if *detail == Detail::Verbose {
        lines.extend(level_lines(node));
    }
    // A repair is an early sign of a failing disk.
    if *detail == Detail::Verbose || node.scrub.mended > 0 {
        lines.push(describe_scrub(*now_ms, &node.scrub));
    }
    for bad in &node.scrub.bad {
        let snapshots = counted(bad.snapshots.len() as u64, "snapshot needs", "snapshots need");
        lines.push(format!("bad: pack {}: {}; {snapshots} it", bad.id.short(), bad.reason));
    }
    for lost in &node.scrub.lost {
        lines.push(lost.describe());
    }
    match node.store_format {
        Some(format) if *detail == Detail::Verbose => lines.push(format!("store format {format}")),
        _ => {}
    }
    lines
}

/// The table of pushed files: everything replicated here that is not a service of this node.
pub(super) fn files_table(node: &NodeReport) -> Vec<String> {
    let header = ["files", "newest", "snapshot", "pushed at", "survives"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    for NewestKept { level, node: pusher, is_counted } in
        node.keeping.iter().flat_map(|keeping| &keeping.newest)
    {
        if node.service(&level.service).is_some() {
            continue;
        }
        let is_pusher_present = *pusher == node.id || node.reachable_peers().any(|peer| peer.id == *pusher);
        let survives = match survivable(level.survives, is_pusher_present) {
            nodes if *is_counted => tolerance(nodes),
            0 => "?".to_owned(),
            nodes => format!("at least {}", tolerance(nodes)),
        };
        let name = level.service.to_string();
        rows.push(vec![
            name,
            level.seq.to_string(),
            level.snapshot.short(),
            name_of(node, *pusher),
            survives,
        ]);
    }
    if rows.len() > 1 { table_lines(&rows) } else { Vec::new() }
}

/// Describes what the node stores and lacks.
fn replication_lines(keeping: &ReplicationStatus, detail: Detail) -> Vec<String> {
    let mut lines = Vec::new();
    if detail == Detail::Verbose || keeping.margin < 0 || keeping.short_bytes > 0 {
        lines.push(describe_share(keeping));
    }
    for (service, parts) in &keeping.given_by_nobody {
        let parts = counted(*parts as u64, "part", "parts");
        lines.push(format!("{parts} of {service} unavailable: no reachable node has supplied them recently"));
    }
    if let Some(trouble) = &keeping.trouble {
        lines.push(format!("problem: this node cannot write replicated data: {trouble}"));
    }
    lines
}

/// Describes the durability of the snapshots that this node has taken.
fn level_lines(node: &NodeReport) -> Vec<String> {
    let mut counts: BTreeMap<&ServiceName, BTreeMap<u32, u64>> = BTreeMap::new();
    for snapshot in node.keeping.iter().flat_map(|keeping| &keeping.snapshots) {
        let is_complete = node.service(&snapshot.service).is_none_or(|it| it.status.bytes_left.is_none());
        let nodes = survivable(snapshot.survives, is_complete);
        *counts.entry(&snapshot.service).or_default().entry(nodes).or_default() += 1;
    }
    let describe = |(nodes, count): (u32, u64)| {
        format!("{} {}", counted(count, "survives", "survive"), tolerance(nodes))
    };
    let mut lines = Vec::new();
    for (service, counts) in counts {
        let counts: Vec<String> = counts.into_iter().map(describe).collect();
        lines.push(format!("snapshots of {service}: {}", counts.join(", ")));
    }
    lines
}

/// Describes this node's share of the replicated data.
fn describe_share(keeping: &ReplicationStatus) -> String {
    let mut text = format!("this node stores {} as packs", text::bytes(keeping.pack_bytes));
    if keeping.needed > 1 || keeping.fragment_bytes > 0 {
        let index = keeping.index.map_or_else(|| "none yet".to_owned(), |index| index.to_string());
        let bytes = text::bytes(keeping.fragment_bytes);
        let needed = keeping.needed;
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
    text
}

/// Describes the redundancy that this node and its neighbours have above or below the target.
fn describe_margin(keeping: &ReplicationStatus) -> String {
    let (one, several) = if keeping.needed > 1 { ("fragment", "fragments") } else { ("copy", "copies") };
    let count = counted(keeping.margin.unsigned_abs(), one, several);
    match keeping.margin {
        0 => "this node and its neighbours hold exactly what they need".to_owned(),
        1.. => format!("this node and its neighbours hold {count} more than they need"),
        _ => format!("this node and its neighbours lack {count}: redundancy is below the target"),
    }
}

/// Describes when the packs were last scrubbed, and how many were repaired.
fn describe_scrub(now_ms: u64, scrub: &ScrubStatus) -> String {
    let ago = |ms: u64| format!("{} ago", text::millis(now_ms.saturating_sub(ms)));
    let all = scrub.packs;
    let checked = all.saturating_sub(scrub.packs_unchecked);
    let mut text = match scrub.full_ms {
        _ if all == 0 => "there are no packs to check yet".to_owned(),
        Some(ms) if checked == all => format!("all packs were last checked {}", ago(ms)),
        Some(ms) if checked == 0 => {
            format!("no pack was checked yet: all are newer than the last scrub, {}", ago(ms))
        }
        Some(ms) => {
            let ago = ago(ms);
            format!("{checked} of {all} packs were checked; the others arrived after the last pass, {ago}")
        }
        None => format!("{checked} of {all} packs were checked so far"),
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
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the margin was shown only with erasure coding, and a deficit as "-2 more than it needs".
    #[test]
    fn redundancy_margin_is_described() {
        for (needed, margin, expected) in [
            (1, 3, "this node and its neighbours hold 3 copies more than they need"),
            (1, -1, "this node and its neighbours lack 1 copy: redundancy is below the target"),
            (6, 0, "this node and its neighbours hold exactly what they need"),
            (6, -2, "this node and its neighbours lack 2 fragments: redundancy is below the target"),
        ] {
            let status = ReplicationStatus { needed, margin, ..ReplicationStatus::default() };
            let is_shown = |detail| replication_lines(&status, detail).concat().contains(expected);
            assert!(is_shown(Detail::Verbose), "{expected}");
            assert_eq!(is_shown(Detail::Brief), margin < 0, "{expected}");
        }
    }

    /// Regression: after a pass over an empty store, all later packs counted as checked.
    #[test]
    fn only_packs_that_a_pass_visited_count_as_checked() {
        let describe = |full_ms, packs, packs_unchecked| {
            describe_scrub(
                1_000,
                &ScrubStatus {
                    enabled: true,
                    full_ms,
                    packs,
                    packs_unchecked,
                    mended: 2,
                    ..ScrubStatus::default()
                },
            )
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
