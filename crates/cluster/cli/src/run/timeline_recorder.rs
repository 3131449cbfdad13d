//! Records the events of a run for `--timeline`.

use std::time::Instant;

use plurix_launcher::{ExitCause, MemberId};

use super::recovery_times::FaultRecord;
use crate::output;
use crate::reporter::events::MemberEvent;
use crate::reporter::ready::Ready;
use crate::timeline::{Lane, MarkKind, SpanKind, Timeline, TimelineFile, Track, details};
use crate::timestamp::Timestamp;

/// A run's timeline and its output file. Frequent events are recorded only if there is a file.
#[derive(Debug)]
pub(super) struct TimelineRecorder {
    file: Option<TimelineFile>,
    timeline: Timeline,
}

impl TimelineRecorder {
    /// Creates a recorder and begins the setup stage.
    pub(super) fn new(file: Option<TimelineFile>) -> Self {
        let timeline = Timeline::new(Timestamp::now());
        let mut recorder = Self { file, timeline };
        recorder.begin_stage("setup", Instant::now());
        recorder
    }

    fn track(&mut self, member: MemberId) -> &mut Track {
        self.timeline.track(match member {
            MemberId::Server(number) => Lane::Server(number),
            MemberId::Station(number) => Lane::Station(number),
        })
    }

    /// Ends the program's current stage and begins the next.
    pub(super) fn begin_stage(&mut self, name: &str, at: Instant) {
        let track = self.timeline.track(Lane::Program);
        track.switch(SpanKind::Stage, name, at.into(), details([]));
    }

    /// Records the start of a member's first process.
    pub(super) fn started(&mut self, member: MemberId, pid: i32, at: Instant) {
        let (track, pid) = (self.track(member), details([("pid", pid.into())]));
        track.switch(SpanKind::Start, "start", at.into(), pid);
    }

    pub(super) fn ready(&mut self, member: MemberId, pid: i32, ready: &Ready, at: Instant) {
        ready.record(self.track(member), pid.unsigned_abs(), at.into());
    }

    /// Records an unexpected exit, and begins the member's recovery span.
    pub(super) fn failed(&mut self, member: MemberId, pid: i32, cause: &ExitCause, at: Instant) {
        let (track, at) = (self.track(member), at.into());
        let attributes = details([("pid", pid.into()), ("cause", cause.to_string().into())]);
        if *cause != ExitCause::Injected {
            let name = format!("failed, {cause}");
            track.mark(MarkKind::Failure, &name, at, attributes.clone());
        }
        track.switch(SpanKind::Recovery, "recovery", at, attributes);
    }

    pub(super) fn fault_injected(&mut self, fault: &FaultRecord) {
        let state = serde_json::to_value(fault.state).unwrap_or_default();
        let is_stop = fault.kind.uses_sigstop();
        let signal = if is_stop { "STOP" } else { "9" };
        let name = format!("kill -{signal} ({})", fault.kind.name());
        let attributes = details([("pid", fault.pid.into()), ("state", state)]);
        let track = self.track(fault.member);
        track.mark(MarkKind::Kill, &name, Timestamp::now(), attributes);
    }

    pub(super) fn on_event(&mut self, member: MemberId, event: &MemberEvent) {
        if self.file.is_some() {
            event.record(self.track(member));
        }
    }

    /// Records the exit of a process during shutdown.
    pub(super) fn exited(&mut self, member: MemberId) {
        self.track(member).close(Timestamp::now());
    }

    /// Records a sample of the latest commit number.
    pub(super) fn commit(&mut self, at: Instant, number: u64) {
        if self.file.is_some() {
            self.timeline.commit(at.into(), number);
        }
    }

    /// Writes the timeline file. Also called for a run that has failed.
    pub(super) fn write(&mut self, title: String, report: Option<String>) {
        let Some(file) = &self.file else {
            return;
        };
        self.timeline.finish(Timestamp::now(), title, report);
        // The program's result is still reported.
        if let Err(error) = file.write(&self.timeline) {
            output::defer_failure(error);
        }
    }
}
