//! A member's own timeline, for one that nobody supervises: when it was a member or led, and what it
//! had to say.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::member_events::MemberEvent;
use crate::ready::Ready;
use crate::timeline::{Lane, MarkKind, SpanKind, Timeline, TimelineFile, details};
use crate::timestamp::Timestamp;

/// Puts it into a timeline that a process has become a member, or a leader.
pub(crate) fn record_ready(
    timeline: &mut Timeline,
    lane: Lane,
    pid: Option<u32>,
    ready: &Ready,
    at: Timestamp,
) {
    let mut attributes = match ready {
        Ready::PageServer(server) => details([
            ("term", server.term.into()),
            ("generation", server.generation.into()),
            ("commit", server.commit.into()),
            ("records_replayed", server.records.into()),
            ("replay_ms", server.replay_ms.into()),
        ]),
        Ready::Station(station) => details([("incarnation", station.incarnation.into())]),
    };
    attributes.extend(pid.map(|pid| ("pid".to_owned(), pid.into())));
    let name = match ready {
        Ready::PageServer(server) => format!("term {}", server.term),
        // The number by which the report of kills names it, too.
        Ready::Station(_) => pid.map_or_else(String::new, |pid| format!("pid {pid}")),
    };
    if let Ready::PageServer(server) = ready
        && server.rolled_back
    {
        let name = format!("rolled back to commit {}", server.commit);
        timeline.mark(lane, MarkKind::Rollback, name, at, attributes.clone());
    }
    timeline.close(lane, at);
    timeline.open(lane, SpanKind::Running, name, at, attributes);
}

/// A timeline with one lane. Clones write the same one.
#[derive(Debug, Clone)]
pub(crate) struct MemberTimeline {
    lane: Lane,
    file: TimelineFile,
    timeline: Arc<Mutex<Timeline>>,
}

impl MemberTimeline {
    /// Begins with the start of this process.
    pub(crate) fn start(lane: Lane, file: TimelineFile) -> anyhow::Result<Self> {
        file.check()?;
        let now = Timestamp::from_instant(Instant::now());
        let mut timeline = Timeline::new(String::new(), now);
        let attributes = details([("pid", std::process::id().into())]);
        timeline.open(lane, SpanKind::Start, "start", now, attributes);
        let timeline = Arc::new(Mutex::new(timeline));
        Ok(Self {
            lane,
            file,
            timeline,
        })
    }

    fn timeline(&self) -> MutexGuard<'_, Timeline> {
        // Whatever a thread that panicked has left of it, it is a list of events.
        self.timeline.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn ready(&self, ready: &Ready) {
        let pid = Some(std::process::id());
        record_ready(
            &mut self.timeline(),
            self.lane,
            pid,
            ready,
            Timestamp::now(),
        );
    }

    /// The session is over; another one may come.
    pub(crate) fn session_lost(&self) {
        let now = Timestamp::now();
        let mut timeline = self.timeline();
        timeline.close(self.lane, now);
        let attributes = details([("pid", std::process::id().into())]);
        timeline.open(self.lane, SpanKind::Recovery, "joins anew", now, attributes);
    }

    pub(crate) fn event(&self, event: &MemberEvent) {
        event.record(&mut self.timeline(), self.lane);
    }

    /// Writes the file.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        let mut timeline = self.timeline();
        let title = format!("plurix {}: pid {}", self.lane.name(), std::process::id());
        timeline.finish(Timestamp::now(), title, None);
        self.file.write(&timeline)
    }
}
