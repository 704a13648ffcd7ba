//! Logic: reads the time in the name of a snapshot.

use std::error::Error;

use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use sustain_node::config::Duration;
use sustain_proto::human::quoted;

/// Returns the time in milliseconds since 1970, or none if the text is meant as a pin, an id or a selector.
///
/// A time without an offset is in the zone of `now`, and a time of day alone is the most recent such time.
pub(crate) fn parse(text: &str, now: &ZonedDateTime) -> Result<Option<u64>, String> {
    let invalid = |why: &dyn std::fmt::Display| format!("{} is not a valid time: {why}", quoted(text));
    let lower = text.to_ascii_lowercase();
    let now_ms = now.timestamp().as_millisecond();
    let time_ms = if let Some(age) = lower.strip_suffix(" ago") {
        let age: Duration = age.trim().parse().map_err(|error| invalid(&error))?;
        now_ms.saturating_sub_unsigned(age.as_millis())
    } else if text.contains(':') || text.split(' ').next().is_some_and(is_date) {
        absolute(text, now).map_err(|error| invalid(&error))?.as_millisecond()
    } else {
        return Ok(None);
    };
    if time_ms > now_ms {
        return Err(invalid(&"it is in the future"));
    }
    Ok(Some(u64::try_from(time_ms).unwrap_or(0)))
}

/// Whether the text has the form `YYYY-MM-DD`.
fn is_date(text: &str) -> bool {
    text.len() == 10
        && text
            .bytes()
            .enumerate()
            .all(|(at, byte)| if matches!(at, 4 | 7) { byte == b'-' } else { byte.is_ascii_digit() })
}

fn absolute(text: &str, now: &ZonedDateTime) -> Result<Timestamp, Box<dyn Error>> {
    if text.ends_with(']') {
        return Ok(text.parse::<ZonedDateTime>()?.timestamp());
    }
    if let Ok(timestamp) = text.parse() {
        return Ok(timestamp);
    }
    let date_end = if text.get(..10).is_some_and(is_date) { 10 } else { 0 };
    // The date is followed by a space or a `T`, and then a time has only these characters.
    let is_zone = |character: char| !character.is_ascii_digit() && !":.,".contains(character);
    let time_start = date_end + usize::from(date_end > 0 && text[date_end..].starts_with([' ', 'T', 't']));
    let (civil, suffix) =
        text.split_at(text[time_start..].find(is_zone).map_or(text.len(), |at| time_start + at));
    let civil = civil.trim_end();
    if date_end > 0 {
        let civil: DateTime = civil.parse()?;
        return Ok(zone_of(suffix.trim(), now.time_zone(), civil)?.to_timestamp(civil)?);
    }
    let padding = if civil.find(':') == Some(1) { "0" } else { "" };
    let format = if civil.matches(':').count() == 1 { "%H:%M" } else { "%H:%M:%S%.f" };
    let time = Time::strptime(format, format!("{padding}{civil}"))?;
    let now = now.with_time_zone(zone_of(suffix.trim(), now.time_zone(), now.datetime())?);
    let date = if time > now.time() { now.date().yesterday()? } else { now.date() };
    Ok(now.time_zone().to_timestamp(date.to_datetime(time))?)
}

/// Returns the zone that follows a time. An abbreviation must be one that the local zone uses within a year of that
/// time, because others are ambiguous: CST is in China, Cuba and Chicago.
fn zone_of(suffix: &str, local: &TimeZone, around: DateTime) -> Result<TimeZone, Box<dyn Error>> {
    if suffix.is_empty() {
        return Ok(local.clone());
    }
    if ["Z", "UTC", "GMT"].iter().any(|name| suffix.eq_ignore_ascii_case(name)) {
        return Ok(TimeZone::UTC);
    }
    if suffix.starts_with(['+', '-']) {
        return Ok(DateTimeParser::new().parse_time_zone(suffix)?);
    }
    let start = TimeZone::UTC.to_timestamp(around)?;
    for days in [0, -1, 1, -91, 91, -182, 182, -273] {
        let info = local.to_offset_info(start.checked_add(SignedDuration::from_hours(24 * days))?);
        if info.abbreviation().eq_ignore_ascii_case(suffix) {
            return Ok(TimeZone::fixed(info.offset()));
        }
    }
    Err(format!(
        "{} is not a name of this machine's time zone; give an offset such as +01:00",
        quoted(suffix)
    )
    .into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// 12:00 local time.
    fn now() -> ZonedDateTime {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        "2027-03-02T11:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone)
    }

    #[test]
    fn times_are_read_as_people_write_them() {
        for (text, utc) in [
            ("10m ago", "2027-03-02T10:50:00Z"),
            ("1h30m  AGO", "2027-03-02T09:30:00Z"),
            ("2 days ago", "2027-02-28T11:00:00Z"),
            ("9:05", "2027-03-02T08:05:00Z"),
            ("14:30:10", "2027-03-01T13:30:10Z"),
            ("2027-03-01", "2027-02-28T23:00:00Z"),
            ("2026-07-01 14:30", "2026-07-01T12:30:00Z"),
            ("2027-03-01 14:30:00 CET", "2027-03-01T13:30:00Z"),
            ("2027-03-01 14:30:00 UTC", "2027-03-01T14:30:00Z"),
            ("2027-03-01T14:30:00.25Z", "2027-03-01T14:30:00.25Z"),
            ("2027-03-01T14:30:00-05:00", "2027-03-01T19:30:00Z"),
            ("2026-10-25 02:30 CET", "2026-10-25T01:30:00Z"),
            ("2026-10-25 02:30 CEST", "2026-10-25T00:30:00Z"),
            ("2026-07-01 14:30 cet", "2026-07-01T13:30:00Z"),
            ("2027-03-01 14:30 -03", "2027-03-01T17:30:00Z"),
            ("2027-03-01 UTC", "2027-03-01T00:00:00Z"),
            ("2027-03-01T14:30[UTC]", "2027-03-01T14:30:00Z"),
            ("11:30 UTC", "2027-03-01T11:30:00Z"),
            ("11:00+05:00", "2027-03-02T06:00:00Z"),
        ] {
            let expected = utc.parse::<Timestamp>().unwrap().as_millisecond() as u64;
            assert_eq!(parse(text, &now()), Ok(Some(expected)), "{text}");
        }
    }

    #[test]
    fn names_are_not_times_and_bad_times_are_not_names() {
        for text in ["20270301", "9e1976ef", "web@-3", "before-upgrade", "chicago", ""] {
            assert_eq!(parse(text, &now()), Ok(None), "{text}");
        }
        for text in
            ["2027-03-03", "2027-02-30", "25:00", "10 ago", "-1h ago", "11:00+5", "2027-03-01 14:30 PST"]
        {
            assert!(parse(text, &now()).unwrap_err().contains("not a valid time"), "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_text_selects_the_future(text in "[0-9:TZ +.é-]{0,26}( ago|d ago| UTC)?") {
            if let Ok(Some(time_ms)) = parse(&text, &now()) {
                prop_assert!(time_ms as i64 <= now().timestamp().as_millisecond());
            }
        }
    }
}
