//! SVG plots, with a marker for each median and an error bar for its confidence interval. Series
//! differ in shape as well as color, so that they are distinguishable in grayscale.

use std::ops::Range;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint};
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

use crate::statistics::Estimate;

/// Plot width in pixels, chosen so that two plots fit side by side.
const WIDTH: u32 = 416;
// Heights in pixels: of a curve plot, a row of a dot plot, the title, and a row of the legend.
const HEIGHT: u32 = 280;
const ROW: u32 = 12;
const TITLE: u32 = 22;
const LEGEND_ROW: u32 = 16;
const LEGEND_COLUMNS: usize = 3;
const FONT: (&str, u32) = ("sans-serif", 15);
const GRID: RGBColor = RGBColor(220, 220, 220);
/// A palette whose colors also differ in brightness (Okabe, Ito, "Color universal design", 2008).
const COLORS: [RGBColor; 7] = [
    RGBColor(0, 0, 0),
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawResult = Result<(), Box<dyn std::error::Error>>;

/// The title, value axis and series names of a plot.
#[derive(Clone, Copy)]
pub(super) struct Plot<'a> {
    title: &'a str,
    /// Label of the value axis.
    axis: &'a str,
    /// Whether the value axis is logarithmic. Estimates that are not positive are then omitted.
    is_logarithmic: bool,
    series: &'a [&'a str],
}

/// A named group of rows in a dot plot, with an estimate for each series.
pub(super) type Group = (String, Vec<Option<Estimate>>);
/// The points of one series, each with a positive x value.
pub(super) type Curve = Vec<(f64, Estimate)>;

impl<'a> Plot<'a> {
    /// Creates a plot with a linear value axis.
    pub(super) fn linear(title: &'a str, axis: &'a str, series: &'a [&'a str]) -> Self {
        Self {
            title,
            axis,
            is_logarithmic: false,
            series,
        }
    }

    /// Creates a plot with a logarithmic value axis.
    pub(super) fn logarithmic(title: &'a str, axis: &'a str, series: &'a [&'a str]) -> Self {
        Self {
            is_logarithmic: true,
            ..Self::linear(title, axis, series)
        }
    }

    /// Draws a dot plot with the groups stacked vertically. Returns an empty string if there are no
    /// estimates.
    pub(super) fn dots(self, groups: &[Group]) -> String {
        let mut dots = Vec::new();
        let mut names = Vec::new();
        let mut rows = 0.0;
        for (name, estimates) in groups {
            let top = rows;
            for (series, estimate) in estimates.iter().enumerate() {
                if let Some(estimate) = estimate.filter(|it| self.can_show(it)) {
                    rows += 1.0;
                    dots.push((series, rows, estimate));
                }
            }
            if rows > top {
                names.push((name, top, rows + 1.0));
                rows += 1.0;
            }
        }
        let Some(axis) = self.axis_for(dots.iter().map(|(.., it)| it)) else {
            return String::new();
        };
        self.frame(rows as u32 * ROW + 45, |area| {
            let mut chart = ChartBuilder::on(area)
                .margin_right(16)
                .x_label_area_size(40)
                .y_label_area_size(130)
                .build_cartesian_2d(axis, rows..0.0)?;
            let mut mesh = chart.configure_mesh();
            mesh.disable_y_mesh().disable_y_axis().x_desc(self.axis);
            mesh.x_label_formatter(&label).label_style(FONT);
            mesh.bold_line_style(GRID)
                .light_line_style(TRANSPARENT)
                .draw()?;
            let (left, above) = area.get_base_pixel();
            let pixel = |x: f64, y: f64| {
                let (x, y) = chart.backend_coord(&(x, y));
                (x - left, y - above)
            };
            for (series, y, it) in &dots {
                let points = [it.low, it.median, it.high].map(|x| pixel(x, *y));
                draw_marker(area, *series, points)?;
            }
            for (name, top, bottom) in &names {
                let [top, bottom] = [top, bottom].map(|y| pixel(1.0, *y).1);
                let separator = [(0, top), (WIDTH as i32 - 16, top)];
                area.draw(&PathElement::new(separator, GRID))?;
                area.draw(&Text::new(name.as_str(), (0, (top + bottom) / 2 - 5), FONT))?;
            }
            Ok(())
        })
    }

    /// Draws a curve for each series over a logarithmic x axis. The value axis also covers the
    /// curves of all `adjacent` plots, so that they share a scale.
    pub(super) fn curves(self, x_label: &str, curves: &[Curve], adjacent: &[Vec<Curve>]) -> String {
        let points = || curves.iter().flatten().filter(|(_, it)| self.can_show(it));
        let mut x_values: Vec<f64> = points().map(|(x, _)| *x).collect();
        x_values.sort_by(f64::total_cmp);
        x_values.dedup();
        let all_points = points().chain(adjacent.iter().flatten().flatten());
        let y = self.axis_for(all_points.map(|(_, it)| it));
        let (Some(y), Some(first), Some(last)) = (y, x_values.first(), x_values.last()) else {
            return String::new();
        };
        let x = Axis {
            range: first / 1.4..last * 1.4,
            is_logarithmic: true,
            ticks: x_values,
        };
        self.frame(HEIGHT - TITLE, |area| {
            let mut chart = ChartBuilder::on(area)
                .margin_top(6)
                .margin_right(16)
                .x_label_area_size(40)
                .y_label_area_size(58)
                .build_cartesian_2d(x, y)?;
            let mut mesh = chart.configure_mesh();
            mesh.disable_x_mesh().x_desc(x_label).y_desc(self.axis);
            mesh.x_label_formatter(&label)
                .y_label_formatter(&label)
                .label_style(FONT);
            mesh.bold_line_style(GRID)
                .light_line_style(TRANSPARENT)
                .draw()?;
            let (left, above) = area.get_base_pixel();
            for (series, curve) in curves.iter().enumerate() {
                // Offset the series slightly, so that their error bars do not overlap.
                let x_offset = 4 * series as i32 - 2 * (curves.len() as i32 - 1);
                let pixel = |x: f64, y: f64| {
                    let (x, y) = chart.backend_coord(&(x, y));
                    (x - left + x_offset, y - above)
                };
                let curve = || curve.iter().filter(|(_, it)| self.can_show(it));
                let medians: Vec<_> = curve().map(|(x, it)| pixel(*x, it.median)).collect();
                area.draw(&PathElement::new(medians, color(series)))?;
                for (x, it) in curve() {
                    let points = [it.low, it.median, it.high].map(|y| pixel(*x, y));
                    draw_marker(area, series, points)?;
                }
            }
            Ok(())
        })
    }

    fn can_show(self, estimate: &Estimate) -> bool {
        !self.is_logarithmic || estimate.low > 0.0
    }

    /// Draws the title and legend, and calls `draw` with the area of `height` pixels below them.
    fn frame(self, height: u32, draw: impl FnOnce(&Area<'_>) -> DrawResult) -> String {
        // A single series needs no legend.
        let has_legend = self.series.len() > 1;
        let series = if has_legend { self.series } else { &[] };
        let header_height = TITLE + LEGEND_ROW * series.len().div_ceil(LEGEND_COLUMNS) as u32;
        let mut svg = String::new();
        let result: DrawResult = (|| {
            let size = (WIDTH, header_height + height);
            let canvas = SVGBackend::with_string(&mut svg, size).into_drawing_area();
            let bold = ("sans-serif", 16, FontStyle::Bold).into_font();
            canvas.draw(&Text::new(self.title, (0, 3), bold))?;
            for (index, name) in series.iter().enumerate() {
                let x = (index % LEGEND_COLUMNS * 130) as i32 + 8;
                let y = (TITLE + (index / LEGEND_COLUMNS) as u32 * LEGEND_ROW) as i32 + 6;
                draw_marker(&canvas, index, [(x, y); 3])?;
                canvas.draw(&Text::new(*name, (x + 10, y - 5), FONT))?;
            }
            draw(&canvas.split_vertically(header_height).1)?;
            Ok(canvas.present()?)
        })();
        result.expect("drawing to a string cannot fail");
        svg
    }

    /// Returns an axis that covers all `estimates`. A linear axis also includes zero.
    fn axis_for<'e>(self, estimates: impl Iterator<Item = &'e Estimate>) -> Option<Axis> {
        let shown: Vec<_> = estimates.filter(|it| self.can_show(it)).collect();
        let low = shown.iter().map(|it| it.low).min_by(f64::total_cmp)?;
        let high = shown.iter().map(|it| it.high).max_by(f64::total_cmp)?;
        let is_logarithmic = self.is_logarithmic;
        let (range, ticks) = if is_logarithmic {
            let range = low / 1.15..high * 1.15;
            let steps: &[f64] = match range.end / range.start {
                ..7.0 => &[1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0],
                ..200.0 => &[1.0, 2.0, 5.0],
                _ => &[1.0],
            };
            let powers = (-9..12).map(|power| 10_f64.powi(power));
            let ticks = powers.flat_map(|power| steps.iter().map(move |step| step * power));
            let ticks = ticks.filter(|tick| range.contains(tick)).collect();
            (range, ticks)
        } else {
            let margin = 0.05 * (high.max(0.0) - low.min(0.0)).max(1e-3);
            let range = low.min(0.0) - margin..high.max(0.0) + margin;
            (
                range.clone(),
                RangedCoordf64::from(range).key_points(7_usize),
            )
        };
        Some(Axis {
            range,
            is_logarithmic,
            ticks,
        })
    }
}

/// A linear or logarithmic axis with explicit tick positions.
struct Axis {
    range: Range<f64>,
    is_logarithmic: bool,
    ticks: Vec<f64>,
}

impl Ranged for Axis {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (first, last): (i32, i32)) -> i32 {
        let scale = |it: f64| if self.is_logarithmic { it.ln() } else { it };
        let [start, end, value] = [self.range.start, self.range.end, *value].map(scale);
        first + ((value - start) / (end - start) * f64::from(last - first)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        self.ticks.clone()
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

/// Formats a tick label, rounding away floating-point error.
fn label(value: &f64) -> String {
    ((value * 1e6).round() / 1e6 + 0.0).to_string()
}

fn color(series: usize) -> RGBColor {
    COLORS[series % COLORS.len()]
}

/// Draws an error bar from `low` to `high`, and the series' marker (circle, square, triangle or
/// cross) at `center`.
fn draw_marker(area: &Area<'_>, series: usize, [low, center, high]: [(i32, i32); 3]) -> DrawResult {
    let (filled, hollow) = (color(series).filled(), color(series).stroke_width(2));
    let square = [(center.0 - 4, center.1 - 4), (center.0 + 4, center.1 + 4)];
    area.draw(&PathElement::new([low, high], color(series)))?;
    match series % COLORS.len() {
        0 => area.draw(&Circle::new(center, 4, filled))?,
        1 => area.draw(&Rectangle::new(square, filled))?,
        2 => area.draw(&TriangleMarker::new(center, 6, filled))?,
        3 => area.draw(&Cross::new(center, 4, hollow))?,
        4 => area.draw(&Circle::new(center, 4, hollow))?,
        5 => area.draw(&Rectangle::new(square, hollow))?,
        _ => area.draw(&Cross::new(center, 6, color(series)))?,
    }
    Ok(())
}
