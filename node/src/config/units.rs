//! The parser for durations and sizes, shared by the configuration and the command line.
//!
//! A value is a positive whole number and one unit: `500ms`, `5m`, `2 weeks`; `512M`, `256MiB`, `2 GiB`. `humantime`
//! and `bytesize` define the units. The number is multiplied here, because `bytesize` saturates on overflow and
//! `humantime` rejects some millisecond values that fit in a `u64`.
//!
//! Values are written only with the units that every released version reads, because nodes exchange service
//! definitions as text.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An error from parsing a duration or size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` {}{expected}", self.fault())]
pub struct UnitError {
    /// The rejected text.
    pub text: String,
    /// A description of the valid values.
    pub expected: &'static str,
}

impl UnitError {
    fn fault(&self) -> &'static str {
        let bare = !self.text.is_empty() && self.text.bytes().all(|digit| digit.is_ascii_digit());
        if bare { "has no unit: it must be " } else { "is not " }
    }
}

/// A duration in milliseconds, never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Duration(u64);

/// A size in bytes, never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Bytes(u64);

impl Duration {
    /// Creates a duration from milliseconds.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// The duration in milliseconds.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }
}

impl Bytes {
    /// Creates a size from bytes.
    #[must_use]
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    /// The size in bytes.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// The text form of a quantity.
struct Syntax {
    /// Returns the value of a unit, in milliseconds or bytes.
    unit: fn(&str) -> Option<u64>,
    /// The units for output, largest first.
    output_units: [&'static str; 5],
    /// The values of [`UnitError::expected`] for malformed text, for zero, and for overflow.
    malformed: &'static str,
    zero: &'static str,
    overflow: &'static str,
}

const DURATION: Syntax = Syntax {
    unit: time_unit,
    output_units: ["d", "h", "m", "s", "ms"],
    malformed: "a duration like 500ms, 1s or 5m (a whole number and one unit)",
    zero: "a duration like 500ms, 1s or 5m: zero is not allowed",
    overflow: "a supported duration: it exceeds 2^64 - 1 ms",
};

const SIZE: Syntax = Syntax {
    unit: size_unit,
    output_units: ["TiB", "GiB", "MiB", "KiB", "B"],
    malformed: "a size like 512KiB, 256M or 2GiB (a whole number and a binary unit)",
    zero: "a size like 512KiB, 256M or 2GiB: zero is not allowed",
    overflow: "a supported size: it exceeds 2^64 - 1 bytes",
};

fn time_unit(unit: &str) -> Option<u64> {
    // `humantime` reads `M` as months, which is too easily a mistyped `m`.
    let duration = humantime::parse_duration(&format!("1{unit}")).ok().filter(|_| unit != "M")?;
    u64::try_from(duration.as_millis()).ok().filter(|millis| *millis > 0)
}

fn size_unit(unit: &str) -> Option<u64> {
    // As in QEMU, a single letter is binary. Decimal units are rejected, so that `1M` and `1MB` cannot differ.
    let suffix = if matches!(unit, "K" | "M" | "G" | "T") { "iB" } else { "" };
    let size: bytesize::ByteSize = format!("1{unit}{suffix}").parse().ok()?;
    Some(size.as_u64()).filter(|bytes| bytes.is_power_of_two())
}

impl Syntax {
    fn parse(&self, text: &str) -> Result<u64, UnitError> {
        let error = |expected| UnitError { text: text.to_owned(), expected };
        let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let unit = unit.trim_start();
        let is_well_formed = !number.is_empty() && !unit.is_empty() && unit.chars().all(char::is_alphabetic);
        let factor =
            is_well_formed.then(|| (self.unit)(unit)).flatten().ok_or_else(|| error(self.malformed))?;
        match number.parse::<u64>().ok().and_then(|number| number.checked_mul(factor)) {
            None => Err(error(self.overflow)),
            Some(0) => Err(error(self.zero)),
            Some(value) => Ok(value),
        }
    }

    /// Writes `value` in the largest unit that represents it exactly.
    fn write(&self, value: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut units = self.output_units.iter().filter_map(|name| Some((*name, (self.unit)(name)?)));
        let (name, factor) = units.find(|(_, factor)| value % factor == 0).unwrap_or(("", 1));
        write!(f, "{}{name}", value / factor)
    }
}

macro_rules! as_text {
    ($name:ident, $syntax:ident) => {
        impl FromStr for $name {
            type Err = UnitError;
            fn from_str(text: &str) -> Result<Self, UnitError> {
                $syntax.parse(text).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                $syntax.write(self.0, f)
            }
        }

        impl TryFrom<String> for $name {
            type Error = UnitError;
            fn try_from(text: String) -> Result<Self, UnitError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }
    };
}

as_text!(Duration, DURATION);
as_text!(Bytes, SIZE);

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// The units of the first release. Its command line also accepted the single letters.
    const RELEASED_TIME_UNITS: [(&str, u64); 5] =
        [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    const RELEASED_SIZE_UNITS: [(&str, u64); 5] =
        [("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];
    const RELEASED_LETTERS: [(&str, u64); 4] =
        [("K", 1 << 10), ("M", 1 << 20), ("G", 1 << 30), ("T", 1 << 40)];

    /// The parser of the first release.
    fn released(text: &str, units: &[(&str, u64)]) -> Option<u64> {
        let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let factor = units.iter().find(|(name, _)| *name == unit.trim_start())?.1;
        number.parse::<u64>().ok()?.checked_mul(factor).filter(|value| *value > 0)
    }

    #[test]
    fn durations_and_sizes_round_trip() {
        for text in ["1ms", "250ms", "1s", "90s", "5m", "2h", "7d"] {
            assert_eq!(text.parse::<Duration>().unwrap().to_string(), text);
        }
        for text in ["1B", "512KiB", "256MiB", "3GiB", "2TiB"] {
            assert_eq!(text.parse::<Bytes>().unwrap().to_string(), text);
        }
        assert_eq!("256 MiB".parse::<Bytes>().unwrap().get(), 256 << 20);
    }

    #[test]
    fn missing_units_zero_and_overflow_are_rejected() {
        for text in ["", "5", "0s", "-1s", "1.5s", "s", "99999999999999999999s", "18446744073709551615m"] {
            assert!(text.parse::<Duration>().is_err(), "{text}");
        }
        assert!("1MB".parse::<Bytes>().is_err());
        let message = "512".parse::<Bytes>().unwrap_err().to_string();
        assert!(message.starts_with("`512` has no unit"), "{message}");
        assert!("5x".parse::<Duration>().unwrap_err().to_string().starts_with("`5x` is not a duration"));
    }

    #[test]
    fn released_forms_keep_their_values() {
        for (text, millis) in [
            ("1ms", 1),
            ("1500ms", 1_500),
            ("007s", 7_000),
            ("5m", 300_000),
            ("5 m", 300_000),
            ("24h", 86_400_000),
            ("30d", 2_592_000_000),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(Duration(millis)), "{text}");
        }
        for (text, bytes) in [
            ("1B", 1),
            ("64K", 65_536),
            ("64KiB", 65_536),
            ("512M", 536_870_912),
            ("512 M", 536_870_912),
            ("512\tMiB", 536_870_912),
            ("2G", 2_147_483_648),
            ("1T", 1_099_511_627_776),
            ("16777215TiB", u64::MAX - (1 << 40) + 1),
            ("9007199254740993B", (1 << 53) + 1),
            ("18446744073709551615B", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(Bytes(bytes)), "{text}");
        }
    }

    #[test]
    fn further_units_are_read_and_written_in_released_units() {
        for (text, written) in [("10sec", "10s"), ("90 minutes", "90m"), ("2weeks", "14d")] {
            assert_eq!(text.parse::<Duration>().unwrap().to_string(), written);
        }
        for (text, written) in [("4Ki", "4KiB"), ("2gib", "2GiB"), ("1PiB", "1024TiB")] {
            assert_eq!(text.parse::<Bytes>().unwrap().to_string(), written);
        }
    }

    #[test]
    fn errors_name_their_cause() {
        for text in ["5M", "1ns", "1000us", "1 2s", "1h30m", "1s ", " 1s", "+1s", "ms", "1é"] {
            assert_eq!(text.parse::<Duration>().unwrap_err().expected, DURATION.malformed, "{text}");
        }
        for text in ["512m", "1kB", "1GB", "1P", "1.5G", "1 2B", "1e3B", "5 MiB!", "MiB", "5iB"] {
            assert_eq!(text.parse::<Bytes>().unwrap_err().expected, SIZE.malformed, "{text}");
        }
        for text in ["18446744073709551616ms", "213503982335d"] {
            assert_eq!(text.parse::<Duration>().unwrap_err().expected, DURATION.overflow, "{text}");
        }
        for text in ["18446744073709551616B", "16777216T", "16EiB"] {
            assert_eq!(text.parse::<Bytes>().unwrap_err().expected, SIZE.overflow, "{text}");
        }
        assert_eq!("0s".parse::<Duration>().unwrap_err().expected, DURATION.zero);
        assert_eq!("0M".parse::<Bytes>().unwrap_err().expected, SIZE.zero);
    }

    /// Text in released units is accepted or rejected as before, and the first release reads every written value.
    #[test]
    fn random_values_agree_with_the_first_release() {
        let mut random = StdRng::seed_from_u64(1);
        let size_units = [&RELEASED_SIZE_UNITS[..], &RELEASED_LETTERS].concat();
        for (syntax, read, written) in [
            (DURATION, &RELEASED_TIME_UNITS[..], RELEASED_TIME_UNITS),
            (SIZE, &size_units, RELEASED_SIZE_UNITS),
        ] {
            for _ in 0..20_000 {
                // The numbers have up to 66 bits, so that some overflow in every unit.
                let number = random.random::<u128>() >> random.random_range(62..128);
                let prefix = ["", "", "", "00", " ", "+", "-", "1."].choose(&mut random).unwrap();
                let gap = ["", "", " ", " \t", "\u{a0}"].choose(&mut random).unwrap();
                let text = format!("{prefix}{number}{gap}{}", read.choose(&mut random).unwrap().0);
                let value = syntax.parse(&text).ok();
                assert_eq!(value, released(&text, read), "{text:?}");
                let Some(value) = value else { continue };
                let is_time = written == RELEASED_TIME_UNITS;
                let output = if is_time { Duration(value).to_string() } else { Bytes(value).to_string() };
                assert_eq!(released(&output, &written), Some(value), "{text:?} as {output}");
            }
        }
    }
}
