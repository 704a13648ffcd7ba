//! Byte counts and timeouts as arguments. They have the syntax of the configuration, but may be zero or have no unit.

use std::num::IntErrorKind;
use std::str::FromStr;
use std::time::Duration;

use sustain_node::config::{self, Bytes, UnitError};

/// Longer durations are shortened to this, so that adding one to the current time cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Parses a plain number of bytes, or a size with a unit.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    match text.trim().parse::<u64>() {
        Ok(bytes) => Ok(bytes),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Err(error.to_string()),
        Err(_) => or_zero(text, Bytes::get),
    }
}

/// Parses a plain number of seconds, or a duration with units.
pub(crate) fn timeout(text: &str) -> Result<Duration, String> {
    duration(text, "s")
}

/// Parses a duration in which a plain number has the given unit.
pub(crate) fn duration(text: &str, plain_unit: &str) -> Result<Duration, String> {
    let text = text.trim();
    let millis = match text.parse::<u64>() {
        Ok(number) => {
            or_zero(&format!("{number}{plain_unit}"), config::Duration::as_millis).unwrap_or(u64::MAX)
        }
        Err(_) if text.contains('.') && text.parse::<f64>().is_ok() => {
            or_zero(&format!("{text}{plain_unit}"), config::Duration::as_millis)?
        }
        Err(_) => or_zero(text, config::Duration::as_millis)?,
    };
    Ok(Duration::from_millis(millis).min(DURATION_MAX))
}

/// Parses a quantity, and also accepts zero with any of its units.
fn or_zero<T: FromStr<Err = UnitError>>(text: &str, value: fn(T) -> u64) -> Result<u64, String> {
    let is_zero = !text.contains(|digit| matches!(digit, '1'..='9'));
    match text.parse() {
        Ok(quantity) => Ok(value(quantity)),
        Err(_) if is_zero && text.replacen('0', "1", 1).parse::<T>().is_ok() => Ok(0),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_need_no_unit() {
        for (text, bytes) in [
            ("0", 0),
            ("0M", 0),
            ("+7", 7),
            ("4096", 4_096),
            ("64KiB", 65_536),
            ("0.5 gb", 512 << 20),
            ("1TiB", 1 << 40),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "x", "0x", "-1", "1.5", "16777216T", "5 MiB!", "18446744073709551616"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_plain_timeout_is_in_seconds() {
        for (text, millis) in [("0", 0), ("0s", 0), ("+60", 60_000), ("0.5", 500), ("1m30s", 90_000)] {
            assert_eq!(timeout(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(timeout(&u64::MAX.to_string()), Ok(DURATION_MAX));
        for text in ["", "-1", "-0.5", "1,5", "inf", "1.0e3", "soon"] {
            assert!(timeout(text).is_err(), "{text}");
        }
    }
}
