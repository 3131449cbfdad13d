//! Fault injection by the supervisor: planned kills, the kills and stops of `--chaos`, and kills of
//! processes that are just restarting.

use std::time::Instant;

use rustix::process::Signal;

use super::chaos::StrikeKind;
use super::chaos_report::ChaosReport;
use super::kills::Kill;
use super::plan::{Victim, Who};
use super::supervisor::Supervisor;

/// A process that was stopped with SIGSTOP, and has been neither resumed nor replaced.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stopped {
    who: Who,
    life: u32,
    resume_at: Option<Instant>,
}

impl Supervisor {
    /// Kills whoever is due.
    pub(super) fn kill_due(&mut self) {
        let now = Instant::now();
        let Some(since) = self.since_set_up(now) else {
            return;
        };
        self.resume_due(now);
        while let Some(victim) = self.plan.take_due(since) {
            let who = match victim {
                Victim::Who(who) => who,
                Victim::Leader => self.leader.unwrap_or(Who::Server(0)),
            };
            self.inject(who, StrikeKind::Planned, None);
        }
        while let Some(strike) = self.chaos.as_mut().and_then(|chaos| chaos.take_due(since)) {
            // Stopping all processes would look like a suspended job, which is never recovered.
            let kind = if strike.kind.is_silent() && self.stopped.is_some() {
                StrikeKind::One
            } else {
                strike.kind
            };
            let timeout = self.options.settings.failure_timeout();
            let resume_at = strike.resume_percent.map(|it| now + timeout * it / 100);
            for who in &strike.victims {
                self.inject(*who, kind, resume_at);
            }
            if let (Some(after), Some(first)) = (strike.again_after, strike.victims.first()) {
                self.slots.entry(*first).or_default().again_after = Some(after);
            }
        }
        let is_due = |(at, _): &mut (Instant, Who)| *at <= now;
        let again: Vec<_> = self.successors.extract_if(.., is_due).collect();
        for (_, who) in again {
            self.inject(who, StrikeKind::Again, None);
        }
        if let Some(probe) = &self.probe {
            probe.set_eager(self.kills.are_healing(now));
        }
    }

    /// Resumes the stopped process if that is due, or forgets it if it has been replaced.
    fn resume_due(&mut self, now: Instant) {
        let Some(stopped) = self.stopped else {
            return;
        };
        let slot = self.slots.entry(stopped.who).or_default();
        match slot.process.as_ref().filter(|it| it.life == stopped.life) {
            Some(process) if stopped.resume_at.is_some_and(|at| at <= now) => {
                process.signal(Signal::CONT);
                self.kills.resumed(process.pid(), now);
            }
            Some(_) => return,
            None => {}
        }
        self.stopped = None;
    }

    /// Kills the process of `who`, or stops it until `resume_at` if the strike is silent.
    fn inject(&mut self, who: Who, kind: StrikeKind, resume_at: Option<Instant>) {
        let at = Instant::now();
        let since = self.since_set_up(at).unwrap_or_default();
        let term = self.server.as_ref().map_or(0, |server| server.term);
        let leads = self.options.page_servers == 1 || self.leader == Some(who);
        let slot = self.slots.entry(who).or_default();
        let doing = slot.doing(who, leads);
        let Some(process) = &slot.process else {
            return;
        };
        // Who is dying already cannot be killed once more.
        if slot.is_killed {
            return;
        }
        if kind.is_silent() {
            process.signal(Signal::STOP);
            let life = process.life;
            self.stopped = Some(Stopped {
                who,
                life,
                resume_at,
            });
        } else {
            process.signal(Signal::KILL);
            slot.is_killed = true;
        }
        let pid = process.pid();
        let kill = Kill::new(at, since.as_secs_f64(), (who, pid), kind, doing, term);
        self.record.killed(at, &kill);
        self.kills.struck(kill);
    }

    /// The next kill, as far as it is known.
    pub(super) fn next_kill(&self, now: Instant) -> Option<std::time::Duration> {
        let since = self.since_set_up(now)?;
        let chaos = self.chaos.as_ref().and_then(super::chaos::Chaos::next);
        let planned = [self.plan.next(), chaos].into_iter().flatten();
        let planned = planned.map(|at| at.saturating_sub(since));
        let again = self.successors.iter();
        let resume = self.stopped.and_then(|stopped| stopped.resume_at);
        let later = again.map(|(at, _)| *at).chain(resume);
        planned
            .chain(later.map(|at| at.saturating_duration_since(now)))
            .min()
    }

    /// What chaos has come to, if there was any.
    pub(super) fn chaos_report(&self) -> Option<ChaosReport> {
        let chaos = self.chaos.as_ref()?;
        Some(ChaosReport::new(chaos, self.kills.all()))
    }
}
