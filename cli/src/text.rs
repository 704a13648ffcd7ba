//! Formats values and tables for human-readable output.

use sustain_failover::Role;
use sustain_proto::human::escaped;

/// The name of a role in text output. JSON uses [`Role::as_str`].
pub(crate) const fn role(role: Role) -> &'static str {
    match role {
        Role::Server => "primary",
        Role::Candidate => "standby",
        other => other.as_str(),
    }
}

/// Formats a size with a binary unit and about three digits.
pub(crate) fn bytes(value: u64) -> String {
    sustain_proto::human::Size(value).to_string()
}

/// Formats a duration given in seconds.
pub(crate) fn seconds(value: f64) -> String {
    if value < 1.0 {
        return format!("{:.0} ms", value * 1_000.0);
    }
    if value < 60.0 {
        return format!("{value:.2} s");
    }
    let whole = value as u64;
    match (whole / 86_400, whole / 3_600 % 24, whole / 60 % 60) {
        (0, 0, minutes) => format!("{minutes} m {} s", whole % 60),
        (0, hours, minutes) => format!("{hours} h {minutes} m"),
        (days, hours, _) => format!("{days} d {hours} h"),
    }
}

/// Formats a table with left-aligned columns, two spaces apart. Cells are escaped, so each row is one line.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<_>> = rows.iter().map(|row| row.iter().map(|cell| escaped(cell)).collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(cell);
            line.push_str(&" ".repeat(width - cell.chars().count() + 2));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a duration given in milliseconds.
pub(crate) fn millis(value: u64) -> String {
    seconds(value as f64 / 1_000.0)
}

/// Formats the time of a snapshot. It is rounded up to a second, so that it does not name the snapshot before.
pub(crate) fn date(zone: &jiff::tz::TimeZone, time_ms: u64) -> String {
    let second = i64::try_from(time_ms.div_ceil(1_000)).unwrap_or(i64::MAX);
    match jiff::Timestamp::from_second(second) {
        Ok(time) => zone.to_datetime(time).strftime("%Y-%m-%d %H:%M:%S").to_string(),
        Err(_) => "an invalid date".to_owned(),
    }
}

/// Formats a number of node losses.
pub(crate) fn losses(count: u32) -> String {
    sustain_proto::human::counted(count.into(), "loss", "losses")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: an age was shown as 1057.72 s.
    #[test]
    fn long_times_are_in_minutes_hours_and_days() {
        for (value, text) in [
            (0.25, "250 ms"),
            (59.5, "59.50 s"),
            (60.0, "1 m 0 s"),
            (1_057.72, "17 m 37 s"),
            (7_260.0, "2 h 1 m"),
            (180_000.0, "2 d 2 h"),
        ] {
            assert_eq!(seconds(value), text);
        }
    }

    #[test]
    fn sizes_and_tables_are_readable() {
        assert_eq!(bytes(1 << 20), "1.0 MiB");
        let rows = [vec!["a".to_owned(), "b".to_owned()], vec!["long".to_owned(), "c".to_owned()]];
        assert_eq!(table(&rows), "a     b\nlong  c\n");
        let rows = [vec!["a\n".to_owned(), "b".to_owned()], vec!["c".to_owned(), "d".to_owned()]];
        assert_eq!(table(&rows), "a\\n  b\nc    d\n");
    }
}
