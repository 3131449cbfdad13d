//! Renders a timeline as an SVG chart.
//!
//! ```text
//!  title
//!               0 s       1 s       2 s       3 s
//!   commits/s   ▂▄▆▇▇▁▇▇▇▇▇▇▇▁▁▇▇▇▇▇▇▇▇
//!     program   setup │work                │finish      spans, with details in tooltips
//!  page server   term 1    ✕▓ term 2
//!                  ░░checkpoint░░                       operations reported by the process
//!   station 1   i1    ✕▓ i3
//! ```

use plurix_launcher::MemberId;
use serde_json::Value;

use super::layout::{format_tick, rows, tick_interval};
use super::model::{Kind, Lane, Span, Timeline, Track};
use crate::timestamp::Timestamp;
use crate::units::{format_count, format_duration};

/// Width of a standalone SVG file, in pixels.
pub(super) const WIDTH: f64 = 1200.0;
/// Left margin in pixels, which holds the lane labels.
pub(super) const LEFT: f64 = 110.0;
const RIGHT: f64 = 24.0;
/// Top margin in pixels, which holds the title and the time axis.
const TOP: f64 = 86.0;
const CHART_HEIGHT: f64 = 64.0;
const LANE_HEIGHT: f64 = 24.0;
const ROW_HEIGHT: f64 = 15.0;
const GAP: f64 = 9.0;
const LEGEND_HEIGHT: f64 = 34.0;
/// Minimum width of a bar in pixels, so that short spans stay visible.
const MIN_BAR_WIDTH: f64 = 1.5;
/// Approximate width of a character, in pixels.
const CHAR_WIDTH: f64 = 6.4;
/// Minimum distance between two axis labels, in pixels.
const TICK_SPACING: f64 = 80.0;
/// The CSS classes of bars, with their meanings.
const CLUSTER_LEGEND: [(&str, &str); 6] = [
    ("leader", "page server running"),
    ("running", "station running"),
    ("recovery", "recovering"),
    ("start", "starting"),
    ("replay", "replaying the log"),
    ("operation", "other operation"),
];
const JOB_LEGEND: [(&str, &str); 4] = [
    ("running", "run"),
    ("operation", "process"),
    ("leader", "checkpoint"),
    ("recovery", "repeated work"),
];
const CSS: &str = include_str!("svg.css");

/// Renders `timeline` as an SVG document that is `width` pixels wide.
pub(super) fn render(timeline: &Timeline, width: f64) -> String {
    let mut renderer = Renderer {
        timeline,
        width,
        y: TOP,
        bars: String::new(),
        marks: String::new(),
        labels: String::new(),
    };
    renderer.rate_chart();
    for (lane, track) in &timeline.tracks {
        renderer.lane(*lane, track);
    }
    renderer.finish()
}

struct Renderer<'a> {
    timeline: &'a Timeline,
    width: f64,
    /// Vertical position of the next lane.
    y: f64,
    bars: String,
    marks: String,
    labels: String,
}

impl Renderer<'_> {
    fn plot_width(&self) -> f64 {
        self.width - LEFT - RIGHT
    }

    /// Returns the horizontal position of the time `at`, in pixels.
    fn x(&self, at: Timestamp) -> f64 {
        let total = self.timeline.duration().as_secs_f64().max(1e-9);
        let fraction = at.since(self.timeline.begin).as_secs_f64() / total;
        LEFT + fraction.min(1.0) * self.plot_width()
    }

    /// Draws the commit rate as an area chart.
    fn rate_chart(&mut self) {
        let (length, rates) = self.timeline.rates((self.plot_width() / 3.0) as u32);
        let max_rate = rates.iter().map(|(_, rate)| *rate).fold(0.0, f64::max);
        if max_rate <= 0.0 {
            return;
        }
        let bottom = self.y + CHART_HEIGHT;
        let height = |rate: f64| bottom - (CHART_HEIGHT - 4.0) * rate / max_rate;
        let mut line = String::new();
        for (at, rate) in &rates {
            let from = self.x(*at);
            let to = self.x(at.after(length));
            let y = height(*rate);
            let step = if line.is_empty() { 'M' } else { 'L' };
            line += &format!("{step}{from:.1} {y:.1}H{to:.1}");
        }
        let from = self.x(rates[0].0);
        let to = self.x(rates[rates.len() - 1].0.after(length));
        self.bars += &format!(
            "<path class=\"area\" d=\"{line}V{bottom:.1}H{from:.1}Z\"/>\
                 <path class=\"line\" d=\"{line}\"/>\
                 <path class=\"grid\" d=\"M{from:.1} {bottom:.1}H{to:.1}\"/>"
        );
        self.lane_label("commits/s", "name", self.y + CHART_HEIGHT / 2.0);
        let max_rate = format!("up to {}", format_count(max_rate));
        self.lane_label(&max_rate, "small", self.y + CHART_HEIGHT / 2.0 + 14.0);
        self.y = bottom + 2.0 * GAP;
    }

    fn lane_label(&mut self, text: &str, class: &str, y: f64) {
        let x = LEFT - 10.0;
        let text = escape(text);
        self.labels += &format!("<text class=\"{class}\" x=\"{x}\" y=\"{y:.1}\">{text}</text>");
    }

    /// Draws one lane below the previous: its lifecycle, rows of operations, and marks.
    fn lane(&mut self, lane: Lane, track: &Track) {
        let (lifecycle, reported) = rows(track, self.timeline.end);
        let top = self.y;
        let right = self.width - RIGHT;
        self.bars += &format!(
            "<rect class=\"band\" x=\"{LEFT}\" y=\"{top:.1}\" width=\"{:.1}\" \
                 height=\"{LANE_HEIGHT}\"/>",
            right - LEFT
        );
        self.lane_label(&lane.name(), "name", top + LANE_HEIGHT / 2.0 + 4.0);
        for span in lifecycle {
            self.bar(lane, span, top, LANE_HEIGHT);
        }
        self.y += LANE_HEIGHT;
        for row in reported {
            let y = self.y + 2.0;
            for span in row {
                self.bar(lane, span, y, ROW_HEIGHT - 2.0);
            }
            self.y += ROW_HEIGHT;
        }
        for mark in &track.marks {
            self.mark(lane, mark, top);
        }
        self.y += GAP;
    }

    /// Draws `span` as a bar at the vertical position `y`, with its name if that fits.
    fn bar(&mut self, lane: Lane, span: &Span, y: f64, height: f64) {
        let end = span.end.unwrap_or(self.timeline.end);
        let from = self.x(span.begin);
        let to = self.x(end);
        let bar_width = (to - from).max(MIN_BAR_WIDTH);
        let class = match (span.kind, lane) {
            (Kind::Running, Lane::Member(MemberId::Server(_)) | Lane::Checkpoints) => "leader",
            (Kind::Reported, _) if span.name == "replay" => "replay",
            (kind, _) => kind.name(),
        };
        let duration = format_duration(end.since(span.begin));
        let title = self.tooltip(lane, span, &format!(", {duration}"));
        self.bars += &format!(
            "<g><title>{title}</title><rect class=\"{class}\" x=\"{from:.1}\" y=\"{y:.1}\" \
                 width=\"{bar_width:.1}\" height=\"{height}\" rx=\"2\"/>"
        );
        if bar_width > CHAR_WIDTH * span.name.chars().count() as f64 + 8.0 {
            let x = from + bar_width / 2.0;
            let y = y + height / 2.0 + 4.0;
            let name = escape(&span.name);
            self.bars += &format!("<text class=\"in\" x=\"{x:.1}\" y=\"{y:.1}\">{name}</text>");
        }
        self.bars.push_str("</g>\n");
    }

    /// Draws a cross for a kill or a failure, or else a triangle, in the lane that starts at `top`.
    fn mark(&mut self, lane: Lane, mark: &Span, top: f64) {
        let title = self.tooltip(lane, mark, "");
        let x = self.x(mark.begin);
        let y = top + LANE_HEIGHT / 2.0;
        let shape = match mark.kind {
            Kind::Kill => {
                // A kill is drawn as a vertical line down to the bottom of the last lane. That
                // coordinate is not known yet, so use a placeholder.
                self.bars += &format!(
                    "<path class=\"kill-line\" d=\"M{x:.1} {TOP}V{BOTTOM_PLACEHOLDER}\"/>\n"
                );
                cross("x", x, y, 4.5)
            }
            Kind::Failure => cross("failure", x, y, 3.5),
            _ => {
                let class = mark.kind.name();
                let x = x - 4.0;
                let y = top - 1.0;
                format!("<path class=\"{class}\" d=\"M{x:.1} {y:.1}h8l-4 7z\"/>")
            }
        };
        self.marks += &format!(
            "<g><title>{title}</title><circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"8\" \
                 fill=\"none\" pointer-events=\"all\"/>{shape}</g>\n"
        );
    }

    /// Returns the escaped tooltip text of an event.
    fn tooltip(&self, lane: Lane, span: &Span, suffix: &str) -> String {
        let at = span.begin.since(self.timeline.begin).as_secs_f64();
        let title = format!("{}: {}{suffix}", lane.name(), span.name);
        let mut lines = vec![title, format!("at {at:.4} s")];
        let details = span.details.as_object().into_iter().flatten();
        lines.extend(details.map(|(name, value)| match value {
            Value::String(text) => format!("{name}: {text}"),
            other => format!("{name}: {other}"),
        }));
        escape(&lines.join("\n"))
    }

    /// Returns the labels of the time axis, with grid lines down to `bottom`.
    fn time_axis(&self, bottom: f64) -> String {
        let total = self.timeline.duration();
        let step = tick_interval(total, (self.plot_width() / TICK_SPACING) as u32);
        let mut out = String::new();
        let mut at = std::time::Duration::ZERO;
        while at <= total {
            let x = self.x(self.timeline.begin.after(at));
            let text = format_tick(at, step);
            let top = TOP - 6.0;
            out += &format!(
                "<path class=\"grid\" d=\"M{x:.1} {top}V{bottom:.1}\"/>\
                     <text class=\"tick\" x=\"{x:.1}\" y=\"{:.1}\">{text}</text>\n",
                top - 5.0
            );
            at += step;
        }
        out
    }

    /// Returns the legend of the colors and the kill mark, with its baseline at `y`.
    fn legend(&self, y: f64) -> String {
        let mut out = String::new();
        let mut x = LEFT;
        let (classes, failure) = if self.timeline.tracks.contains_key(&Lane::Job) {
            (&JOB_LEGEND[..], "failure")
        } else {
            (&CLUSTER_LEGEND[..], "kill -9")
        };
        for (class, text) in classes {
            out += &format!(
                "<rect class=\"{class}\" x=\"{x:.1}\" y=\"{:.1}\" width=\"12\" height=\"10\" \
                     rx=\"2\"/><text class=\"legend\" x=\"{:.1}\" y=\"{y:.1}\">{text}</text>",
                y - 9.0,
                x + 17.0
            );
            x += 17.0 + 5.6 * text.len() as f64 + 20.0;
        }
        out.push_str(&cross("x", x + 5.0, y - 4.0, 4.5));
        let x = x + 15.0;
        out + &format!("<text class=\"legend\" x=\"{x:.1}\" y=\"{y:.1}\">{failure}</text>")
    }

    /// Adds the title, the axis and the legend to the lanes, and returns the whole document.
    fn finish(self) -> String {
        let width = self.width;
        let bottom = self.y;
        let height = bottom + LEGEND_HEIGHT;
        let axis = self.time_axis(bottom - GAP);
        let legend = self.legend(bottom + 16.0);
        let title = escape(&self.timeline.title);
        let (title, sub) = title.split_once(": ").unwrap_or((&title, ""));
        let last_lane_end = format!("{:.1}", bottom - GAP);
        let bars = self.bars.replace(BOTTOM_PLACEHOLDER, &last_lane_end);
        let marks = self.marks;
        let labels = self.labels;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"tl\" viewBox=\"0 0 {width} \
             {height:.0}\" width=\"{width}\" height=\"{height:.0}\">\n<style>\n{CSS}</style>\n\
             <rect class=\"background\" width=\"100%\" height=\"100%\"/>\n\
             <g class=\"fixed\"><text class=\"title\" x=\"24\" y=\"30\">{title}</text>\
             <text class=\"sub\" x=\"24\" y=\"48\">{sub}</text></g>\n\
             {axis}{bars}{marks}\
             <g class=\"fixed\"><rect class=\"background\" x=\"0\" y=\"{TOP}\" width=\"{}\" \
             height=\"{:.1}\"/>{labels}</g>\n{legend}</svg>\n",
            LEFT - 2.0,
            bottom - TOP
        )
    }
}

/// Placeholder for the bottom coordinate of the last lane. It is substituted after all lanes are
/// drawn.
const BOTTOM_PLACEHOLDER: &str = "\u{1}";

/// Returns a diagonal cross that extends `arm` pixels from its center at `x` and `y`.
fn cross(class: &str, x: f64, y: f64, arm: f64) -> String {
    let left = x - arm;
    let right = x + arm;
    let top = y - arm;
    let low = y + arm;
    format!(
        "<path class=\"{class}\" d=\"M{left:.1} {top:.1}L{right:.1} {low:.1}M{left:.1} \
         {low:.1}L{right:.1} {top:.1}\"/>"
    )
}

/// Escapes text for XML.
pub(super) fn escape(text: &str) -> String {
    // XML forbids most control characters.
    let is_forbidden = |it: char| it.is_control() && !matches!(it, '\n' | '\t');
    let text = text.replace(is_forbidden, "\u{fffd}").replace('&', "&amp;");
    let text = text.replace('"', "&quot;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::example;
    use super::*;

    #[test]
    fn svg_contains_all_events_and_closes_all_tags() {
        let svg = render(&example(), WIDTH);
        for fraction in [
            "a &amp; b",
            "page server: term 1, 1.00 s",
            "station 1: recovery, 10.0 ms",
            "station 1: kill &lt;1&gt;\nat 0.5000 s\npid: 77",
            "checkpoint",
            "commits/s",
        ] {
            assert!(svg.contains(fraction), "{fraction}: {svg}");
        }
        assert!(!svg.contains(BOTTOM_PLACEHOLDER));
        for tag in ["g", "text", "title", "svg", "style"] {
            let opened =
                svg.matches(&format!("<{tag}>")).count() + svg.matches(&format!("<{tag} ")).count();
            assert_eq!(opened, svg.matches(&format!("</{tag}>")).count(), "{tag}");
        }
    }

    #[test]
    fn zero_length_timeline_renders() {
        let mut timeline = Timeline::new(Timestamp::now());
        assert!(render(&timeline, WIDTH).contains("</svg>"));
        let begin = timeline.begin;
        timeline.commit(begin, 1);
        timeline.finish(begin, "x".to_owned(), None);
        assert!(!render(&timeline, WIDTH).contains("NaN"));
    }
}
