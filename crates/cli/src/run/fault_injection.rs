//! Chooses the processes for the kills of `--kill`, and for the kills and stops of `--chaos`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_launcher::{Fault, Injection, MemberId};

use super::chaos::{ChaosSchedule, FaultKind};
use super::chaos_report::ChaosReport;
use super::kill_spec::{KillSpec, Victim};
use super::options::Options;
use super::recovery_times::{FaultLog, FaultRecord, MemberState, Recovery};

/// The pending and the injected faults of a run, and their possible victims.
#[derive(Debug, Default)]
pub(super) struct Injector {
    /// The pending kills of `--kill`, in chronological order.
    pub(super) kills: Vec<KillSpec>,
    pub(super) chaos: Option<ChaosSchedule>,
    failure_timeout: Duration,
    /// Number of voting page servers.
    servers: u32,
    pub(super) log: FaultLog,
    /// The last known leader among the page servers.
    pub(super) leader: Option<MemberId>,
    /// The term in which a page server last became ready.
    pub(super) term: u64,
    targets: BTreeMap<MemberId, Target>,
    stopped: Option<Stopped>,
    /// Restarted members that chaos will kill again, each with the time of that kill.
    repeats: Vec<(Instant, MemberId)>,
    has_lost_disk: bool,
    due: Vec<(i32, Fault)>,
}

/// A process that is stopped with SIGSTOP.
#[derive(Debug, Clone, Copy)]
struct Stopped {
    pid: i32,
    /// `None` if the process is never resumed.
    resume_at: Option<Instant>,
}

/// The latest process of a member.
#[derive(Debug, Default)]
pub(super) struct Target {
    pub(super) pid: i32,
    pub(super) starts: u32,
    pub(super) is_ready: bool,
    is_alive: bool,
    /// Chaos kills the next process this long after its start.
    kill_next_after: Option<Duration>,
}

impl Injector {
    /// Schedules the faults of `--kill` and `--chaos`.
    pub(super) fn new(options: &Options, chaos: Option<ChaosSchedule>) -> Self {
        let mut kills = options.kill.clone();
        kills.sort_by_key(|kill| kill.at);
        Self {
            kills,
            chaos,
            failure_timeout: options.settings.failure_timeout,
            servers: options.page_servers,
            ..Self::default()
        }
    }

    pub(super) fn target(&mut self, member: MemberId) -> &mut Target {
        self.targets.entry(member).or_default()
    }

    pub(super) fn on_start(&mut self, member: MemberId, pid: i32, at: Instant) {
        let target = self.target(member);
        target.pid = pid;
        target.is_alive = true;
        target.starts += 1;
        let repeat = target.kill_next_after.take().map(|it| (at + it, member));
        self.repeats.extend(repeat);
    }

    /// Returns the id of the process that has exited.
    pub(super) fn on_exit(&mut self, member: MemberId) -> i32 {
        let target = self.targets.entry(member).or_default();
        target.is_alive = false;
        target.is_ready = false;
        self.stopped.take_if(|it| it.pid == target.pid);
        target.pid
    }

    /// Returns the faults that are due, if the program was set up at `set_up`.
    pub(super) fn poll(&mut self, set_up: Instant) -> Injection {
        let now = Instant::now();
        let since = now - set_up;
        let is_over = |stopped: &mut Stopped| stopped.resume_at.is_some_and(|at| at <= now);
        if let Some(Stopped { pid, .. }) = self.stopped.take_if(is_over) {
            self.due.push((pid, Fault::Resume));
            self.log.on_resumed(pid, now);
        }
        for kill in Vec::from_iter(self.kills.extract_if(.., |kill| kill.at <= since)) {
            let member = match kill.target {
                Victim::Member(member) => member,
                Victim::Leader => self.leader.unwrap_or(MemberId::Server(0)),
            };
            self.inject(member, FaultKind::Planned, since, None);
        }
        self.inject_chaos(now, since);
        for (_, member) in Vec::from_iter(self.repeats.extract_if(.., |(at, _)| *at <= now)) {
            self.inject(member, FaultKind::Repeated, since, None);
        }
        Injection {
            faults: std::mem::take(&mut self.due),
            next: self.next_due(set_up).map(|at| at - now),
            is_measuring: self.log.any_recovering(now),
        }
    }

    /// Injects the faults of `--chaos` that are due at `now`, which is `since` after the setup.
    fn inject_chaos(&mut self, now: Instant, since: Duration) {
        while let Some(fault) = self.chaos.as_mut().and_then(|chaos| chaos.take_due(since)) {
            // Stop at most one process at a time, and kill instead of stopping a second one. If all
            // processes were stopped, the job would look suspended and would never be recovered.
            let kind = match fault.kind {
                kind if kind.uses_sigstop() && self.stopped.is_some() => FaultKind::One,
                kind => kind,
            };
            let resume_at = fault
                .resume_percent
                .map(|percent| now + self.failure_timeout * percent / 100);
            for member in &fault.victims {
                self.inject(*member, kind, since, resume_at);
            }
            if let (Some(after), Some(first)) = (fault.repeat_after, fault.victims.first()) {
                self.target(*first).kill_next_after = Some(after);
            }
        }
    }

    /// Returns the time of the next fault or SIGCONT, if the program was set up at `set_up`.
    fn next_due(&self, set_up: Instant) -> Option<Instant> {
        let kill = self.kills.first().map(|kill| set_up + kill.at);
        let chaos = self.chaos.as_ref().and_then(ChaosSchedule::next_due);
        let chaos = chaos.map(|since| set_up + since);
        let resume = self.stopped.and_then(|stopped| stopped.resume_at);
        let repeat = self.repeats.iter().map(|(at, _)| *at).min();
        [kill, chaos, resume, repeat].into_iter().flatten().min()
    }

    /// Kills the process of `member`, or stops it until `resume_at`.
    fn inject(
        &mut self,
        member: MemberId,
        kind: FaultKind,
        since: Duration,
        resume_at: Option<Instant>,
    ) {
        // Once per `--chaos` run, a page server of an intact replicated heap loses its disk.
        let target = |number| self.targets.get(&MemberId::Server(number));
        let is_ready = |number| target(number).is_some_and(|it| it.is_ready);
        let may_lose_disk =
            self.chaos.is_some() && self.servers > 1 && (1..=self.servers).all(is_ready);
        let Some(target) = self.targets.get_mut(&member).filter(|it| it.is_alive) else {
            return;
        };
        let state = match member {
            _ if !target.is_ready && target.starts > 1 => MemberState::Recovering,
            _ if !target.is_ready => MemberState::Starting,
            MemberId::Station(_) => MemberState::Working,
            _ if self.leader == Some(member) => MemberState::Leading,
            MemberId::Server(_) => MemberState::Following,
        };
        let fault = if kind.uses_sigstop() {
            self.stopped = Some(Stopped {
                pid: target.pid,
                resume_at,
            });
            Fault::Suspend
        } else if member.is_server() && may_lose_disk && !self.has_lost_disk {
            self.has_lost_disk = true;
            Fault::LoseDisk
        } else {
            Fault::Kill
        };
        target.is_alive = fault == Fault::Suspend;
        self.due.push((target.pid, fault));
        self.log.push(FaultRecord {
            at_s: since.as_secs_f64(),
            kind,
            member,
            pid: target.pid,
            state,
            term_before: self.term,
            recovery: Recovery::default(),
            injected_at: Instant::now(),
        });
    }

    /// Returns the chaos report, or `None` without `--chaos`.
    pub(super) fn chaos_report(&self) -> Option<ChaosReport> {
        Some(ChaosReport::new(self.chaos.as_ref()?, &self.log.records))
    }
}
