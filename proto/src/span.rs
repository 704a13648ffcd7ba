//! Durations in words for people.

use std::fmt;

/// A number of milliseconds, displayed in the largest unit that suits it and rounded up: `0.4 s`, `12 min`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span(pub u64);

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(ms) = *self;
        match ms {
            0..9_950 => write!(f, "{:.1} s", ms.max(100) as f64 / 1e3),
            9_950..120_000 => write!(f, "{} s", ms.div_ceil(1_000)),
            120_000..7_200_000 => write!(f, "{} min", ms.div_ceil(60_000)),
            7_200_000..172_800_000 => write!(f, "{} h", ms.div_ceil(3_600_000)),
            _ => write!(f, "{} days", ms.div_ceil(86_400_000)),
        }
    }
}
