//! Observes a run: prints its events, and measures it for the summary and the timeline.

use std::time::Instant;

use plurix_jobs::app::{self, Progress};
use plurix_launcher::{Event, ExitCause, Injection, MemberId, Observer, Report, UserRequest};
use serde_json::json;

use super::chaos::ChaosSchedule;
use super::fault_injection::Injector;
use super::job_monitor::JobMonitor;
use super::options::Options;
use super::progress::ProgressView;
use super::stats::{Failure, RecoveryStages, TimePercentiles};
use super::summary::Summary;
use crate::output;
use crate::reporter::events::{MemberEvent, MemberLine, Operation};
use crate::reporter::ready::Ready;
use crate::timeline::{Kind, Lane, Timeline, Track};
use crate::timestamp::Timestamp;
use crate::units::{format_duration, millis};

/// The launcher's observer for `plurix run` and `plurix demo`.
pub(super) struct Monitor<'a> {
    options: &'a Options,
    pub(super) view: ProgressView,
    summary: Summary,
    /// Frequent events are recorded only with `--timeline`.
    timeline: Timeline,
    injector: Injector,
    /// Set for a user's executable.
    pub(super) job: Option<JobMonitor>,
    /// Set if the user need not know about stations and page servers.
    pub(super) hides_members: bool,
    pub(super) backup_error: Option<plurix_launcher::Failure>,
    progress: Option<Progress>,
    started_at: Instant,
    /// When the run completed each of its stages.
    set_up: Option<Instant>,
    work_done: Option<Instant>,
    ended: Option<Instant>,
    /// The latest commit at the end of the setup, and now.
    first_commit: u64,
    commit: u64,
}

impl Observer for Monitor<'_> {
    /// Prints an event of the launcher, and records it in the job's record, the summary and the
    /// timeline.
    fn on_event(&mut self, at: Instant, event: Event) {
        if let Some(job) = &mut self.job {
            job.on_event(at, &event, &self.view);
        }
        match event {
            Event::Message(level, text) => self.view.print(level, text),
            Event::Member(member, host, report) => self.on_report(at, member, host, report),
            Event::HostExcluded(host, reason) => {
                let text = format_args!("warning: continuing without host {host}: {reason}");
                self.view.announce(text);
                self.summary.excluded_hosts.insert(host);
            }
            Event::Status(requested_at, status) => {
                self.summary.on_status(&status);
                self.injector.log.status(requested_at, at, &status);
                self.on_commit(at, status.commit);
            }
            Event::SetUp(commit) => {
                self.set_up = Some(at);
                self.first_commit = commit;
                self.commit = commit;
                self.begin_stage("work", at);
                if let Some(chaos) = &self.injector.chaos {
                    self.view.info(format_args!("chaos seed {}", chaos.seed));
                }
            }
            Event::Progress(progress, commit) => {
                self.progress = Some(progress);
                self.on_commit(at, commit);
            }
            Event::Checkpointed(..) => {}
            Event::WorkDone => {
                self.work_done = Some(at);
                self.begin_stage("finish", at);
            }
            Event::Stopping => {
                self.ended = Some(at);
                self.view.clear();
            }
            Event::Memory(member, bytes) => self.summary.memory.record(member, bytes),
            Event::BackupFailed(failure) => _ = self.backup_error.get_or_insert(failure),
        }
    }

    /// Updates the progress display. Returns the faults that are due, and marks them on the
    /// timeline.
    fn poll(&mut self) -> Injection {
        let Some(set_up) = self.set_up else {
            return Injection::default();
        };
        if let Some(progress) = &self.progress {
            let restarts = self.summary.restarts.total();
            (self.view).update(progress, self.commit, restarts, set_up.elapsed());
        }
        let recorded = self.injector.log.records.len();
        let injection = self.injector.poll(set_up);
        for fault in &self.injector.log.records[recorded..] {
            let signal = if fault.kind.uses_sigstop() {
                "STOP"
            } else {
                "9"
            };
            let name = format!("kill -{signal} ({})", fault.kind.name());
            let details = json!({"pid": fault.pid, "state": fault.state});
            let track = self.timeline.track(Lane::Member(fault.member));
            track.mark(Kind::Kill, &name, Timestamp::now(), details);
        }
        injection
    }

    fn poll_request(&mut self) -> Option<UserRequest> {
        self.job.as_mut()?.poll()
    }
}

impl<'a> Monitor<'a> {
    pub(super) fn new(options: &'a Options, program: String, chaos: Option<ChaosSchedule>) -> Self {
        let mut monitor = Self {
            options,
            view: ProgressView::new(options.verbosity()),
            summary: Summary::new(program, options.stations),
            timeline: Timeline::new(Timestamp::now()),
            injector: Injector::new(options, chaos),
            job: None,
            hides_members: false,
            backup_error: None,
            progress: None,
            started_at: Instant::now(),
            set_up: None,
            work_done: None,
            ended: None,
            first_commit: 0,
            commit: 0,
        };
        monitor.begin_stage("setup", monitor.started_at);
        monitor
    }

    fn track(&mut self, member: MemberId) -> &mut Track {
        self.timeline.track(Lane::Member(member))
    }

    fn begin_stage(&mut self, name: &str, at: Instant) {
        let track = self.timeline.track(Lane::Program);
        track.switch(Kind::Stage, name, at.into(), json!({}));
    }

    /// Keeps the maximum, because the coordinator's snapshot may be older than the leader's.
    fn on_commit(&mut self, at: Instant, commit: u64) {
        self.commit = self.commit.max(commit);
        if self.options.timeline.is_some() {
            self.timeline.commit(at.into(), self.commit);
        }
    }

    /// Handles the start, the output or the exit of a member's process.
    fn on_report(&mut self, at: Instant, member: MemberId, host: Option<String>, report: Report) {
        match report {
            Report::Started(pid) => {
                self.injector.on_start(member, pid, at);
                if self.injector.target(member).starts == 1 {
                    let track = self.track(member);
                    track.switch(Kind::Start, "start", at.into(), json!({"pid": pid}));
                }
            }
            Report::Line(line) => match serde_json::from_str(&line) {
                Ok(MemberLine::Event(event)) => {
                    self.on_member_event(member, host.as_deref(), event);
                }
                _ if self.ended.is_some() => {}
                Ok(MemberLine::Ready(ready)) => self.on_ready(at, member, &ready),
                Err(_) => self.view.forward(member, &line),
            },
            Report::Failed(cause) if self.ended.is_none() => {
                self.on_failure(at, member, host, &cause);
            }
            Report::Failed(_) | Report::Stopped => self.track(member).close(Timestamp::now()),
        }
    }

    /// Prints or measures an event that a member has reported. A member without a `host` uses
    /// this host's clock.
    fn on_member_event(&mut self, member: MemberId, host: Option<&str>, event: MemberEvent) {
        let is_local = host.is_none();
        if self.options.timeline.is_some() {
            event.record(self.track(member));
        }
        self.summary.checkpoints.on_event(&event);
        let is_running = self.ended.is_none();
        match event {
            // The final checkpoint can still fail. Hosts that stop at different times warn about
            // each other.
            MemberEvent::Warning(_, text) if is_running || is_local => {
                self.view.announce(format_args!("{member}: {text}"));
            }
            MemberEvent::Notice(_, text) if is_running => {
                self.view.info(format_args!("{member}: {text}"));
            }
            MemberEvent::Begin(_, Operation::Leader, _) => self.injector.leader = Some(member),
            MemberEvent::Recovered(formed, [restore, recomputation]) => {
                let Some(failure) = self.summary.unmeasured_recovery(member) else {
                    return;
                };
                let restart = formed.since(failure.noticed_at.into());
                let stages = &mut failure.stages;
                stages.restart_ms = is_local.then_some(millis(restart));
                stages.restore_ms = Some(millis(restore));
                // After a rollback of the heap, the station cannot know how much work was lost.
                let is_known = !self.options.settings.loses_commits();
                stages.recomputation_ms = is_known.then_some(millis(recomputation));
            }
            _ => {}
        }
    }

    /// Reports the failure of a member, and records it in the timeline and the summary.
    fn on_failure(
        &mut self,
        at: Instant,
        member: MemberId,
        host: Option<String>,
        exit: &ExitCause,
    ) {
        let pid = self.injector.on_exit(member);
        let details = json!({"pid": pid, "cause": exit.to_string()});
        let track = self.track(member);
        let name = format!("failed, {exit}");
        if *exit != ExitCause::Injected {
            track.mark(Kind::Failure, &name, at.into(), details.clone());
        }
        track.switch(Kind::Recovery, "recovery", at.into(), details);

        let cause = host.map_or(exit.to_string(), |it| format!("{exit} on host {it}"));
        let at_s = self.set_up.map(|it| (at - it).as_secs_f64());
        let when = at_s.map(|it| format!("at {it:.2} s"));
        let when = when.as_deref().unwrap_or("before the program was set up");
        let subject = match member {
            _ if !self.hides_members => &member.to_string(),
            MemberId::Station(_) => "plurix: a process that runs the job",
            MemberId::Server(_) => "plurix: a process that stores the job",
        };
        self.view.info(format!("{subject} failed ({cause}) {when}"));

        // If the member fails again before it is ready, its downtime counts from the first failure.
        if self.summary.open_failure(member).is_none() {
            let injected_at = self.injector.log.last_fault(pid).map(|it| it.injected_at);
            let detection = injected_at.and_then(|it| at.checked_duration_since(it));
            self.summary.failures.push(Failure {
                member,
                at_s,
                cause,
                detection_ms: detection.map(millis),
                stages: RecoveryStages::default(),
                noticed_at: at,
            });
        }
    }

    /// Records that a member is ready, and reports its recovery if it replaces a failed process.
    fn on_ready(&mut self, at: Instant, member: MemberId, ready: &Ready) {
        let injector = &mut self.injector;
        let (incarnation, detail) = match ready {
            Ready::PageServer(server) => {
                for skipped in &server.skipped {
                    self.view.info(format_args!("{member}: warning: {skipped}"));
                }
                if self.set_up.is_none() {
                    self.view.print(plurix_launcher::Level::Progress, ready);
                }
                if server.rolled_back {
                    self.commit = server.commit;
                }
                self.summary.cluster.clone_from(&server.cluster);
                injector.term = server.term;
                if server.is_leader {
                    injector.leader = Some(member);
                }
                let detail = format!("in term {}: {}", server.term, server.replay());
                (None, detail)
            }
            Ready::Store { .. } => (None, "as a store-only server".to_owned()),
            Ready::Station { incarnation, .. } => {
                (Some(*incarnation), format!("as incarnation i{incarnation}"))
            }
        };
        injector.log.on_ready(member, at, ready, injector.term);
        injector.target(member).is_ready = true;
        let pid = injector.target(member).pid.unsigned_abs();
        ready.record(self.track(member), pid, at.into());
        if let Some(after) = self.summary.on_restart(member, at, incarnation)
            && !self.hides_members
        {
            let after = format_duration(after);
            (self.view).info(format_args!("{member} recovered after {after} {detail}"));
        }
    }

    /// Prints the chaos report and writes the timeline of a run that failed or was interrupted.
    pub(super) fn abort(&mut self) {
        if self.ended.is_some() {
            let report = self.injector.chaos_report().map(|it| it.to_string());
            if let Some(report) = &report {
                output::eprint_line(report);
            }
            let program = &self.summary.program;
            let stations = self.summary.stations;
            self.write_timeline(format!("{program}, {stations} stations: aborted"), report);
        }
    }

    /// Summarizes a run that has finished, and writes its timeline.
    pub(super) fn finish(mut self, report: app::Report) -> Summary {
        let mut summary = std::mem::take(&mut self.summary);
        let end = self.ended.unwrap_or(self.started_at);
        let set_up = self.set_up.unwrap_or(end);
        let work_done = self.work_done.unwrap_or(end);
        summary.facts = report.facts;
        summary.verified = report.verified;
        summary.wall_s = (end - self.started_at).as_secs_f64();
        summary.setup_s = (set_up - self.started_at).as_secs_f64();
        summary.work_s = (work_done - set_up).as_secs_f64();
        summary.finish_s = (end - work_done).as_secs_f64();
        summary.commits = self.commit.saturating_sub(self.first_commit);
        summary.commits_per_s = summary.commits as f64 / summary.work_s.max(f64::EPSILON);
        let downtimes = summary.failures.iter().map(|it| it.stages.ready_after_ms);
        summary.recovery = TimePercentiles::of(downtimes);
        summary.kills_skipped = Vec::from_iter(self.injector.kills.iter().map(ToString::to_string));
        summary.chaos = self.injector.chaos_report();
        self.write_timeline(summary.title(), Some(summary.to_string()));
        summary
    }

    fn write_timeline(&mut self, title: String, report: Option<String>) {
        self.timeline.finish(Timestamp::now(), title, report);
        if let Some(file) = &self.options.timeline
            && let Err(error) = file.write(&self.timeline)
        {
            // The program's result is still reported.
            output::defer_failure(error);
        }
    }
}
