//! Renders a run as a message sequence chart, with one lane for the leader and one per station.
//! Time runs downward.
//!
//! ```text
//!    station 0         leader          station 1
//!       |                 |                |
//!      [#] c7             |                |         a transaction at snapshot c7 ...
//!      [#]--commit------->|                |
//!      [#]                * c8             |         logged
//!      [#]<----------reply|---delta------->|
//!    c8 |                 |     x---fetch--|         lost in flight
//! ```
//!
//! Source of the notation: ITU-T Z.120, Message Sequence Chart.

mod draw;
mod html;
mod layout;
mod svg;

use std::fmt::Write as _;

use crate::recorded_run::RecordedRun;
use draw::draw;
use layout::Layout;
use svg::{Canvas, escape, wrap};

/// The style sheet of the SVG and HTML output. Colors are CSS variables, so that a page can
/// override them.
const STYLE: &str = include_str!("chart.css");

impl RecordedRun {
    /// Renders the chart as an SVG document.
    #[must_use]
    pub fn svg(&self) -> String {
        let layout = self.layout();
        let mut canvas = Canvas::default();
        draw(self, &layout, &mut canvas);
        let banner_height = self.draw_violation(&layout, &mut canvas);
        let (width, height) = (layout.width, layout.bottom + banner_height + 30.0);
        let title = escape(&self.title());
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"chart\" \
             viewBox=\"0 0 {width:.0} {height:.0}\" width=\"{width:.0}\" height=\"{height:.0}\">\n\
             <style>\n{STYLE}</style>\n\
             <rect class=\"paper\" width=\"100%\" height=\"100%\"/>\n\
             <text class=\"title\" x=\"24\" y=\"32\">{title}</text>\n"
        );
        if self.skipped > 0 {
            let skipped = self.skipped;
            // Writing to a string cannot fail.
            let _ = writeln!(
                svg,
                "<text class=\"muted\" x=\"24\" y=\"50\">{skipped} earlier events are not shown</text>"
            );
        }
        svg.push_str(&canvas.finish());
        svg.push_str("</svg>\n");
        svg
    }

    /// Renders the chart as a self-contained HTML page.
    #[must_use]
    pub fn html(&self) -> String {
        html::page(&self.title(), &self.svg())
    }

    /// Renders the events as text, followed by the violation if there is one.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text: String = self.lines().map(|line| line + "\n").collect();
        if let Some(failure) = &self.report.failure {
            let _ = writeln!(text, "VIOLATION {failure}");
        }
        text
    }

    fn layout(&self) -> Layout {
        let stations = (0..self.report.stations).filter(|at| self.report.mask.has_station(*at));
        Layout::new(&self.entries, stations)
    }

    fn title(&self) -> String {
        let (report, stats) = (&self.report, &self.report.stats);
        format!(
            "Plurix simulation, seed {}{}: {} events, {:.3} ms, {} commits, {} faults",
            report.seed,
            report.mask,
            stats.events,
            report.virtual_ns as f64 / 1e6,
            stats.commits,
            stats.faults
        )
    }

    /// Draws the violation below the chart and returns the height that it occupies.
    fn draw_violation(&self, layout: &Layout, canvas: &mut Canvas) -> f64 {
        let Some(failure) = &self.report.failure else {
            return 0.0;
        };
        let banner_width = layout.width - 48.0;
        let text = format!("VIOLATION  {failure}");
        let lines = wrap(&text, banner_width - 40.0);
        let height = 16.0 * lines.len() as f64 + 18.0;
        let top = layout.bottom + 8.0;
        let labels = &mut canvas.labels;
        labels.group("violation", &text, |labels| {
            labels.rectangle("banner", [24.0, top], [banner_width, height]);
            for (index, line) in lines.iter().enumerate() {
                let y = top + 20.0 + 16.0 * index as f64;
                labels.text("alarm", [40.0, y], line);
            }
        });
        height + 8.0
    }
}

#[cfg(test)]
mod tests {
    use crate::{Options, record};

    #[test]
    fn chart_is_well_formed_and_complete() {
        let mut options = Options::default();
        options.mask.until_event = Some(2000);
        let run = record(7, &options, 500, false);
        let svg = run.svg();
        for tag in ["g", "text", "title", "svg", "style"] {
            let opened =
                svg.matches(&format!("<{tag}>")).count() + svg.matches(&format!("<{tag} ")).count();
            assert_eq!(opened, svg.matches(&format!("</{tag}>")).count(), "{tag}");
        }
        assert!(!svg.contains("NaN") && !svg.contains("inf"));
        assert!(run.html().contains(svg.trim_start()));
        assert_eq!(run.text().lines().count(), 500);
    }
}
