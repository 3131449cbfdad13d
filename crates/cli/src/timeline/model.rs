//! The timeline's data model: spans and instantaneous marks per lane, and samples of the commit
//! number.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use plurix_launcher::MemberId;
use serde_json::{Value, json};

use crate::timestamp::Timestamp;

/// Minimum bucket length for the commit rate. The commit number is sampled every 20 ms.
const BUCKET_MIN: Duration = Duration::from_millis(60);

/// A row of the timeline. Lanes are displayed in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// The stages of the whole program, as the supervisor observes them.
    Program,
    /// A page server or a station. A station whose number is unknown has the number 0.
    Member(MemberId),
    /// The runs of a job, with its processes below.
    Job,
    Checkpoints,
    /// The work that a job has done again after a failure.
    Repeated,
}

impl Lane {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Program => "program".to_owned(),
            Self::Member(MemberId::Station(0)) => "station".to_owned(),
            Self::Member(member) => member.to_string(),
            Self::Job => "job".to_owned(),
            Self::Checkpoints => "checkpoints".to_owned(),
            Self::Repeated => "repeated work".to_owned(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A stage of the program: setup, work or finish.
    Stage,
    /// From the start of a process until it reports that it is ready.
    Start,
    /// A station's session or a page server's term.
    Running,
    /// From a failure until the replacement process is ready.
    Recovery,
    /// An operation that the process has reported, such as a log replay or a checkpoint. These
    /// spans may overlap.
    Reported,
    /// The mark of an injected fault.
    Kill,
    /// The mark of an unexpected exit.
    Failure,
    /// The mark of a new generation, which has lost commits.
    Rollback,
    /// The mark of a message from the process.
    Notice,
}

impl Kind {
    /// Returns the CSS class and trace category of this kind.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Stage => "phase",
            Self::Start => "start",
            Self::Running => "running",
            Self::Recovery => "recovery",
            Self::Reported => "operation",
            Self::Kill => "kill",
            Self::Failure => "failure",
            Self::Rollback => "rollback",
            Self::Notice => "notice",
        }
    }
}

/// A span, which is drawn as a bar, or an instantaneous mark.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) begin: Timestamp,
    /// `None` while the span is open.
    pub(super) end: Option<Timestamp>,
    /// An object of attributes. Keys end in their unit, such as `_ms`.
    pub(super) details: Value,
}

/// The events of one lane.
#[derive(Debug, Default)]
pub(crate) struct Track {
    pub(super) spans: Vec<Span>,
    pub(super) marks: Vec<Span>,
}

impl Span {
    fn new(kind: Kind, name: &str, begin: Timestamp, details: Value) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            begin,
            end: None,
            details,
        }
    }
}

impl Track {
    pub(crate) fn open(&mut self, kind: Kind, name: &str, at: Timestamp, details: Value) {
        self.spans.push(Span::new(kind, name, at, details));
    }

    /// Adds a span that has ended.
    pub(crate) fn span(&mut self, kind: Kind, name: &str, time: Range<Timestamp>) {
        let mut span = Span::new(kind, name, time.start, json!({}));
        span.end = Some(time.end.max(time.start));
        self.spans.push(span);
    }

    /// Closes all open spans, and opens the next one.
    pub(crate) fn switch(&mut self, kind: Kind, name: &str, at: Timestamp, details: Value) {
        self.close(at);
        self.open(kind, name, at, details);
    }

    /// Closes all open spans.
    pub(crate) fn close(&mut self, at: Timestamp) {
        for span in self.spans.iter_mut().filter(|span| span.end.is_none()) {
            span.end = Some(at.max(span.begin));
        }
    }

    /// Closes the latest open [`Kind::Reported`] span with this name, and adds `details` to it.
    pub(crate) fn close_reported(&mut self, name: &str, at: Timestamp, details: Value) {
        let is_match = |span: &&mut Span| {
            span.kind == Kind::Reported && span.end.is_none() && span.name == name
        };
        // Ignore an end event whose begin event was not recorded.
        if let Some(span) = self.spans.iter_mut().rfind(is_match) {
            span.end = Some(at.max(span.begin));
            for (name, value) in details.as_object().into_iter().flatten() {
                span.details[name] = value.clone();
            }
        }
    }

    pub(crate) fn mark(&mut self, kind: Kind, name: &str, at: Timestamp, details: Value) {
        self.marks.push(Span::new(kind, name, at, details));
    }
}

/// All recorded events of a run.
#[derive(Debug)]
pub(crate) struct Timeline {
    pub(super) title: String,
    /// Text that the HTML page shows below the chart.
    pub(super) report: Option<String>,
    pub(super) begin: Timestamp,
    pub(super) end: Timestamp,
    pub(super) tracks: BTreeMap<Lane, Track>,
    /// Samples of the latest commit number, in chronological order.
    commits: Vec<(Timestamp, u64)>,
}

impl Timeline {
    pub(crate) fn new(begin: Timestamp) -> Self {
        Self {
            title: String::new(),
            report: None,
            begin,
            end: begin,
            tracks: BTreeMap::new(),
            commits: Vec::new(),
        }
    }

    /// Returns the events of `lane`, and adds that lane if it is new.
    pub(crate) fn track(&mut self, lane: Lane) -> &mut Track {
        self.tracks.entry(lane).or_default()
    }

    /// Adds a sample of the latest commit number. Out-of-order samples are ignored.
    pub(crate) fn commit(&mut self, at: Timestamp, number: u64) {
        if self.commits.last().is_none_or(|(last, _)| *last <= at) {
            self.commits.push((at, number));
        }
    }

    /// Ends the timeline at `at` and closes all open spans.
    pub(crate) fn finish(&mut self, at: Timestamp, title: String, report: Option<String>) {
        self.end = at;
        self.title = title;
        self.report = report;
        for track in self.tracks.values_mut() {
            track.close(at);
        }
    }

    pub(super) fn duration(&self) -> Duration {
        self.end.since(self.begin)
    }

    /// Computes the commit rate in at most `max_buckets` buckets of equal length. Returns the
    /// bucket length, and each bucket's start time and commits per second.
    pub(super) fn rates(&self, max_buckets: u32) -> (Duration, Vec<(Timestamp, f64)>) {
        let length = (self.duration() / max_buckets.max(1)).max(BUCKET_MIN);
        let (Some((first, _)), Some((last, _))) = (self.commits.first(), self.commits.last())
        else {
            return (length, Vec::new());
        };
        let mut rates = Vec::new();
        let mut at = *first;
        let mut samples = self.commits.iter().peekable();
        let mut before = self.commits[0].1;
        while at < *last {
            let end = at.after(length);
            let mut newest = before;
            while let Some((_, number)) = samples.next_if(|(when, _)| *when < end) {
                newest = *number;
            }
            // The commit number decreases after a rollback.
            let count = newest.saturating_sub(before);
            rates.push((at, count as f64 / length.as_secs_f64()));
            at = end;
            before = newest;
        }
        (length, rates)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a one-second timeline in which a station is killed and the page server reports two
    /// overlapping operations.
    pub(in crate::timeline) fn example() -> Timeline {
        let begin = Timestamp::now();
        let at = |ms| begin.after(Duration::from_millis(ms));
        let mut timeline = Timeline::new(begin);
        let [server, station] = [MemberId::Server(0), MemberId::Station(1)].map(Lane::Member);
        let mut open =
            |lane, kind, name, ms| timeline.track(lane).switch(kind, name, at(ms), json!({}));
        open(Lane::Program, Kind::Stage, "work", 0);
        open(server, Kind::Running, "term 1", 0);
        open(station, Kind::Running, "i1", 100);
        open(station, Kind::Recovery, "recovery", 500);
        open(station, Kind::Running, "i2", 510);
        for (name, from, to) in [("checkpoint", 200, 400), ("collect", 250, 300)] {
            let track = timeline.track(server);
            let pages = json!({"pages": 7});
            track.open(Kind::Reported, name, at(from), pages);
            track.close_reported(name, at(to), json!({}));
        }
        let track = timeline.track(station);
        let pid = json!({"pid": 77});
        track.mark(Kind::Kill, "kill <1>", at(500), pid);
        (0..=50).for_each(|n| timeline.commit(at(n * 20), n * 2));
        timeline.finish(at(1000), "a & b".to_owned(), Some("x < y".to_owned()));
        timeline
    }

    #[test]
    fn rates_count_each_commit_once() {
        let (length, rates) = example().rates(10);
        assert_eq!((length, rates.len()), (Duration::from_millis(100), 10));
        let all: f64 = rates.iter().map(|(_, rate)| rate * 0.1).sum();
        // A bucket excludes the sample at its end, so the final sample is not counted.
        assert!((all - 98.0).abs() < 1e-6, "{all}");
    }

    #[test]
    fn reported_span_ends_by_name_or_with_its_process() {
        let begin = Timestamp::now();
        let at = |ms| begin.after(Duration::from_millis(ms));
        let mut track = Track::default();
        let mut ends = |ended: Option<&str>| {
            track.open(Kind::Reported, "checkpoint", at(1), json!({}));
            if let Some(name) = ended {
                track.close_reported(name, at(2), json!({"pages": 7}));
            }
            track.close(at(3));
            let span = track.spans.last().unwrap();
            (span.end.unwrap(), span.details.as_object().unwrap().len())
        };
        assert_eq!(ends(Some("checkpoint")), (at(2), 1));
        assert_eq!(ends(Some("other")), (at(3), 0));
        assert_eq!(ends(None), (at(3), 0));
    }

    #[test]
    fn finish_closes_open_spans() {
        let timeline = example();
        let mut spans = timeline.tracks.values().flat_map(|track| &track.spans);
        assert!(spans.clone().all(|span| span.end.is_some()));
        let last = spans.find(|span| span.name == "i2").unwrap();
        assert_eq!(last.end, Some(timeline.end));
    }
}
