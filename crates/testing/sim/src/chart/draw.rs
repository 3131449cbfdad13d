//! Draws the events of a run chronologically. Tracks the elements that span several events:
//! messages in flight, running transactions, and frozen or stopped processes.

use std::collections::BTreeMap;

use plurix_protocol::Time;

use super::layout::{HEADER_HEIGHT, Layout, MARGIN};
use super::svg::{CHAR_WIDTH, Canvas, fit};
use crate::recorded_run::RecordedRun;
use crate::trace::{AttemptResult, Entry, EntryKind, Lane, MessageClass};

/// Half the width of a transaction's box, in pixels.
const BOX_HALF_WIDTH: f64 = 6.0;
const BAR_HALF_WIDTH: f64 = 10.0;
/// Minimum vertical distance between two time labels, in pixels.
const TIME_LABEL_SPACING: f64 = 13.0;
/// Length of the arrow of an undelivered message, as a fraction of the full distance.
const LOST_ARROW_FRACTION: f64 = 0.6;

/// Draws all events and the lane headers.
pub(super) fn draw(run: &RecordedRun, layout: &Layout, canvas: &mut Canvas) {
    let is_whole = run.skipped == 0;
    let mut renderer = Renderer {
        layout,
        canvas,
        in_flight: BTreeMap::new(),
        running: BTreeMap::new(),
        frozen: BTreeMap::new(),
        processes: BTreeMap::new(),
        last_time_label: (String::new(), 0.0),
    };
    for (index, entry) in run.entries.iter().enumerate() {
        renderer.entry(entry, layout.row(index));
    }
    renderer.close(is_whole);
    for lane in &layout.lanes {
        draw_lane_header(layout, canvas, *lane);
    }
}

struct Renderer<'a> {
    layout: &'a Layout,
    canvas: &'a mut Canvas,
    /// Messages in flight, by frame number.
    in_flight: BTreeMap<u64, Message<'a>>,
    /// Start position and snapshot of each station's running transaction.
    running: BTreeMap<usize, (f64, String)>,
    /// Start position and end time of each open freeze bar.
    frozen: BTreeMap<Lane, (f64, Time)>,
    /// State of each lane's process, and the position at which that state began.
    processes: BTreeMap<Lane, (ProcessState, f64)>,
    /// Text and position of the last time label.
    last_time_label: (String, f64),
}

/// State of a lane's process.
#[derive(Clone, Copy)]
enum ProcessState {
    NotStarted,
    Up,
    Down,
}

/// A message that has been sent.
#[derive(Clone, Copy)]
struct Message<'a> {
    from: Lane,
    to: Lane,
    y: f64,
    class: MessageClass,
    text: &'a str,
}

impl<'a> Renderer<'a> {
    fn entry(&mut self, entry: &'a Entry, y: f64) {
        let (text, line) = (entry.text.as_str(), entry.to_string());
        if !matches!(entry.kind, EntryKind::Dropped { .. }) {
            self.time_label(entry.time, y);
        }
        match entry.kind {
            EntryKind::Note => self.note(text, y),
            EntryKind::Remark(lane) => self.annotate("dot", lane, text, &line, y),
            EntryKind::Sent {
                frame,
                from,
                to,
                class,
            } => {
                let message = Message {
                    from,
                    to,
                    y,
                    class,
                    text,
                };
                match frame {
                    Some(frame) => drop(self.in_flight.insert(frame, message)),
                    None => self.draw_undelivered(message, y + 3.0, true),
                }
            }
            EntryKind::Delivered { frame, .. } => self.deliver(frame, y),
            EntryKind::Dropped { frame } => {
                if let Some(message) = self.in_flight.remove(&frame) {
                    self.draw_undelivered(message, y, true);
                }
            }
            EntryKind::Fault { index } => {
                self.rule(["strike", "redpill"], &format!("{index} {text}"), y)
            }
            EntryKind::Healed => self.rule(["heal", "greenpill"], "faults end", y),
            EntryKind::Started(lane) => {
                self.set_process_state(lane, true, y);
                self.annotate("dot", lane, "starts", &line, y);
            }
            EntryKind::Ended(lane) => {
                self.set_process_state(lane, false, y);
                let point = [self.layout.x(lane), y];
                self.canvas.labels.cross("x", point);
                self.annotate("none", lane, "ends", &line, y);
            }
            EntryKind::Frozen { lane, until } => {
                self.end_freeze(lane, y);
                self.frozen.insert(lane, (y, until));
            }
            EntryKind::Began { station, at } => {
                self.running.insert(station, (y, at.number.to_string()));
            }
            EntryKind::Finished { station, result } => self.finish(station, Some(result), y),
            EntryKind::Logged { at, .. } => {
                let text = format!("log {}", at.number);
                self.annotate("logged", Lane::Leader, &text, &line, y);
            }
        }
    }

    /// Ends all open elements at the bottom of the chart.
    fn close(&mut self, is_whole: bool) {
        let bottom = self.layout.bottom;
        for station in self.running.keys().copied().collect::<Vec<_>>() {
            self.finish(station, None, bottom);
        }
        for message in std::mem::take(&mut self.in_flight).into_values() {
            self.draw_undelivered(message, message.y + 8.0, false);
        }
        let initial = match is_whole {
            true => (ProcessState::NotStarted, HEADER_HEIGHT),
            false => (ProcessState::Up, HEADER_HEIGHT),
        };
        for lane in &self.layout.lanes {
            self.end_freeze(*lane, bottom);
            let (state, since) = self.processes.get(lane).copied().unwrap_or(initial);
            self.lifeline(*lane, state, since, bottom);
        }
    }

    fn time_label(&mut self, time: Time, y: f64) {
        let text = format!("{:.3}", time.0 as f64 / 1e6);
        if y - self.last_time_label.1 < TIME_LABEL_SPACING || text == self.last_time_label.0 {
            return;
        }
        self.last_time_label = (text.clone(), y);
        self.canvas.labels.text("time", [62.0, y + 3.0], &text);
    }

    /// Draws a note that belongs to no lane.
    fn note(&mut self, text: &str, y: f64) {
        let short = fit(text, self.layout.width - 100.0);
        let labels = &mut self.canvas.labels;
        labels.group("n", text, |labels| {
            labels.text("muted", [72.0, y + 3.0], &short)
        });
    }

    /// Draws a marker on a lane, with text on the side that faces away from the leader.
    fn annotate(&mut self, mark: &str, lane: Lane, text: &str, title: &str, y: f64) {
        let x = self.layout.x(lane);
        let is_left = self.layout.is_left(lane);
        let short = fit(text, self.layout.gap.min(MARGIN) - 24.0);
        self.canvas.labels.group("n", title, |labels| {
            if mark != "none" {
                labels.dot(mark, [x, y]);
            }
            let (class, side) = match is_left {
                true => ("muted end", -1.0),
                false => ("muted", 1.0),
            };
            labels.text(class, [x + side * 12.0, y + 3.0], &short);
        });
    }

    /// Draws a labeled horizontal rule across all lanes.
    fn rule(&mut self, [line, pill]: [&str; 2], text: &str, y: f64) {
        let (text, right) = (fit(text, 126.0), self.layout.width - 24.0);
        self.canvas.lanes.line(line, [70.0, y], [right, y]);
        let labels = &mut self.canvas.labels;
        labels.group("n", &text, |labels| {
            let width = CHAR_WIDTH * text.chars().count() as f64 + 12.0;
            labels.rectangle(pill, [70.0, y - 8.0], [width, 16.0]);
            labels.text("pill", [76.0, y + 3.0], &text);
        });
    }

    fn deliver(&mut self, frame: u64, y: f64) {
        let Some(message) = self.in_flight.remove(&frame) else {
            return;
        };
        let (from, to) = self.arrow_ends(&message, y);
        let distance = (to[0] - from[0]).abs();
        let arrows = &mut self.canvas.arrows;
        arrows.group(css_class(message.class), &title(&message), |arrows| {
            arrows.line("a", from, to);
            arrows.arrowhead("h", from, to);
        });
        self.label(&message, from, distance);
    }

    /// Draws a message that is lost at `y` or is still in flight.
    fn draw_undelivered(&mut self, message: Message<'_>, y: f64, is_lost: bool) {
        let (from, to) = self.arrow_ends(&message, y);
        let distance = to[0] - from[0];
        let end = [from[0] + LOST_ARROW_FRACTION * distance, y];
        let class = if is_lost { "a" } else { "a open" };
        self.canvas
            .arrows
            .group(css_class(message.class), &title(&message), |arrows| {
                arrows.line(class, from, end);
                if is_lost {
                    arrows.cross("x", end);
                }
            });
        self.label(&message, from, LOST_ARROW_FRACTION * distance.abs());
    }

    /// Returns the start and end points of an arrow, offset to clear the boxes on its lanes.
    fn arrow_ends(&self, message: &Message<'_>, y: f64) -> ([f64; 2], [f64; 2]) {
        let (from, to) = (self.layout.x(message.from), self.layout.x(message.to));
        let side = BOX_HALF_WIDTH * (to - from).signum();
        ([from + side, message.y], [to - side, y])
    }

    fn label(&mut self, message: &Message<'_>, from: [f64; 2], distance: f64) {
        let goes_right = self.layout.x(message.to) > from[0];
        let short = fit(message.text, distance - 16.0);
        let (class, x) = match goes_right {
            true => ("", from[0] + 6.0),
            false => ("end", from[0] - 6.0),
        };
        let labels = &mut self.canvas.labels;
        labels.group(css_class(message.class), &title(message), |labels| {
            labels.text(class, [x, from[1] - 2.5], &short);
        });
    }

    /// Draws the box of a transaction. `result` is `None` if the transaction is still running.
    fn finish(&mut self, station: usize, result: Option<AttemptResult>, y: f64) {
        let Some((since, snapshot)) = self.running.remove(&station) else {
            return;
        };
        let class = match result {
            Some(AttemptResult::Committed(_)) => "t good",
            Some(AttemptResult::ReadOnly) => "t read",
            Some(AttemptResult::Conflict(_) | AttemptResult::LogFull | AttemptResult::TooOld) => {
                "t bad"
            }
            Some(AttemptResult::Lost | AttemptResult::Unknown(_)) => "t gone",
            Some(AttemptResult::Aborted) | None => "t plain",
        };
        let lane = Lane::Station(station);
        let outcome = result.map_or("still running".to_owned(), |result| result.to_string());
        let title = format!("{lane}: a transaction at {snapshot}: {outcome}");
        self.bar(lane, class, &title, BOX_HALF_WIDTH, [since, y]);
        self.annotate("none", lane, &format!("at {snapshot}"), &title, since);
        if result.is_some() {
            self.annotate("none", lane, &outcome, &title, y);
        }
    }

    /// Draws a box that is centered on a lane and spans from `top` to `bottom`.
    fn bar(&mut self, lane: Lane, class: &str, title: &str, half: f64, [top, bottom]: [f64; 2]) {
        let left = self.layout.x(lane) - half;
        self.canvas.boxes.group("n", title, |boxes| {
            boxes.rectangle(class, [left, top], [2.0 * half, bottom - top]);
        });
    }

    /// Draws the freeze bar of a lane, up to the point where its process resumes or ends.
    fn end_freeze(&mut self, lane: Lane, y: f64) {
        let Some((since, until)) = self.frozen.remove(&lane) else {
            return;
        };
        let (title, end) = (format!("{lane} is frozen"), self.layout.y(until).min(y));
        self.bar(lane, "halt", &title, BAR_HALF_WIDTH, [since, end]);
        self.annotate("none", lane, "frozen", &title, since);
    }

    /// Records that a lane's process starts or ends, and draws the preceding lifeline segment.
    fn set_process_state(&mut self, lane: Lane, is_up: bool, y: f64) {
        self.end_freeze(lane, y);
        // If this is the lane's first start or end in the chart, infer the previous state from it.
        let (implied, now) = match is_up {
            true => (ProcessState::NotStarted, ProcessState::Up),
            false => (ProcessState::Up, ProcessState::Down),
        };
        let before = self.processes.insert(lane, (now, y));
        let (was, since) = before.unwrap_or((implied, HEADER_HEIGHT));
        self.lifeline(lane, was, since, y);
        if let (false, Lane::Station(station)) = (is_up, lane) {
            self.finish(station, None, y);
        }
    }

    fn lifeline(&mut self, lane: Lane, state: ProcessState, since: f64, until: f64) {
        let x = self.layout.x(lane);
        let class = match state {
            ProcessState::NotStarted => "lane unborn",
            ProcessState::Up => "lane",
            ProcessState::Down => "down",
        };
        self.canvas.lanes.line(class, [x, since], [x, until]);
    }
}

fn css_class(class: MessageClass) -> &'static str {
    match class {
        MessageClass::Session => "m session",
        MessageClass::Commit => "m commit",
        MessageClass::Page => "m page",
        MessageClass::Stream => "m stream",
        MessageClass::Heartbeat => "m beat",
    }
}

fn title(message: &Message<'_>) -> String {
    format!("{} to {}: {}", message.from, message.to, message.text)
}

fn draw_lane_header(layout: &Layout, canvas: &mut Canvas, lane: Lane) {
    let (x, name) = (layout.x(lane), lane.to_string());
    let class = if lane == Lane::Leader {
        "plate leader"
    } else {
        "plate"
    };
    let labels = &mut canvas.labels;
    labels.rectangle(class, [x - 44.0, HEADER_HEIGHT - 30.0], [88.0, 24.0]);
    labels.text("name", [x, HEADER_HEIGHT - 14.0], &name);
}
