//! A line chart: some series over one axis, with a legend, as an SVG and a PNG that can be read at half their size.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, anyhow};
use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

use crate::programs::run;
use crate::spread::Spread;

/// Of the picture, in pixels.
const SIZE: (u32, u32) = (1_000, 620);
const TITLE_PX: u32 = 28;
const TEXT_PX: u32 = 22;
const MARGIN_PX: u32 = 16;
/// Half of the last number below the axis stands beyond its end.
const RIGHT_PX: u32 = 40;
/// Fine lines between two numbers of an axis.
const FINE_LINES: usize = 1;
/// Room for the labels of the axes.
const LABELS_PX: u32 = 76;
const LINE_PX: u32 = 3;
const DOT_PX: u32 = 5;
/// A line of more points than these has no dots: they would hide it.
const DOTS_MAX: usize = 60;
const DASH_PX: u32 = 9;
const NOTE_PX: u32 = 17;
/// The legend stands between title and lines, in columns.
const LEGEND_COLUMNS: usize = 2;
const LEGEND_ROW_PX: i32 = 30;
const LEGEND_LINE_PX: i32 = 28;

/// Told apart by people who see no difference between red and green, too: the colours of Okabe and Ito, 2008.
const COLOURS: [RGBColor; 6] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
];

/// What an axis says, and where it ends.
#[derive(Debug, Clone, Default)]
pub struct Axis {
    /// What it shows, and in which unit.
    pub label: String,
    /// Its first value.
    pub from: f64,
    /// Its last value.
    pub to: f64,
    /// Whether equal steps are equal factors. The first value is above 0 then.
    pub is_logarithmic: bool,
}

impl Axis {
    /// An axis on which all of these values have a place, and 0; or from a power of ten to another.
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
    /// What it is. Without a name it is not in the legend.
    pub name: String,
    /// Its points, from left to right.
    pub points: Vec<(f64, f64)>,
    /// How far the values reach at some places.
    pub reach: Vec<(f64, Spread)>,
    /// Whether its line is dashed.
    pub is_dashed: bool,
    /// The number of its colour; of none, those of the series take turns.
    pub colour: Option<usize>,
}

impl Series {
    /// A line through the medians, which shows how far the values reach.
    #[must_use]
    pub fn of_spreads(name: &str, reach: Vec<(f64, Spread)>) -> Self {
        let points = reach.iter().map(|(x, spread)| (*x, spread.median)).collect();
        Self { name: name.to_owned(), points, reach, ..Self::default() }
    }
}

/// A chart.
#[derive(Debug, Clone, Default)]
pub struct Chart {
    /// What it shows.
    pub title: String,
    /// From left to right.
    pub x: Axis,
    /// From the bottom to the top.
    pub y: Axis,
    /// With at most six colours.
    pub series: Vec<Series>,
    /// Places along the x axis at which something happened.
    pub marks: Vec<f64>,
    /// What is said below it in small letters.
    pub note: String,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

impl Chart {
    /// Draws it into a file.
    ///
    /// # Errors
    /// If an axis has no length, there are more series than colours, or the file can't be written.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        for axis in [&self.x, &self.y] {
            let is_proper = axis.from < axis.to && (!axis.is_logarithmic || axis.from > 0.0);
            anyhow::ensure!(is_proper, "the axis of {} has no length", axis.label);
        }
        let colours = (0..self.series.len()).map(|place| self.series[place].colour.unwrap_or(place));
        anyhow::ensure!(colours.max() < Some(COLOURS.len()), "more series than colours");
        let area = SVGBackend::new(path, SIZE).into_drawing_area();
        self.draw(&area).map_err(|error| anyhow!("can't draw {}: {error}", path.display()))
    }

    /// Draws it into a file, and the same as a PNG beside it.
    ///
    /// # Errors
    /// As [`Chart::save`], or if `rsvg-convert` fails.
    pub fn save_both(&self, path: &Path) -> anyhow::Result<()> {
        self.save(path)?;
        let mut convert = Command::new("rsvg-convert");
        run(convert.arg("--output").arg(path.with_extension("png")).arg(path))
            .context("Debian's package librsvg2-bin makes PNGs")?;
        Ok(())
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
        // The last numbers before a power of ten would touch each other.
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
            let bar = |(x, reach): &(f64, Spread)| {
                let ends = [(*x, reach.low.max(self.y.from)), (*x, reach.high.min(self.y.to))];
                PathElement::new(ends, colour.stroke_width(1))
            };
            chart.draw_series(series.reach.iter().map(bar))?;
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
            // A dashed line is two dashes here.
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
