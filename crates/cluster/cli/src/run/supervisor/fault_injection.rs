//! Fault injection by the supervisor: the kills of `--kill`, the kills and stops of `--chaos`, and
//! kills of processes that are restarting.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::Supervisor;
use crate::run::chaos::{ChaosSchedule, FaultKind};
use crate::run::chaos_report::ChaosReport;
use crate::run::kill_spec::{MemberId, Victim};
use crate::run::recovery_times::FaultRecord;

/// A process that was stopped with SIGSTOP, and has been neither resumed nor replaced.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoppedProcess {
    member: MemberId,
    attempt: u32,
    resume_at: Option<Instant>,
}

impl Supervisor {
    /// Injects all faults that are due.
    pub(super) fn inject_due_faults(&mut self) {
        let now = Instant::now();
        let Some(since) = self.since_set_up(now) else {
            return;
        };
        self.resume_due(now);
        while let Some(victim) = self.kill_schedule.take_due(since) {
            let member = match victim {
                Victim::Member(member) => member,
                Victim::Leader => self.leader.unwrap_or(MemberId::Server(0)),
            };
            self.inject(member, FaultKind::Planned, None);
        }
        while let Some(fault) = self.chaos.as_mut().and_then(|chaos| chaos.take_due(since)) {
            // Stop at most one process at a time, and kill instead of stopping a second one. If all
            // processes were stopped, the job would look suspended and would never be recovered.
            let kind = if fault.kind.uses_sigstop() && self.stopped.is_some() {
                FaultKind::One
            } else {
                fault.kind
            };
            let timeout = self.options.settings.failure_timeout;
            let resume_at = fault.resume_percent.map(|it| now + timeout * it / 100);
            for member in &fault.victims {
                self.inject(*member, kind, resume_at);
            }
            if let (Some(after), Some(first)) = (fault.repeat_after, fault.victims.first()) {
                self.slots.entry(*first).or_default().kill_next_after = Some(after);
            }
        }
        let is_due = |(at, _): &mut (Instant, MemberId)| *at <= now;
        let repeats: Vec<_> = self.repeat_kills.extract_if(.., is_due).collect();
        for (_, member) in repeats {
            self.inject(member, FaultKind::Repeated, None);
        }
        if let Some(probe) = &self.probe {
            probe.set_fast(self.faults.any_recovering(now));
        }
    }

    /// Resumes the stopped process if that is due, or forgets it if it has been replaced.
    fn resume_due(&mut self, now: Instant) {
        let Some(stopped) = self.stopped else {
            return;
        };
        let process = self
            .slots
            .entry(stopped.member)
            .or_default()
            .process
            .as_ref();
        match process.filter(|it| it.attempt == stopped.attempt) {
            Some(process) if stopped.resume_at.is_some_and(|at| at <= now) => {
                process.signal(Signal::CONT);
                self.faults.on_resumed(process.pid(), now);
            }
            Some(_) => return,
            None => {}
        }
        self.stopped = None;
    }

    /// Kills the process of `member`. For a fault that uses SIGSTOP, stops it until `resume_at`
    /// instead.
    fn inject(&mut self, member: MemberId, kind: FaultKind, resume_at: Option<Instant>) {
        let at = Instant::now();
        let since = self.since_set_up(at).unwrap_or_default();
        let term = self.server.as_ref().map_or(0, |server| server.term);
        let is_leader = self.options.page_servers == 1 || self.leader == Some(member);
        let slot = self.slots.entry(member).or_default();
        let state = slot.state(member, is_leader);
        // Skip a process that has already been killed but not yet reaped.
        let Some(process) = slot.process.as_ref().filter(|_| !slot.is_killed) else {
            return;
        };
        if kind.uses_sigstop() {
            process.signal(Signal::STOP);
            let attempt = process.attempt;
            self.stopped = Some(StoppedProcess {
                member,
                attempt,
                resume_at,
            });
        } else {
            process.signal(Signal::KILL);
            slot.is_killed = true;
        }
        let pid = process.pid();
        let record = FaultRecord::new(at, since.as_secs_f64(), (member, pid), kind, state, term);
        self.recorder.fault_injected(at, &record);
        self.faults.push(record);
    }

    /// Returns the time until the next scheduled fault or resume.
    pub(super) fn until_next_fault(&self, now: Instant) -> Option<Duration> {
        let since = self.since_set_up(now)?;
        let chaos = self.chaos.as_ref().and_then(ChaosSchedule::next_due);
        let planned = [self.kill_schedule.next_due(), chaos].into_iter().flatten();
        let planned = planned.map(|at| at.saturating_sub(since));
        let resume = self.stopped.and_then(|stopped| stopped.resume_at);
        let later = self.repeat_kills.iter().map(|(at, _)| *at).chain(resume);
        let later = later.map(|at| at.saturating_duration_since(now));
        planned.chain(later).min()
    }

    /// Returns the chaos report, or `None` without `--chaos`.
    pub(super) fn chaos_report(&self) -> Option<ChaosReport> {
        let chaos = self.chaos.as_ref()?;
        Some(ChaosReport::new(chaos, self.faults.all()))
    }
}
