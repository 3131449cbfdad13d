//! Records the events of a run for `--timeline`.

use std::time::Instant;

use plurix_launcher::{ExitCause, MemberId};

use super::recovery_times::FaultRecord;
use crate::output;
use crate::reporter::events::MemberEvent;
use crate::reporter::ready::Ready;
use crate::timeline::{Details, Lane, MarkKind, SpanKind, Timeline, TimelineFile, details};
use crate::timestamp::Timestamp;

/// A run's timeline and its output file. Records nothing if there is no file.
#[derive(Debug)]
pub(super) struct TimelineRecorder {
    file: Option<TimelineFile>,
    timeline: Timeline,
}

fn lane(member: MemberId) -> Lane {
    match member {
        MemberId::Server(number) => Lane::Server(number),
        MemberId::Station(number) => Lane::Station(number),
    }
}

impl TimelineRecorder {
    /// Creates a recorder and begins the setup stage.
    pub(super) fn new(file: Option<TimelineFile>) -> Self {
        let now = Timestamp::now();
        let mut recorder = Self {
            file,
            timeline: Timeline::new(now),
        };
        recorder.begin_stage("setup", Instant::now());
        recorder
    }

    /// Applies `record` to the timeline if `--timeline` was given.
    fn record(&mut self, at: Instant, record: impl FnOnce(&mut Timeline, Timestamp)) {
        if self.file.is_some() {
            record(&mut self.timeline, Timestamp::from_instant(at));
        }
    }

    /// Ends the program's current stage and begins the next.
    pub(super) fn begin_stage(&mut self, name: &str, at: Instant) {
        self.record(at, |timeline, at| {
            timeline.switch(Lane::Program, SpanKind::Stage, name, at, Details::new());
        });
    }

    /// Records the start of a member's first process.
    pub(super) fn started(&mut self, member: MemberId, pid: i32, at: Instant) {
        let pid = details([("pid", pid.into())]);
        self.record(at, |timeline, at| {
            timeline.switch(lane(member), SpanKind::Start, "start", at, pid);
        });
    }

    pub(super) fn ready(&mut self, member: MemberId, pid: Option<i32>, ready: &Ready, at: Instant) {
        let (lane, pid) = (lane(member), pid.map(i32::unsigned_abs));
        self.record(at, |timeline, at| ready.record(timeline, lane, pid, at));
    }

    /// Records an unexpected exit, and begins the member's recovery span.
    pub(super) fn failed(&mut self, member: MemberId, pid: i32, cause: &ExitCause, at: Instant) {
        let lane = lane(member);
        let attributes = details([("pid", pid.into()), ("cause", cause.to_string().into())]);
        self.record(at, |timeline, at| {
            if *cause != ExitCause::Injected {
                let name = format!("failed, {cause}");
                timeline.mark(lane, MarkKind::Failure, name, at, attributes.clone());
            }
            timeline.switch(lane, SpanKind::Recovery, "recovery", at, attributes);
        });
    }

    pub(super) fn fault_injected(&mut self, at: Instant, fault: &FaultRecord) {
        let state = serde_json::to_value(fault.state).unwrap_or_default();
        let is_stop = fault.kind.uses_sigstop();
        let signal = if is_stop { "STOP" } else { "9" };
        let name = format!("kill -{signal} ({})", fault.kind.name());
        let attributes = details([("pid", fault.pid.into()), ("state", state)]);
        self.record(at, |timeline, at| {
            timeline.mark(lane(fault.member), MarkKind::Kill, name, at, attributes);
        });
    }

    /// Records an event that a member has reported.
    pub(super) fn on_event(&mut self, member: MemberId, event: &MemberEvent) {
        if self.file.is_some() {
            event.record(&mut self.timeline, lane(member));
        }
    }

    /// Records the exit of a process during shutdown.
    pub(super) fn exited(&mut self, member: MemberId) {
        let now = Instant::now();
        self.record(now, |timeline, at| timeline.close(lane(member), at));
    }

    /// Records a sample of the latest commit number.
    pub(super) fn commit(&mut self, at: Instant, number: u64) {
        self.record(at, |timeline, at| timeline.commit(at, number));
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
