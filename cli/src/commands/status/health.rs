//! The part of `snapctl status` that shows conflicts, standbys and warnings.

use sustain_node::{ConflictKind, ServiceHealth};
use sustain_proto::SnapshotId;

pub(super) fn describe(health: &ServiceHealth) -> String {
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
    for standby in &health.standbys {
        lines.extend(
            standby.obstacle.iter().map(|why| format!("{} could not take over: {why}", standby.node)),
        );
    }
    lines.extend(health.warnings.iter().map(|what| format!("warning: {what}")));
    let text: String = lines.iter().map(|line| format!("{name}: {line}\n")).collect();
    if text.is_empty() { text } else { format!("\n{text}") }
}
