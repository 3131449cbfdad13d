//! The events of a timeline, by lane: bars that last, marks of a moment, and how many commits there
//! were when.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use crate::timestamp::Timestamp;

/// What else is known of an event; names end in their units.
pub(crate) type Details = BTreeMap<String, Value>;

/// Rates are told for times no shorter than this: commits are counted every 20 ms.
const BUCKET_MIN: Duration = Duration::from_millis(60);

/// Whose event it is; lanes are shown in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// The program as a whole, as its supervisor sees it.
    Program,
    /// By its number; 0 if it is the only one.
    Server(u32),
    /// By its number; 0 if that is not known.
    Station(u32),
}

impl Lane {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Program => "program".to_owned(),
            Self::Server(0) => "page server".to_owned(),
            Self::Server(number) => format!("page server {number}"),
            Self::Station(0) => "station".to_owned(),
            Self::Station(number) => format!("station {number}"),
        }
    }
}

/// What lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpanKind {
    /// A stage of the program.
    Stage,
    /// A process from its start to its first word that it is ready.
    Start,
    /// A member, a leader.
    Running,
    /// From a death until a successor is ready.
    Recovery,
    /// What the process itself has told: replay, checkpoint. These may overlap.
    Reported,
}

impl SpanKind {
    /// As a class and a category.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Stage => "phase",
            Self::Start => "start",
            Self::Running => "life",
            Self::Recovery => "recovery",
            Self::Reported => "told",
        }
    }
}

/// A bar.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) kind: SpanKind,
    pub(super) name: String,
    pub(super) begin: Timestamp,
    /// `None` while it lasts.
    pub(super) end: Option<Timestamp>,
    pub(super) details: Details,
}

/// What happens in a moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MarkKind {
    /// It was killed on purpose.
    Kill,
    /// It died.
    Failure,
    /// A generation was begun, because commits were lost.
    Rollback,
    /// It had something to say.
    Notice,
}

impl MarkKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Failure => "death",
            Self::Rollback => "rollback",
            Self::Notice => "notice",
        }
    }
}

/// A mark.
#[derive(Debug)]
pub(super) struct Mark {
    pub(super) kind: MarkKind,
    pub(super) name: String,
    pub(super) at: Timestamp,
    pub(super) details: Details,
}

/// The events of one lane.
#[derive(Debug, Default)]
pub(super) struct Track {
    pub(super) spans: Vec<Span>,
    pub(super) marks: Vec<Mark>,
}

/// Everything that is known of a run.
#[derive(Debug)]
pub(crate) struct Timeline {
    pub(super) title: String,
    /// For the page: what else is to be said.
    pub(super) report: Option<String>,
    pub(super) begin: Timestamp,
    pub(super) end: Timestamp,
    pub(super) tracks: BTreeMap<Lane, Track>,
    /// The newest commit that was seen when, in order of time.
    commits: Vec<(Timestamp, u64)>,
}

impl Timeline {
    pub(crate) fn new(title: String, begin: Timestamp) -> Self {
        Self {
            title,
            report: None,
            begin,
            end: begin,
            tracks: BTreeMap::new(),
            commits: Vec::new(),
        }
    }

    /// Something that lasts begins.
    pub(crate) fn open(
        &mut self,
        lane: Lane,
        kind: SpanKind,
        name: impl Into<String>,
        at: Timestamp,
        details: Details,
    ) {
        self.tracks.entry(lane).or_default().spans.push(Span {
            kind,
            name: name.into(),
            begin: at,
            end: None,
            details,
        });
    }

    /// What lasts in this lane ends, if there is something.
    pub(crate) fn close(&mut self, lane: Lane, at: Timestamp) {
        let spans = &mut self.tracks.entry(lane).or_default().spans;
        for span in spans.iter_mut().filter(|span| span.end.is_none()) {
            span.end = Some(at.max(span.begin));
        }
    }

    /// What the lane's process has told to begin under this name ends, and more is known of it.
    pub(crate) fn close_reported(
        &mut self,
        lane: Lane,
        name: &str,
        at: Timestamp,
        details: Details,
    ) {
        let spans = self.tracks.entry(lane).or_default().spans.iter_mut();
        let is_match = |span: &&mut Span| {
            span.kind == SpanKind::Reported && span.end.is_none() && span.name == name
        };
        // One whose begin was not seen has none.
        if let Some(span) = spans.rev().find(is_match) {
            span.end = Some(at.max(span.begin));
            span.details.extend(details);
        }
    }

    /// Something happens.
    pub(crate) fn mark(
        &mut self,
        lane: Lane,
        kind: MarkKind,
        name: impl Into<String>,
        at: Timestamp,
        details: Details,
    ) {
        self.tracks.entry(lane).or_default().marks.push(Mark {
            kind,
            name: name.into(),
            at,
            details,
        });
    }

    /// The newest commit at this time.
    pub(crate) fn commit(&mut self, at: Timestamp, number: u64) {
        if self.commits.last().is_none_or(|(last, _)| *last <= at) {
            self.commits.push((at, number));
        }
    }

    /// What still lasts ends here.
    pub(crate) fn finish(&mut self, at: Timestamp, title: String, report: Option<String>) {
        (self.end, self.title, self.report) = (at, title, report);
        let lanes: Vec<_> = self.tracks.keys().copied().collect();
        lanes.into_iter().for_each(|lane| self.close(lane, at));
    }

    pub(super) fn duration(&self) -> Duration {
        self.end.since(self.begin)
    }

    /// Commits a second, in at most so many pieces of the same length: when each begins, and the
    /// rate in it.
    pub(super) fn rates(&self, max_buckets: u32) -> (Duration, Vec<(Timestamp, f64)>) {
        let length = (self.duration() / max_buckets.max(1)).max(BUCKET_MIN);
        let (Some((first, _)), Some((last, _))) = (self.commits.first(), self.commits.last())
        else {
            return (length, Vec::new());
        };
        let (mut rates, mut at, mut samples) = (Vec::new(), *first, self.commits.iter().peekable());
        let mut before = self.commits[0].1;
        while at < *last {
            let end = at.after(length);
            let mut newest = before;
            while let Some((_, number)) = samples.next_if(|(when, _)| *when < end) {
                newest = *number;
            }
            // After a rollback numbers begin anew from a smaller one.
            let count = newest.saturating_sub(before);
            rates.push((at, count as f64 / length.as_secs_f64()));
            (at, before) = (end, newest);
        }
        (length, rates)
    }
}

/// Details from pairs.
pub(crate) fn details<const N: usize>(pairs: [(&str, Value); N]) -> Details {
    let pairs = pairs.into_iter();
    pairs
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A run of a second: a station dies in the middle of it, and its page server tells something.
    pub(in crate::timeline) fn example() -> Timeline {
        let begin = Timestamp::now();
        let at = |ms| begin.after(Duration::from_millis(ms));
        let mut timeline = Timeline::new("begun".to_owned(), begin);
        let (server, station) = (Lane::Server(0), Lane::Station(1));
        let open = |timeline: &mut Timeline, lane, kind, name: &str, ms| {
            timeline.close(lane, at(ms));
            timeline.open(lane, kind, name, at(ms), Details::new());
        };
        open(&mut timeline, Lane::Program, SpanKind::Stage, "work", 0);
        open(&mut timeline, server, SpanKind::Running, "term 1", 0);
        open(&mut timeline, station, SpanKind::Running, "i1", 100);
        open(&mut timeline, station, SpanKind::Recovery, "recovery", 500);
        open(&mut timeline, station, SpanKind::Running, "i2", 510);
        for (name, from, to) in [("checkpoint", 200, 400), ("collect", 250, 300)] {
            let pages = details([("pages", 7.into())]);
            timeline.open(server, SpanKind::Reported, name, at(from), pages);
            timeline.close_reported(server, name, at(to), Details::new());
        }
        let pid = details([("pid", 77.into())]);
        timeline.mark(station, MarkKind::Kill, "kill <1>", at(500), pid);
        (0..=50).for_each(|n| timeline.commit(at(n * 20), n * 2));
        timeline.finish(at(1000), "a & b".to_owned(), Some("x < y".to_owned()));
        timeline
    }

    #[test]
    fn rates_count_each_commit_once() {
        let (length, rates) = example().rates(10);
        assert_eq!((length, rates.len()), (Duration::from_millis(100), 10));
        let all: f64 = rates.iter().map(|(_, rate)| rate * 0.1).sum();
        // Each piece ends before the sample at its end, and so does the last.
        assert!((all - 98.0).abs() < 1e-6, "{all}");
    }

    #[test]
    fn reported_span_ends_by_name_or_with_its_process() {
        let begin = Timestamp::now();
        let at = |ms| begin.after(Duration::from_millis(ms));
        let (mut timeline, lane) = (Timeline::new(String::new(), begin), Lane::Server(0));
        let mut ends = |ended: Option<&str>| {
            timeline.open(
                lane,
                SpanKind::Reported,
                "checkpoint",
                at(1),
                Details::new(),
            );
            if let Some(name) = ended {
                timeline.close_reported(lane, name, at(2), details([("pages", 7.into())]));
            }
            timeline.close(lane, at(3));
            let span = timeline.tracks[&lane].spans.last().unwrap();
            (span.end.unwrap(), span.details.len())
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
