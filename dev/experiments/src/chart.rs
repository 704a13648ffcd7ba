//! Line charts with a legend, as SVG files that are legible at half size.

use std::path::Path;

use anyhow::anyhow;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::spread::Spread;

/// The image size in pixels.
const SIZE: (u32, u32) = (1_000, 620);
const TITLE_PX: u32 = 28;
const TEXT_PX: u32 = 22;
const MARGIN_PX: u32 = 16;
/// The last label on the x axis extends beyond the axis by half its width.
const RIGHT_PX: u32 = 40;
/// Minor grid lines between two labels.
const FINE_LINES: usize = 1;
/// Space for the axis labels.
const LABELS_PX: u32 = 76;
const LINE_PX: u32 = 3;
const DOT_PX: u32 = 5;
/// A line with more points is drawn without dots, which would hide it.
const DOTS_MAX: usize = 60;
const DASH_PX: u32 = 9;
const NOTE_PX: u32 = 17;
/// The legend is laid out in columns between the title and the plot.
const LEGEND_COLUMNS: usize = 2;
const LEGEND_ROW_PX: i32 = 30;
const LEGEND_LINE_PX: i32 = 28;

/// The palette of Okabe and Ito (2008), which readers with red-green colour blindness can distinguish.
const COLOURS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
];

/// The label and range of an axis.
#[derive(Debug, Clone, Default)]
pub struct Axis {
    /// The quantity and its unit.
    pub label: String,
    /// The lower bound.
    pub from: f64,
    /// The upper bound.
    pub to: f64,
    /// Whether the scale is logarithmic. If so, the lower bound must be positive.
    pub is_logarithmic: bool,
}

impl Axis {
    /// An axis that covers these values. A linear one includes 0, and a logarithmic one ends at powers of ten.
    #[must_use]
    pub fn over(label: &str, values: impl IntoIterator<Item = f64>, is_logarithmic: bool) -> Self {
        let values: Vec<f64> = values.into_iter().filter(|value| !is_logarithmic || *value > 0.0).collect();
        let high = values.iter().copied().reduce(f64::max).unwrap_or(1.0).max(f64::MIN_POSITIVE);
        let power = |value: f64| 10_f64.powi(value as i32);
        let (from, to) = if is_logarithmic {
            let low = values.iter().copied().reduce(f64::min).unwrap_or(high);
            let first = low.log10().floor();
            (power(first), power(high.log10().ceil().max(first + 1.0)))
        } else {
            let step = power(high.log10().floor()) / 2.0;
            let low = values.iter().copied().fold(0.0, f64::min);
            ((low / step).floor() * step, (high / step + 0.1).ceil() * step)
        };
        Self { label: label.to_owned(), from, to, is_logarithmic }
    }
}

/// One line of a chart.
#[derive(Debug, Clone, Default)]
pub struct Series {
    /// The name in the legend. An unnamed series is not listed.
    pub name: String,
    /// Its points, from left to right.
    pub points: Vec<(f64, f64)>,
    /// The error bars.
    pub ranges: Vec<(f64, Spread)>,
    /// Whether its line is dashed.
    pub is_dashed: bool,
    /// The index of its colour. By default the series' position selects one.
    pub colour: Option<usize>,
}

impl Series {
    /// A line through the medians, with error bars.
    #[must_use]
    pub fn of_spreads(name: &str, ranges: Vec<(f64, Spread)>) -> Self {
        let points = ranges.iter().map(|(x, spread)| (*x, spread.median)).collect();
        Self { name: name.to_owned(), points, ranges, ..Self::default() }
    }
}

/// A chart.
#[derive(Debug, Clone, Default)]
pub struct Chart {
    /// The title.
    pub title: String,
    /// The horizontal axis.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// The lines, in at most six colours.
    pub series: Vec<Series>,
    /// Positions on the x axis that get a vertical marker.
    pub marks: Vec<f64>,
    /// A footnote in small print.
    pub note: String,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

impl Chart {
    /// Writes an SVG file.
    ///
    /// # Errors
    /// If an axis is empty, there are more series than colours, or the file cannot be written.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        for axis in [&self.x, &self.y] {
            let is_proper = axis.from < axis.to && (!axis.is_logarithmic || axis.from > 0.0);
            anyhow::ensure!(is_proper, "the axis of {} is empty", axis.label);
        }
        let colours = (0..self.series.len()).map(|place| self.series[place].colour.unwrap_or(place));
        anyhow::ensure!(colours.max() < Some(COLOURS.len()), "more series than colours");
        let area = SVGBackend::new(path, SIZE).into_drawing_area();
        self.draw(&area).map_err(|error| anyhow!("cannot draw {}: {error}", path.display()))
    }

    fn draw(&self, area: &Area<'_>) -> anyhow::Result<()> {
        area.fill(&WHITE)?;
        let area = area.titled(&self.title, ("sans-serif", TITLE_PX))?;
        let rows = self.legend().count().div_ceil(LEGEND_COLUMNS) as i32;
        let (legend, area) = area.split_vertically(rows * LEGEND_ROW_PX);
        self.draw_legend(&legend)?;
        let height = area.dim_in_pixel().1 as i32;
        let note_height = if self.note.is_empty() { 0 } else { LEGEND_ROW_PX };
        let (area, note) = area.split_vertically(height - note_height);
        note.draw(&Text::new(self.note.as_str(), (MARGIN_PX as i32, 0), ("sans-serif", NOTE_PX)))?;
        let (x, y) = (self.x.from..self.x.to, self.y.from..self.y.to);
        match (self.x.is_logarithmic, self.y.is_logarithmic) {
            (false, false) => self.draw_on(&area, x, y),
            (true, false) => self.draw_on(&area, x.log_scale(), y),
            (false, true) => self.draw_on(&area, x, y.log_scale()),
            (true, true) => self.draw_on(&area, x.log_scale(), y.log_scale()),
        }
    }

    /// The series with their colours.
    fn coloured(&self) -> impl Iterator<Item = (&Series, RGBColor)> {
        let colour = |place: usize| COLOURS.get(place).copied().unwrap_or(BLACK);
        self.series.iter().enumerate().map(move |(place, one)| (one, colour(one.colour.unwrap_or(place))))
    }

    fn legend(&self) -> impl Iterator<Item = (&Series, RGBColor)> {
        self.coloured().filter(|(series, _)| !series.name.is_empty())
    }

    fn draw_on<X, Y>(&self, area: &Area<'_>, x: X, y: Y) -> anyhow::Result<()>
    where
        X: AsRangedCoord<Value = f64>,
        Y: AsRangedCoord<Value = f64>,
        X::CoordDescType: ValueFormatter<f64>,
        Y::CoordDescType: ValueFormatter<f64>,
    {
        let mut builder = ChartBuilder::on(area);
        let builder = builder.margin(MARGIN_PX).margin_right(RIGHT_PX);
        let labels = builder.x_label_area_size(LABELS_PX).y_label_area_size(LABELS_PX + MARGIN_PX);
        let mut chart = labels.build_cartesian_2d(x, y)?;
        let mut mesh = chart.configure_mesh();
        let number = |value: &f64| format!("{}", (value * 1e6).round() / 1e6);
        // The labels just below a power of ten would overlap.
        let sparse = |value: &f64| {
            let text = number(value);
            let is_crowded = text.trim_start_matches(['0', '.']).starts_with(['7', '8', '9']);
            if self.x.is_logarithmic && is_crowded { String::new() } else { text }
        };
        mesh.x_max_light_lines(FINE_LINES).y_max_light_lines(FINE_LINES);
        mesh.x_desc(self.x.label.as_str()).y_desc(self.y.label.as_str());
        mesh.x_label_formatter(&sparse).y_label_formatter(&number);
        mesh.label_style(("sans-serif", TEXT_PX)).axis_desc_style(("sans-serif", TEXT_PX)).draw()?;
        for at in &self.marks {
            let line = [(*at, self.y.from), (*at, self.y.to)];
            chart.draw_series(DashedLineSeries::new(line, DASH_PX, DASH_PX, BLACK.stroke_width(1)))?;
        }
        for (series, colour) in self.coloured() {
            let line = colour.stroke_width(LINE_PX);
            let dots = if series.points.len() > DOTS_MAX { &[][..] } else { &series.points[..] };
            if series.is_dashed {
                chart.draw_series(DashedLineSeries::new(series.points.clone(), DASH_PX, DASH_PX, line))?;
                chart.draw_series(dots.iter().map(|at| Circle::new(*at, DOT_PX, WHITE.filled())))?;
                chart.draw_series(dots.iter().map(|at| Circle::new(*at, DOT_PX, line)))?;
            } else {
                chart.draw_series(LineSeries::new(series.points.iter().copied(), line))?;
                chart.draw_series(dots.iter().map(|at| Circle::new(*at, DOT_PX, colour.filled())))?;
            }
            let bar = |(x, ranges): &(f64, Spread)| {
                let ends = [(*x, ranges.low.max(self.y.from)), (*x, ranges.high.min(self.y.to))];
                PathElement::new(ends, colour.stroke_width(1))
            };
            chart.draw_series(series.ranges.iter().map(bar))?;
        }
        area.present()?;
        Ok(())
    }

    fn draw_legend(&self, area: &Area<'_>) -> anyhow::Result<()> {
        let columns = area.split_evenly((1, LEGEND_COLUMNS));
        let left = (LABELS_PX + 2 * MARGIN_PX) as i32;
        for (number, (series, colour)) in self.legend().enumerate() {
            let Some(column) = columns.get(number % LEGEND_COLUMNS) else { continue };
            let y = (number / LEGEND_COLUMNS) as i32 * LEGEND_ROW_PX + LEGEND_ROW_PX / 2;
            // The legend shows a dashed line as two dashes.
            let gap = if series.is_dashed { DASH_PX as i32 } else { 0 };
            let middle = left + LEGEND_LINE_PX / 2;
            for ends in [(left, middle - gap / 2), (middle + gap / 2, left + LEGEND_LINE_PX)] {
                column.draw(&PathElement::new([(ends.0, y), (ends.1, y)], colour.stroke_width(LINE_PX)))?;
            }
            let at = (left + LEGEND_LINE_PX + 8, y - TEXT_PX as i32 / 2);
            column.draw(&Text::new(series.name.as_str(), at, ("sans-serif", TEXT_PX)))?;
        }
        Ok(())
    }
}
