//! The `--timeline` of a single member that runs without a supervisor: its sessions or terms, and
//! its events.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::reporter::events::MemberEvent;
use crate::reporter::ready::Ready;
use crate::timeline::{Lane, MarkKind, SpanKind, Timeline, TimelineFile, details};
use crate::timestamp::Timestamp;

/// Records that a station has joined or that a page server is ready.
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
        // Label the span with the pid, which the chaos report also shows.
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

/// A timeline with a single lane. Clones share the same timeline.
#[derive(Debug, Clone)]
pub(crate) struct MemberTimeline {
    lane: Lane,
    file: TimelineFile,
    timeline: Arc<Mutex<Timeline>>,
}

impl MemberTimeline {
    /// Creates a timeline that starts now, with a span for the process's startup.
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
        // A panic cannot leave the list of events inconsistent, so ignore poisoning.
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

    /// Records that the session was lost and that the member is rejoining.
    pub(crate) fn session_lost(&self) {
        let now = Timestamp::now();
        let mut timeline = self.timeline();
        timeline.close(self.lane, now);
        let attributes = details([("pid", std::process::id().into())]);
        timeline.open(self.lane, SpanKind::Recovery, "rejoining", now, attributes);
    }

    pub(crate) fn event(&self, event: &MemberEvent) {
        event.record(&mut self.timeline(), self.lane);
    }

    /// Ends the timeline and writes it to its file.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        let mut timeline = self.timeline();
        let title = format!("plurix {}: pid {}", self.lane.name(), std::process::id());
        timeline.finish(Timestamp::now(), title, None);
        self.file.write(&timeline)
    }
}
