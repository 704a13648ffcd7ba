//! The dated restore points of a service in `snapctl status`.

use sustain_node::RestorePoint;
use sustain_proto::ServiceName;

use super::{Detail, Report, section, table_lines};

/// The most restore points that are shown without `--verbose`.
const BRIEF_POINTS_MAX: usize = 5;

pub(super) fn lines(report: &Report, service: &ServiceName, points: Option<&[RestorePoint]>) -> Vec<String> {
    let points = match points {
        None => return vec![format!("restore points: unavailable; try `snapctl log {service}`")],
        Some([]) => return vec!["restore points: this node knows of none".to_owned()],
        Some(points) => points,
    };
    let shown = match report.detail {
        Detail::Brief => most_useful(points),
        Detail::Verbose => points.iter().collect(),
    };
    let rows: Vec<_> = shown.iter().map(|point| row(report, point)).collect();
    let mut lines = table_lines(&rows);
    if shown.len() < points.len() {
        lines.push(format!("--verbose shows {} more", points.len() - shown.len()));
    }
    section(format!("restore points, for `snapctl rollback {service} --to SNAPSHOT`:"), &lines)
}

/// Selects the newest and the oldest point, then pinned points, and then recent ones. Their order is preserved.
fn most_useful(points: &[RestorePoint]) -> Vec<&RestorePoint> {
    let mut ranked: Vec<_> = points.iter().enumerate().collect();
    ranked.sort_by_key(|(index, point)| {
        let is_inner = *index > 0 && index + 1 < points.len();
        (is_inner, point.pins.is_empty())
    });
    ranked.truncate(BRIEF_POINTS_MAX);
    ranked.sort_by_key(|(index, _)| *index);
    ranked.into_iter().map(|(_, point)| point).collect()
}

fn row(report: &Report, point: &RestorePoint) -> Vec<String> {
    let mut row = vec![report.date(point.time_ms), point.snapshot.short(), report.ago(point.time_ms)];
    if !point.pins.is_empty() {
        row.push(format!("pinned on this node as {}", point.pins.join(", ")));
    }
    row
}
