//! Logic: a service's recent lag, pauses and states, in a fixed number of points for each range of time.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::Safety;

/// The points of each range.
const POINTS: u64 = 150;

/// A range of time that ends now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum Range {
    #[default]
    #[serde(rename = "5m")]
    Minutes,
    #[serde(rename = "1h")]
    Hour,
    #[serde(rename = "24h")]
    Day,
}

impl Range {
    const ALL: [Self; 3] = [Self::Minutes, Self::Hour, Self::Day];

    const fn step_ms(self) -> u64 {
        let seconds = match self {
            Self::Minutes => 300,
            Self::Hour => 3_600,
            Self::Day => 86_400,
        };
        seconds * 1_000 / POINTS
    }
}

/// The worst values of one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Point {
    pub(crate) lag_ms: Option<u64>,
    pub(crate) pause_us: Option<u32>,
    pub(crate) safety: Safety,
}

/// The points of a range, oldest first. A step without a sample has none.
#[derive(Debug, Serialize)]
pub(crate) struct Series {
    step_ms: u64,
    points: Vec<Option<Point>>,
}

/// For each range, the steps that have a point.
#[derive(Debug, Default)]
pub(crate) struct History([VecDeque<(u64, Point)>; 3]);

impl History {
    pub(super) fn record(&mut self, now_ms: u64, point: Point) {
        for range in Range::ALL {
            let (points, step) = (&mut self.0[range as usize], now_ms / range.step_ms());
            match points.back_mut() {
                Some((last, worst)) if *last == step => {
                    worst.lag_ms = worst.lag_ms.max(point.lag_ms);
                    worst.pause_us = worst.pause_us.max(point.pause_us);
                    worst.safety = worst.safety.max(point.safety);
                }
                _ => points.push_back((step, point)),
            }
            if points.len() as u64 > POINTS {
                points.pop_front();
            }
        }
    }

    /// The points up to the newest sample.
    pub(crate) fn series(&self, range: Range) -> Series {
        let recorded = &self.0[range as usize];
        let newest = recorded.back().map_or(0, |(step, _)| *step);
        let mut points = vec![None; POINTS as usize];
        for (step, point) in recorded.iter().filter(|(step, _)| newest - step < POINTS) {
            points[(POINTS - 1 - (newest - step)) as usize] = Some(*point);
        }
        Series { step_ms: range.step_ms(), points }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Point = Point { lag_ms: Some(1_000), pause_us: Some(5_000), safety: Safety::Safe };

    #[test]
    fn a_short_outage_stays_visible_in_a_long_range_and_memory_is_bounded() {
        let mut history = History::default();
        let outage = Point { lag_ms: Some(4_000), pause_us: None, safety: Safety::FailingOver };
        for second in 0..200_000 {
            history.record(second * 1_000, if second == 190_000 { outage } else { QUIET });
        }
        let unusual = |range| -> Vec<_> {
            history.series(range).points.into_iter().filter(|point| *point != Some(QUIET)).collect()
        };
        assert_eq!(unusual(Range::Day), [Some(Point { pause_us: QUIET.pause_us, ..outage })]);
        assert_eq!(unusual(Range::Hour), []);
        assert!(history.0.iter().all(|points| points.len() as u64 == POINTS));
    }

    #[test]
    fn time_without_samples_is_a_gap() {
        let mut history = History::default();
        [0, 400_000, 406_000].into_iter().for_each(|now_ms| history.record(now_ms, QUIET));
        let points = history.series(Range::Minutes).points;
        assert_eq!(points[146..], [Some(QUIET), None, None, Some(QUIET)]);
        assert!(points[..146].iter().all(Option::is_none));
    }
}
