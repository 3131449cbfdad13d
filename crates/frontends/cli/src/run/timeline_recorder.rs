//! Records the events of a run for `--timeline`.

use std::time::Instant;

use super::kill_spec::MemberId;
use super::recovery_times::FaultRecord;
use crate::output;
use crate::reporter::events::MemberEvent;
use crate::reporter::ready::Ready;
use crate::reporter::timeline::record_ready;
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
            timeline: Timeline::new(String::new(), now),
        };
        recorder.begin_stage("setup", Instant::now());
        recorder
    }

    /// Returns the timeline if `--timeline` was given.
    fn enabled(&mut self) -> Option<&mut Timeline> {
        self.file.as_ref().map(|_| &mut self.timeline)
    }

    fn switch_span(
        &mut self,
        lane: Lane,
        kind: SpanKind,
        name: &str,
        at: Instant,
        details: Details,
    ) {
        if let Some(timeline) = self.enabled() {
            let at = Timestamp::from_instant(at);
            timeline.close(lane, at);
            timeline.open(lane, kind, name, at, details);
        }
    }

    /// Ends the program's current stage and begins the next.
    pub(super) fn begin_stage(&mut self, name: &str, at: Instant) {
        self.switch_span(Lane::Program, SpanKind::Stage, name, at, Details::new());
    }

    /// Records the start of a member's first process.
    pub(super) fn started(&mut self, member: MemberId, pid: i32, at: Instant) {
        let details = details([("pid", pid.into())]);
        self.switch_span(lane(member), SpanKind::Start, "start", at, details);
    }

    pub(super) fn ready(&mut self, member: MemberId, pid: Option<i32>, ready: &Ready, at: Instant) {
        if let Some(timeline) = self.enabled() {
            let pid = pid.map(i32::unsigned_abs);
            record_ready(
                timeline,
                lane(member),
                pid,
                ready,
                Timestamp::from_instant(at),
            );
        }
    }

    /// Records an unexpected exit, and begins the member's recovery span.
    pub(super) fn failed(
        &mut self,
        member: MemberId,
        pid: i32,
        cause: &str,
        is_killed: bool,
        at: Instant,
    ) {
        let attributes = details([("pid", pid.into()), ("cause", cause.into())]);
        if !is_killed && let Some(timeline) = self.enabled() {
            let (name, at) = (format!("failed, {cause}"), Timestamp::from_instant(at));
            timeline.mark(
                lane(member),
                MarkKind::Failure,
                name,
                at,
                attributes.clone(),
            );
        }
        self.switch_span(lane(member), SpanKind::Recovery, "recovery", at, attributes);
    }

    pub(super) fn fault_injected(&mut self, at: Instant, fault: &FaultRecord) {
        let state = serde_json::to_value(fault.state).unwrap_or_default();
        if let Some(timeline) = self.enabled() {
            let signal = if fault.kind.uses_sigstop() {
                "STOP"
            } else {
                "9"
            };
            let name = format!("kill -{signal} ({})", fault.kind.name());
            let attributes = details([("pid", fault.pid.into()), ("state", state)]);
            timeline.mark(
                lane(fault.member),
                MarkKind::Kill,
                name,
                Timestamp::from_instant(at),
                attributes,
            );
        }
    }

    /// Records an event that a member has reported.
    pub(super) fn on_event(&mut self, member: MemberId, event: &MemberEvent) {
        if let Some(timeline) = self.enabled() {
            event.record(timeline, lane(member));
        }
    }

    /// Records the exit of a process during shutdown.
    pub(super) fn exited(&mut self, member: MemberId) {
        if let Some(timeline) = self.enabled() {
            timeline.close(lane(member), Timestamp::now());
        }
    }

    /// Records a sample of the newest commit number.
    pub(super) fn commit(&mut self, at: Instant, number: u64) {
        if let Some(timeline) = self.enabled() {
            timeline.commit(Timestamp::from_instant(at), number);
        }
    }

    /// Writes the timeline file. Also called for a run that has failed.
    pub(super) fn write(&mut self, title: String, report: Option<String>) {
        let Some(file) = &self.file else {
            return;
        };
        self.timeline.finish(Timestamp::now(), title, report);
        // Only warn, because the program's result is valid without the timeline.
        if let Err(error) = file.write(&self.timeline) {
            output::eprint_line(format_args!("warning: {error}"));
        }
    }
}
