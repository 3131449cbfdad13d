//! Observes a run: prints its events, and measures it for the summary and the timeline.

use std::time::Instant;

use plurix_jobs::app::{self, Progress};
use plurix_launcher::{Event, Injection, MemberId, Observer, Report, UserRequest};

use super::chaos::ChaosSchedule;
use super::fault_injection::Injector;
use super::job_monitor::JobMonitor;
use super::kill_spec::KillSchedule;
use super::options::Options;
use super::progress::ProgressView;
use super::stats::{Failure, RunStats};
use super::summary::{Restarts, Summary};
use super::timeline_recorder::TimelineRecorder;
use crate::output;
use crate::reporter::events::{MemberEvent, MemberLine};
use crate::reporter::ready::Ready;
use crate::units::format_duration;

pub(super) struct Monitor {
    pub(super) view: ProgressView,
    pub(super) stats: RunStats,
    recorder: TimelineRecorder,
    injector: Injector,
    /// Set for a user's executable.
    pub(super) job: Option<JobMonitor>,
    /// Set if the user need not know about stations and page servers.
    pub(super) hides_members: bool,
    progress: Option<Progress>,
    started_at: Instant,
}

impl Observer for Monitor {
    fn on_event(&mut self, at: Instant, event: Event) {
        if let Some(job) = &mut self.job {
            job.on_event(&event, &self.view);
        }
        let stats = &mut self.stats;
        match event {
            Event::Message(level, text) => self.view.print(level, text),
            Event::Member(member, host, report) => self.on_report(at, member, host, report),
            Event::HostExcluded(host, reason) => {
                let text = format_args!("warning: continuing without host {host}: {reason}");
                self.view.announce(text);
                stats.excluded_hosts.insert(host);
            }
            Event::Status(requested_at, status) => {
                stats.status(&status);
                self.injector.log.status(requested_at, at, &status);
                self.on_commit(at, status.commit);
            }
            Event::SetUp(commit) => {
                (stats.set_up, stats.first_commit, stats.commit) = (Some(at), commit, commit);
                self.recorder.begin_stage("work", at);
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
                stats.work_done = Some(at);
                self.recorder.begin_stage("finish", at);
            }
            Event::Stopping => {
                stats.ended = Some(at);
                self.view.clear();
            }
            Event::Memory(member, bytes) => stats.memory.record(member, bytes),
            Event::BackupFailed(failure) => _ = stats.backup_error.get_or_insert(failure),
        }
    }

    fn poll(&mut self) -> Injection {
        let Some(set_up) = self.stats.set_up else {
            return Injection::default();
        };
        if let Some(progress) = &self.progress {
            let (commit, restarts) = (self.stats.commit, self.stats.restarts(|_| true));
            self.view
                .update(progress, commit, restarts, set_up.elapsed());
        }
        let recorded = self.injector.log.all().len();
        let injection = self.injector.poll(set_up);
        for fault in &self.injector.log.all()[recorded..] {
            self.recorder.fault_injected(fault);
        }
        injection
    }

    fn poll_request(&mut self) -> Option<UserRequest> {
        self.job.as_mut()?.poll()
    }
}

impl Monitor {
    pub(super) fn new(options: &Options, chaos: Option<ChaosSchedule>) -> Self {
        let (mut stats, mut injector) = (RunStats::default(), Injector::default());
        stats.loses_commits = options.settings.loses_commits();
        injector.kills = KillSchedule::new(options.kill.clone());
        (injector.chaos, injector.servers) = (chaos, options.page_servers);
        injector.failure_timeout = options.settings.failure_timeout;
        Self {
            view: ProgressView::new(options.verbosity()),
            recorder: TimelineRecorder::new(options.timeline.clone()),
            job: None,
            hides_members: false,
            progress: None,
            started_at: Instant::now(),
            stats,
            injector,
        }
    }

    /// Keeps the maximum, because the coordinator's snapshot may be older than the leader's.
    fn on_commit(&mut self, at: Instant, commit: u64) {
        self.stats.commit = self.stats.commit.max(commit);
        self.recorder.commit(at, self.stats.commit);
    }

    fn on_report(&mut self, at: Instant, member: MemberId, host: Option<String>, report: Report) {
        match report {
            Report::Started(pid) => {
                self.injector.on_start(member, pid, at);
                if self.injector.target(member).starts == 1 {
                    self.recorder.started(member, pid, at);
                }
            }
            Report::Line(line) => self.on_line(at, member, host.is_none(), &line),
            Report::Failed(cause) if self.stats.ended.is_none() => {
                let pid = self.injector.on_exit(member);
                self.recorder.failed(member, pid, &cause, at);
                let cause = host.map_or(cause.to_string(), |it| format!("{cause} on host {it}"));
                self.on_failure(at, member, &cause);
                if let Some(injected_at) = self.injector.log.injected_at(pid) {
                    self.stats.on_detected(member, injected_at);
                }
            }
            Report::Failed(_) | Report::Stopped => self.recorder.exited(member),
        }
    }

    fn on_line(&mut self, at: Instant, member: MemberId, is_local: bool, line: &str) {
        let is_running = self.stats.ended.is_none();
        match serde_json::from_str(line) {
            Ok(MemberLine::Event(event)) => {
                self.recorder.on_event(member, &event);
                self.stats.on_event(member, &event, is_local);
                if event.is_leadership_start() {
                    self.injector.leader = Some(member);
                }
                if let MemberEvent::Notice {
                    text, is_warning, ..
                } = event
                {
                    // The final checkpoint can still fail. Hosts that stop at different times warn
                    // about each other.
                    if is_warning && (is_running || is_local) {
                        self.view.announce(format_args!("{member}: {text}"));
                    } else if is_running {
                        self.view.info(format_args!("{member}: {text}"));
                    }
                }
            }
            _ if !is_running => {}
            Ok(MemberLine::Ready(ready)) => self.on_ready(at, member, &ready),
            Err(_) => match serde_json::from_str(line) {
                Ok(record) => self.view.forward_log(member, record),
                Err(_) => self.view.announce(format_args!("{member}: {line}")),
            },
        }
    }

    fn on_failure(&mut self, at: Instant, member: MemberId, cause: &str) {
        let since = self.stats.set_up.map(|it| at - it);
        // If the member fails again before it is ready, its downtime counts from the first failure.
        if self.stats.open_failure(member).is_none() {
            let failure = Failure::new(member, at, since, cause);
            self.stats.failures.push(failure);
        }
        let when = since.map_or("before the program was set up".to_owned(), |since| {
            format!("at {:.2} s", since.as_secs_f64())
        });
        let subject = match (self.hides_members, member.is_server()) {
            (false, _) => &member.to_string(),
            (true, false) => "plurix: a process that runs the job",
            (true, true) => "plurix: a process that stores the job",
        };
        self.view.info(format!("{subject} failed ({cause}) {when}"));
    }

    fn on_ready(&mut self, at: Instant, member: MemberId, ready: &Ready) {
        let (stats, injector) = (&mut self.stats, &mut self.injector);
        let (incarnation, detail) = match ready {
            Ready::PageServer(server) => {
                for skipped in &server.skipped {
                    self.view.info(format_args!("{member}: warning: {skipped}"));
                }
                if stats.set_up.is_none() {
                    self.view.print(plurix_launcher::Level::Progress, server);
                }
                if server.rolled_back {
                    stats.commit = server.commit;
                }
                stats.cluster.clone_from(&server.cluster);
                injector.term = server.term;
                injector.leader = server.is_leader.then_some(member).or(injector.leader);
                let (term, records) = (server.term, server.records);
                let replay = format_duration(server.replay_time());
                let from = server.origin();
                let text = format!("in term {term}: {from}{records} records replayed in {replay}");
                (None, text)
            }
            Ready::Store(_) => (None, "as a store-only server".to_owned()),
            Ready::Station(it) => (
                Some(it.incarnation),
                format!("as incarnation i{}", it.incarnation),
            ),
        };
        injector.log.on_ready(member, at, ready, injector.term);
        let target = injector.target(member);
        target.is_ready = true;
        self.recorder.ready(member, target.pid, ready, at);
        if let Some(failure) = stats.open_failure(member) {
            let after = at - failure.noticed_at;
            failure.ready_after_ms = Some(after.as_secs_f64() * 1e3);
            failure.incarnation = incarnation;
            let after = format_duration(after);
            if !self.hides_members {
                (self.view).info(format_args!("{member} recovered after {after} {detail}"));
            }
        }
    }

    /// Prints the chaos report and writes the timeline of a run that failed or was interrupted.
    pub(super) fn abort(&mut self, options: &Options) {
        if self.stats.ended.is_some() {
            let report = self.injector.chaos_report().map(|it| it.to_string());
            report.iter().for_each(output::eprint_line);
            let (program, stations) = (&options.app_name, options.stations);
            self.recorder
                .write(format!("{program}, {stations} stations: aborted"), report);
        }
    }

    /// Summarizes a run that has finished, and writes its timeline.
    pub(super) fn finish(mut self, options: &Options, report: app::Report) -> Summary {
        let stats = self.stats;
        let end = stats.ended.unwrap_or(self.started_at);
        let (set_up, work_done) = (stats.set_up.unwrap_or(end), stats.work_done.unwrap_or(end));
        let work_s = (work_done - set_up).as_secs_f64();
        let commits = stats.commit.saturating_sub(stats.first_commit);
        let restarts = |number| stats.restarts(|it| it == MemberId::Station(number));
        let summary = Summary {
            program: options.app_name.clone(),
            order: report.facts.iter().map(|(name, _)| name.clone()).collect(),
            facts: report.facts.into_iter().collect(),
            verified: report.verified,
            exit_code: report.exit_code,
            stations: options.stations,
            wall_s: (end - self.started_at).as_secs_f64(),
            setup_s: (set_up - self.started_at).as_secs_f64(),
            work_s,
            finish_s: (end - work_done).as_secs_f64(),
            commits,
            commits_per_s: commits as f64 / work_s.max(f64::EPSILON),
            conflicts: stats.conflicts(),
            restarts: Restarts {
                server: stats.restarts(MemberId::is_server),
                stations: (1..=options.stations).map(restarts).collect(),
            },
            recovery: stats.recovery(),
            cluster: stats.cluster,
            checkpoints: stats.checkpoints,
            memory: stats.memory,
            failures: stats.failures,
            excluded_hosts: stats.excluded_hosts,
            kills_skipped: self.injector.kills.remaining(),
            chaos: self.injector.chaos_report(),
        };
        self.recorder
            .write(summary.title(), Some(summary.to_string()));
        summary
    }
}
