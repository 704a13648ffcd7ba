//! Plots the cost of snapshots: against their number under several loads, and against the interval.

use std::collections::BTreeMap;

use sustain_experiments::{Axis, Chart, Common, Row, Series, Spread, Table};

use crate::Way;

/// A plotted quantity.
struct Measure {
    file: &'static str,
    title: &'static str,
    label: &'static str,
    of: fn(&Row<'_>) -> Option<f64>,
    is_logarithmic: bool,
}

const MIB: f64 = 1_024.0;

const OF_LOADS: [Measure; 4] = [
    Measure {
        file: "pause-load",
        title: "Guest pause",
        label: "ms",
        of: |row| row.number("pause_ms"),
        is_logarithmic: true,
    },
    Measure {
        file: "time-load",
        title: "Time to take a snapshot (the paper's figure 6)",
        label: "s",
        of: |row| Some(row.number("taken_ms")? / 1e3),
        is_logarithmic: true,
    },
    Measure {
        file: "durable-load",
        title: "Time until a snapshot is on two other nodes",
        label: "s",
        of: |row| Some(row.number("durable_ms")? / 1e3),
        is_logarithmic: false,
    },
    Measure {
        file: "size-load",
        title: "Difference from the base, as it is stored (the paper's figure 7)",
        label: "MiB",
        of: |row| Some(row.number("kept_kib")? / MIB),
        is_logarithmic: false,
    },
];

const OF_INTERVALS: [Measure; 4] = [
    Measure {
        file: "pause-interval",
        title: "Guest pause",
        label: "ms",
        of: |row| row.number("pause_ms"),
        is_logarithmic: true,
    },
    Measure {
        file: "time-interval",
        title: "Time to take a snapshot (the paper's figure 8)",
        label: "s",
        of: |row| Some(row.number("taken_ms")? / 1e3),
        is_logarithmic: true,
    },
    Measure {
        file: "durable-interval",
        title: "Time until a snapshot is on two other nodes",
        label: "s",
        of: |row| Some(row.number("durable_ms")? / 1e3),
        is_logarithmic: false,
    },
    Measure {
        file: "size-interval",
        title: "New data sent per snapshot (the paper's figure 9)",
        label: "MiB",
        of: |row| Some(row.number("new_kib")? / MIB),
        is_logarithmic: true,
    },
];

const PARTS: [(&str, &str); 3] =
    [("memory", "memory_kib"), ("disk", "disk_kib"), ("device state", "devices_kib")];

/// A table and the settings that its plots share.
struct Plots<'a> {
    table: &'a Table,
    common: &'a Common,
    loads: Vec<f64>,
    /// The load at which intervals are compared.
    load: f64,
    /// The interval at which loads are compared.
    interval_s: f64,
    note: String,
}

pub(crate) fn draw(table: &Table, common: &Common) -> anyhow::Result<()> {
    let loads = table.values("load");
    let load = loads.last().copied().unwrap_or_default();
    // The interval that was measured under several loads, or else any.
    let others = table.rows().filter(|row| row.number("load") != Some(load));
    let interval_s = others.chain(table.rows()).find_map(|row| row.number("interval_s")).unwrap_or_default();
    let guests = table.notes().find(|note| note.starts_with("guests")).unwrap_or_default();
    let note = format!("{}; {guests}", table.runs());
    let plots = Plots { table, common, loads, load, interval_s, note };
    OF_LOADS.iter().try_for_each(|measure| plots.against_number(measure))?;
    plots.parts()?;
    OF_INTERVALS.iter().try_for_each(|measure| plots.against_interval(measure))?;
    plots.service_rate()
}

/// Groups values by x, and returns the spread of each group.
fn grouped(values: impl Iterator<Item = (f64, f64)>) -> Vec<(f64, Spread)> {
    let mut groups: BTreeMap<u64, Vec<f64>> = BTreeMap::new();
    for (x, value) in values {
        // x is a snapshot number or a count of seconds, so it is a non-negative integer.
        groups.entry(x as u64).or_default().push(value);
    }
    groups.into_iter().filter_map(|(x, values)| Some((x as f64, Spread::of(values)?))).collect()
}

/// One series for each method that has such values.
fn of_ways(values: impl Fn(Way) -> Vec<(f64, Spread)>) -> Vec<Series> {
    let named = [(Way::Ours, "ours"), (Way::Paper, "the paper's method")];
    let lines = named.map(|(way, name)| Series::of_spreads(name, values(way)));
    lines.into_iter().filter(|line| !line.points.is_empty()).collect()
}

/// One series for each method and each part of the state.
fn of_parts(values: impl Fn(Way, &str) -> Vec<(f64, Spread)>) -> Vec<Series> {
    let mut series = Vec::new();
    for (colour, (name, column)) in PARTS.iter().enumerate() {
        for way in Way::ALL {
            let is_dashed = way == Way::Paper;
            let name = if is_dashed { format!("{name}, the paper's method") } else { (*name).to_owned() };
            series.push(Series {
                is_dashed,
                colour: Some(colour),
                ..Series::of_spreads(&name, values(way, column))
            });
        }
    }
    series
}

fn extremes(series: &[Series]) -> impl Iterator<Item = f64> {
    series.iter().flat_map(|one| one.ranges.iter().flat_map(|(_, ranges)| [ranges.low, ranges.high]))
}

impl Plots<'_> {
    /// The snapshots of one method at one load and interval.
    fn rows(&self, way: Way, load: f64, interval_s: f64) -> impl Iterator<Item = Row<'_>> {
        self.table.rows().filter(move |row| {
            row.text("way") == way.name()
                && row.number("load") == Some(load)
                && row.number("interval_s") == Some(interval_s)
                && row.number("number") > Some(0.0)
        })
    }

    fn numbered(&self, way: Way, load: f64, of: impl Fn(&Row<'_>) -> Option<f64>) -> Vec<(f64, Spread)> {
        grouped(
            self.rows(way, load, self.interval_s).filter_map(|row| Some((row.number("number")?, of(&row)?))),
        )
    }

    /// The positions at which sustain rebased in most runs.
    fn rebases(&self) -> Vec<f64> {
        let rebased = self.numbered(Way::Ours, self.load, |row| row.number("rebased"));
        // The marker precedes the first snapshot with the new base.
        rebased
            .into_iter()
            .filter(|(_, spread)| spread.median > 0.5)
            .map(|(number, _)| number - 0.5)
            .collect()
    }

    fn save_numbered(
        &self,
        file: &str,
        title: &str,
        label: &str,
        series: Vec<Series>,
        log: bool,
    ) -> anyhow::Result<()> {
        if extremes(&series).next().is_none() {
            return Ok(());
        }
        let last = series.iter().flat_map(|one| &one.points).map(|point| point.0).fold(2.0, f64::max);
        let marks = self.rebases();
        let dashed = if marks.is_empty() { "" } else { "; vertical line: a new base" };
        let x = Axis { label: "snapshot".to_owned(), from: 0.0, to: last, is_logarithmic: false };
        let y = Axis::over(label, extremes(&series), log);
        let note = format!("{}{dashed}", self.note);
        Chart { title: title.to_owned(), x, y, series, marks, note }.save(&self.common.plot(file))
    }

    fn against_number(&self, measure: &Measure) -> anyhow::Result<()> {
        let mut series = Vec::new();
        for way in Way::ALL {
            for (colour, load) in self.loads.iter().enumerate() {
                let name =
                    if way == Way::Ours { format!("{load} messages per minute") } else { String::new() };
                let one = Series::of_spreads(&name, self.numbered(way, *load, measure.of));
                if !one.points.is_empty() {
                    series.push(Series { is_dashed: way == Way::Paper, colour: Some(colour), ..one });
                }
            }
        }
        if series.iter().any(|one| one.is_dashed) {
            let name = "dashed: the paper's method".to_owned();
            series.push(Series { name, is_dashed: true, colour: Some(0), ..Series::default() });
        }
        self.save_numbered(measure.file, measure.title, measure.label, series, measure.is_logarithmic)
    }

    /// Plots changed pages by region: at each load, and against the interval.
    fn parts(&self) -> anyhow::Result<()> {
        let title = |load: f64| format!("Pages that differ from the base, at {load} messages per minute");
        for &load in &self.loads {
            let series =
                of_parts(|way, column| self.numbered(way, load, |row| Some(row.number(column)? / MIB)));
            self.save_numbered(&format!("pages-load-{load}"), &title(load), "MiB", series, false)?;
        }
        let series = of_parts(|way, column| self.by_interval(way, |row| Some(row.number(column)? / MIB)));
        self.save_against_interval("pages-interval", &title(self.load), "MiB", series, false)
    }

    /// For each interval, the spread of its runs' medians.
    fn by_interval(&self, way: Way, of: impl Fn(&Row<'_>) -> Option<f64>) -> Vec<(f64, Spread)> {
        grouped(self.runs().into_iter().filter_map(|(interval_s, round)| {
            let of_run =
                self.rows(way, self.load, interval_s).filter(|row| row.number("round") == Some(round));
            Some((interval_s, Spread::of(of_run.filter_map(|row| of(&row)))?.median))
        }))
    }

    fn against_interval(&self, measure: &Measure) -> anyhow::Result<()> {
        let series = of_ways(|way| self.by_interval(way, measure.of));
        self.save_against_interval(measure.file, measure.title, measure.label, series, measure.is_logarithmic)
    }

    /// The intervals and rounds at the highest load.
    fn runs(&self) -> Vec<(f64, f64)> {
        let at_load = self.table.rows().filter(|row| row.number("load") == Some(self.load));
        let mut runs: Vec<_> =
            at_load.filter_map(|row| Some((row.number("interval_s")?, row.number("round")?))).collect();
        runs.sort_by(|one, other| one.partial_cmp(other).unwrap_or(std::cmp::Ordering::Equal));
        runs.dedup();
        runs
    }

    fn save_against_interval(
        &self,
        file: &str,
        title: &str,
        label: &str,
        series: Vec<Series>,
        log: bool,
    ) -> anyhow::Result<()> {
        let seconds = series.iter().flat_map(|one| &one.points).map(|point| point.0);
        let (first, last) = seconds.fold((f64::MAX, 0.0_f64), |(low, high), x| (low.min(x), high.max(x)));
        // A line needs at least two intervals.
        if first >= last {
            return Ok(());
        }
        let x = Axis {
            label: "seconds between two snapshots".to_owned(),
            from: first,
            to: last,
            is_logarithmic: true,
        };
        let y = Axis::over(label, extremes(&series), log);
        let chart =
            Chart { title: title.to_owned(), x, y, series, note: self.note.clone(), ..Chart::default() };
        chart.save(&self.common.plot(file))
    }

    /// Plots the fraction of peak throughput that snapshots cost.
    fn service_rate(&self) -> anyhow::Result<()> {
        let of = |way: Way| {
            let most = |interval_s: f64, round: f64| {
                let mut rows = self.table.rows().filter(|row| row.text("way") == way.name());
                let is_it = |row: &Row<'_>| {
                    (row.number("interval_s"), row.number("round")) == (Some(interval_s), Some(round))
                };
                rows.find_map(|row| if is_it(&row) { row.number("most_a_minute") } else { None })
            };
            let lost = self.runs().into_iter().filter(|(interval_s, _)| *interval_s > 0.0).filter_map(
                |(interval_s, round)| {
                    let share = most(interval_s, round)? / most(0.0, round)?;
                    Some((interval_s, (1.0 - share) * 100.0))
                },
            );
            grouped(lost)
        };
        let title = "Loss of peak mail throughput";
        self.save_against_interval("rate-interval", title, "%", of_ways(of), false)
    }
}
