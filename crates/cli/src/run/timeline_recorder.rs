//! Puts what happens in a run into a timeline, if the user wants one.

use std::time::Instant;

use super::kill_spec::MemberId;
use super::recovery_times::FaultRecord;
use crate::member_events::MemberEvent;
use crate::member_timeline::record_ready;
use crate::output;
use crate::ready::Ready;
use crate::timeline::{Details, Lane, MarkKind, SpanKind, Timeline, TimelineFile, details};
use crate::timestamp::Timestamp;

/// The timeline, and where it goes. Nothing is kept if it goes nowhere.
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
    /// Begins with the set-up of the program.
    pub(super) fn new(file: Option<TimelineFile>) -> Self {
        let now = Timestamp::now();
        let mut recorder = Self {
            file,
            timeline: Timeline::new(String::new(), now),
        };
        recorder.begin_stage("set up", Instant::now());
        recorder
    }

    /// The timeline, if it is wanted.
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

    /// The program's next stage begins.
    pub(super) fn begin_stage(&mut self, name: &str, at: Instant) {
        self.switch_span(Lane::Program, SpanKind::Stage, name, at, Details::new());
    }

    /// The first process of a place was started.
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

    /// A process has ended, and a successor is wanted.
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
            let (name, at) = (format!("died, {cause}"), Timestamp::from_instant(at));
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
            let attributes = details([("pid", fault.pid.into()), ("doing", state)]);
            timeline.mark(
                lane(fault.member),
                MarkKind::Kill,
                name,
                Timestamp::from_instant(at),
                attributes,
            );
        }
    }

    /// A member has told something of itself.
    pub(super) fn on_event(&mut self, member: MemberId, event: &MemberEvent) {
        if let Some(timeline) = self.enabled() {
            event.record(timeline, lane(member));
        }
    }

    /// A process has ended, as it should.
    pub(super) fn exited(&mut self, member: MemberId) {
        if let Some(timeline) = self.enabled() {
            timeline.close(lane(member), Timestamp::now());
        }
    }

    /// The newest commit at this time.
    pub(super) fn commit(&mut self, at: Instant, number: u64) {
        if let Some(timeline) = self.enabled() {
            timeline.commit(Timestamp::from_instant(at), number);
        }
    }

    /// Writes the file, also of a run that has failed.
    pub(super) fn write(&mut self, title: String, report: Option<String>) {
        let Some(file) = &self.file else {
            return;
        };
        self.timeline.finish(Timestamp::now(), title, report);
        // What the program has come to stands without it.
        if let Err(error) = file.write(&self.timeline) {
            output::eprint_line(format_args!("warning: {error}"));
        }
    }
}
