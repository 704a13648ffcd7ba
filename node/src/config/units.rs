//! The parser for durations and sizes, shared by the configuration and the command line.
//!
//! `docs/reference/units.md` describes the syntax. `humantime` and `bytesize` supply the names of the units. The
//! arithmetic is done here in integers, because `bytesize` computes with floats and saturates on overflow, and
//! `humantime` rejects some millisecond values that fit in a `u64`.
//!
//! Values are written only with the units that every released version reads, because nodes exchange service
//! definitions as text.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, de};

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
        let is_bare = Number::split(self.text.trim()).is_some_and(|(_, rest)| rest.is_empty());
        if is_bare { "has no unit: it must be " } else { "is not " }
    }
}

/// A duration in milliseconds, never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "String")]
pub struct Duration(u64);

/// A size in bytes, never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "String")]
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
    /// Returns the step to which a fraction of a unit is rounded up.
    step: fn(u64) -> u64,
    /// Whether a value may have several terms, as in `1h30m`.
    is_compound: bool,
    /// The units for output, largest first.
    output_units: [&'static str; 5],
    /// Explains a unit that is rejected although people use it.
    misleading: fn(&str) -> Option<&'static str>,
    /// The values of [`UnitError::expected`] for malformed text, for a comma, for zero, and for overflow.
    malformed: &'static str,
    comma: &'static str,
    zero: &'static str,
    overflow: &'static str,
}

const DURATION: Syntax = Syntax {
    unit: time_unit,
    step: |_| 1,
    is_compound: true,
    output_units: ["d", "h", "m", "s", "ms"],
    misleading: |unit| (unit == "M").then_some("a clear duration: write `m` for minutes or `months`"),
    malformed: "a duration like 500ms, 0.5s, 5m, 1h30m or 7d",
    comma: "a clear duration: write a fraction with a point, as in 1.5s, and no thousands separator",
    zero: "a duration like 500ms, 1s or 5m: zero is not allowed",
    overflow: "a supported duration: it exceeds 2^64 - 1 ms",
};

const SIZE: Syntax = Syntax {
    unit: size_unit,
    // 1.1G is a whole number of MiB, as guest memory must be.
    step: |unit| (unit >> 10).max(1),
    is_compound: false,
    output_units: ["TiB", "GiB", "MiB", "KiB", "B"],
    misleading: |unit| {
        let is_rate = ["bit", "bits", "bps", "/s"].iter().any(|end| unit.to_lowercase().ends_with(end));
        is_rate.then_some("a size: a rate is given in bytes, without `/s`, such as 12M for 100 Mbit/s")
    },
    malformed: "a size like 512M, 1.5G or 2GiB",
    comma: "a clear size: write a fraction with a point, as in 1.5G, and no thousands separator",
    zero: "a size like 512KiB, 256M or 2GiB: zero is not allowed",
    overflow: "a supported size: it exceeds 2^64 - 1 bytes",
};

/// Maximum digits after the decimal point, so that a fraction of any unit fits in 128 bits.
const FRACTION_DIGITS_MAX: usize = 18;

fn time_unit(unit: &str) -> Option<u64> {
    let duration = humantime::parse_duration(&format!("1{}", unit.to_ascii_lowercase())).ok()?;
    u64::try_from(duration.as_millis()).ok().filter(|millis| *millis > 0)
}

fn size_unit(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    let name = if matches!(&*unit, "byte" | "bytes") { "b" } else { &unit };
    let size: bytesize::ByteSize = format!("1{name}").parse().ok()?;
    // Every unit is binary, as in QEMU and Docker, so that `2G`, `2GB` and `2GiB` cannot differ.
    1_024_u64.checked_pow(size.as_u64().checked_ilog(1_000)?)
}

/// The digits of a decimal number.
struct Number<'a> {
    whole: &'a str,
    fraction: &'a str,
}

impl<'a> Number<'a> {
    /// Splits a text into the number at its start and the rest.
    fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let digits = |text: &'a str| text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let (whole, rest) = digits(text);
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), digits);
        let is_valid = whole.len() + fraction.len() > 0 && fraction.len() <= FRACTION_DIGITS_MAX;
        is_valid.then_some((Self { whole, fraction }, rest))
    }

    /// Multiplies by `unit`, rounding up to a multiple of `step`, which divides it. `None` on overflow.
    fn times(&self, unit: u64, step: u64) -> Option<u64> {
        let value = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u64>().ok() };
        let scaled = u128::from(value(self.fraction)?) * u128::from(unit / step);
        let steps = u64::try_from(scaled.div_ceil(10_u128.pow(self.fraction.len() as u32))).ok()?;
        value(self.whole)?.checked_mul(unit)?.checked_add(steps * step)
    }
}

impl Syntax {
    fn parse(&self, text: &str) -> Result<u64, UnitError> {
        self.sum(text.trim()).map_err(|expected| UnitError { text: text.to_owned(), expected })
    }

    /// Adds up the terms of a value, or returns what was expected instead.
    fn sum(&self, mut text: &str) -> Result<u64, &'static str> {
        if text.contains(',') {
            return Err(self.comma);
        }
        let (mut total, mut previous_unit) = (0_u64, None);
        while !text.is_empty() || previous_unit.is_none() {
            let (number, rest) = Number::split(text).ok_or(self.malformed)?;
            let rest = rest.trim_start();
            let end = rest.find(|next: char| !next.is_alphabetic() && next != '/');
            let (name, rest) = rest.split_at(end.unwrap_or(rest.len()));
            (self.misleading)(name).map_or(Ok(()), Err)?;
            // Units must decrease: `1m1m` and `30m1h` are more likely typing errors than sums.
            let is_next =
                |unit: &u64| previous_unit.is_none_or(|previous| self.is_compound && *unit < previous);
            let unit =
                (self.unit)(name).filter(|_| !name.is_empty()).filter(is_next).ok_or(self.malformed)?;
            let term = number.times(unit, (self.step)(unit));
            total = term.and_then(|term| total.checked_add(term)).ok_or(self.overflow)?;
            (text, previous_unit) = (rest.trim_start(), Some(unit));
        }
        if total == 0 { Err(self.zero) } else { Ok(total) }
    }

    /// Writes `value` in the largest unit that represents it exactly.
    fn write(&self, value: u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut units = self.output_units.iter().filter_map(|name| Some((*name, (self.unit)(name)?)));
        let (name, factor) = units.find(|(_, factor)| value.is_multiple_of(*factor)).unwrap_or(("", 1));
        write!(f, "{}{name}", value / factor)
    }
}

/// Also accepts numbers, in order to report their missing unit.
impl de::Visitor<'_> for &Syntax {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, in quotes", self.malformed)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        self.parse(text).map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<u64, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<u64, E> {
        self.visit_str(&number.to_string())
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

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(&$syntax).map(Self)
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
    use rand::{RngExt, SeedableRng};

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
        for text in ["", "5", "0s", "-1s", "0.0s", "s", "99999999999999999999s", "18446744073709551615m"] {
            assert!(text.parse::<Duration>().is_err(), "{text}");
        }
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
    fn values_are_read_as_people_type_them() {
        for text in
            ["2g", "2G", "2GB", "2 GB", "2gb", "2Gi", " 2 GiB\r\n", "2048m", "2.0G", "2147483648 bytes"]
        {
            assert_eq!(text.parse(), Ok(Bytes(2 << 30)), "{text}");
        }
        for (text, written) in [("1.5G", "1536MiB"), (".5t", "512GiB"), ("1.1G", "1127MiB"), ("0.1K", "103B")]
        {
            assert_eq!(text.parse::<Bytes>().unwrap().to_string(), written);
        }
        for text in ["1h30m", "1h 30m", "1.5h", "1 hour 30 minutes", "1H30min", "1h29m60s", "5400000.0ms"] {
            assert_eq!(text.parse(), Ok(Duration(5_400_000)), "{text}");
        }
        for (text, millis) in [("0.5s", 500), ("0.1s", 100), ("0.0001s", 1), ("0h5m", 300_000)] {
            assert_eq!(text.parse(), Ok(Duration(millis)), "{text}");
        }
    }

    #[test]
    fn random_fractions_are_rounded_up_by_less_than_a_step() {
        let mut random = StdRng::seed_from_u64(2);
        for _ in 0..5_000 {
            let thousandths = random.random_range(1..10_000_000_u64);
            let number = format!("{}.{:03}", thousandths / 1_000, thousandths % 1_000);
            assert_eq!(format!("{number}s").parse(), Ok(Duration(thousandths)));
            let bytes = format!("{number}G").parse::<Bytes>().unwrap().get();
            assert_eq!(bytes, (thousandths * 1_024).div_ceil(1_000) << 20, "{number}");
        }
    }

    #[test]
    fn random_text_is_rejected_or_round_trips() {
        let mut random = StdRng::seed_from_u64(3);
        let pieces =
            ["0", "1", "999999999", ".", ",", " ", "-", "m", "s", "h", "y", "E", "G", "i", "B", "é", "/"];
        let mut accepted = 0;
        for _ in 0..50_000 {
            let count = random.random_range(0..8);
            let text: String = (0..count).map(|_| *pieces.choose(&mut random).unwrap()).collect();
            if let Ok(size) = text.parse::<Bytes>() {
                assert_eq!(size.to_string().parse(), Ok(size), "{text:?}");
                accepted += 1;
            }
            if let Ok(duration) = text.parse::<Duration>() {
                assert_eq!(duration.to_string().parse(), Ok(duration), "{text:?}");
                accepted += 1;
            }
        }
        assert!(accepted > 500, "{accepted}");
    }

    #[test]
    fn errors_name_their_cause() {
        for text in
            ["1ns", "1000us", "1 2s", "1h30", "30m1h", "1m1m", "1:30", "1..5s", ".s", "+1s", "ms", "1é"]
        {
            assert_eq!(text.parse::<Duration>().unwrap_err().expected, DURATION.malformed, "{text}");
        }
        for text in ["1G512M", "1.2.3G", "-1G", "0x10M", "1 2B", "1e3B", "5 MiB!", "MiB", "5iB", "NaN", " "] {
            assert_eq!(text.parse::<Bytes>().unwrap_err().expected, SIZE.malformed, "{text}");
        }
        for text in ["18446744073709551616ms", "213503982335d"] {
            assert_eq!(text.parse::<Duration>().unwrap_err().expected, DURATION.overflow, "{text}");
        }
        for text in ["18446744073709551616B", "16777216T", "16EiB"] {
            assert_eq!(text.parse::<Bytes>().unwrap_err().expected, SIZE.overflow, "{text}");
        }
        for (text, cause) in [
            ("1,5G", "with a point"),
            ("100Mbit", "in bytes"),
            ("10MB/s", "without `/s`"),
            ("1.5", "no unit"),
        ] {
            assert!(text.parse::<Bytes>().unwrap_err().to_string().contains(cause), "{text}");
        }
        assert!("5M".parse::<Duration>().unwrap_err().to_string().contains("`m` for minutes"));
        let error = toml::from_str::<std::collections::BTreeMap<String, Bytes>>("memory = 512").unwrap_err();
        assert!(error.message().starts_with("`512` has no unit"), "{error}");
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
                let prefix = ["", "", "", "00", "+", "-"].choose(&mut random).unwrap();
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
