//! Process faults: single and correlated crashes, freezes, slowdowns and clock skew.

use plurix_protocol::{Span, Time};

use super::Fault;
use crate::event_queue::{Event, Timer};
use crate::server;
use crate::trace::Lane;
use crate::world::World;

/// Range of the rate of a skewed clock, in thousandths.
const SKEWED_RATE_PERMILLE: std::ops::Range<u64> = 500..2001;

/// The processor of a simulated machine, which determines when its process handles events.
#[derive(Debug, Default)]
pub(crate) struct Cpu {
    /// Incremented when a process starts or ends, so that the timers of earlier processes are
    /// ignored.
    pub(crate) process_id: u64,
    pub(crate) frozen_until: Time,
    pub(crate) slowdown: Slowdown,
}

impl Cpu {
    /// Ends a freeze or a slowdown.
    pub(crate) fn heal(&mut self) {
        (self.frozen_until, self.slowdown) = Default::default();
    }
}

/// A temporary slowdown of a process, during which every event takes a fixed time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Slowdown {
    per_event: Span,
    until: Time,
    /// When the process finishes its current event and can handle the next one.
    pub(crate) busy_until: Time,
}

impl Slowdown {
    /// Accounts for the time that the process spends on an event that starts at `now`.
    pub(crate) fn on_event(&mut self, now: Time) {
        if now < self.until {
            self.busy_until = now + self.per_event;
        }
    }
}

impl World {
    pub(super) fn inject_process_fault(&mut self, fault: Fault) {
        let member = self.rng.index(self.members.len());
        match fault {
            Fault::CrashOpening => self.armed_faults.openings = self.rng.within(1..4) as u32,
            Fault::CrashLoop => self.crash_loop(member),
            Fault::CrashMany => self.crash_many(),
            Fault::CrashWithLeader => {
                self.crash_many();
                self.end_leader(server::ExitCause::Kill);
            }
            Fault::FreezeStation => {
                self.members[member].cpu.frozen_until = self.freeze_end(Lane::Station(member));
            }
            Fault::SlowStation => self.members[member].cpu.slowdown = self.random_slowdown(5_000),
            Fault::SkewClock => self.skew_clock(member),
            _ => self.crash_member(member),
        }
    }

    /// Draws the end of a freeze of `lane`. It lasts up to twice the failure timeout, or very close
    /// to the timeout. Teams use short freezes.
    pub(super) fn freeze_end(&mut self, lane: Lane) -> Time {
        let timeout = self.plan.leader.failure_timeout;
        let span = if self.has_team() {
            Span::from_micros(self.rng.log_uniform(10..50_000))
        } else if self.rng.chance(50) {
            self.rng.around(timeout)
        } else {
            Span(timeout.0 / 100 * self.rng.within(95..106))
        };
        self.note_at(lane, format_args!("freezes for {span:?}"));
        self.now + span
    }

    pub(super) fn random_slowdown(&mut self, max_us: u64) -> Slowdown {
        Slowdown {
            per_event: Span::from_micros(self.rng.log_uniform(10..max_us)),
            until: self.now + self.rng.around(Span::from_millis(50)),
            busy_until: Time(0),
        }
    }

    fn crash_loop(&mut self, member: usize) {
        let mut at = self.now;
        for _ in 0..self.rng.within(2..8) {
            self.queue.push(at, Event::Crash(member));
            at = at + self.rng.around(Span::from_millis(20));
        }
    }

    fn crash_many(&mut self) {
        let percent = self.rng.pick(&[20, 60, 100]);
        for member in self.random_members(percent) {
            self.crash_member(member);
        }
    }

    /// Called when a station opens a session. If a `CrashOpening` fault is armed, makes the station
    /// or the leader crash during the handshake.
    pub(crate) fn on_session_opening(&mut self, member: usize) {
        if self.armed_faults.openings == 0 {
            return;
        }
        self.armed_faults.openings -= 1;
        let at = self.now + self.rng.around(Span::from_millis(1));
        if self.rng.chance(30) {
            self.server.kill_after(self.rng.within(1..32));
        } else {
            self.queue.push(at, Event::Crash(member));
        }
    }

    /// Changes the rate of a clock, and sometimes makes it jump forward.
    fn skew_clock(&mut self, member: usize) {
        let now = self.now;
        let permille = self.clock_rng.within(SKEWED_RATE_PERMILLE);
        let mean_jump = Span(self.plan.leader.failure_timeout.0 / 2);
        let jump = match self.clock_rng.chance(30) {
            true => self.clock_rng.around(mean_jump),
            false => Span(0),
        };
        let count = self.members.len() as u64 + 1;
        let is_leader = self.clock_rng.below(count) == 0;
        let clock = match is_leader {
            true => &mut self.server.clock,
            false => &mut self.members[member].clock,
        };
        clock.skew(now, permille, jump);
        self.reschedule_ticks();
        let station = if is_leader { None } else { Some(member) };
        self.note(format_args!(
            "the clock of {station:?} runs at {permille} permille after a jump of {} us",
            jump.0 / 1000
        ));
    }

    /// Resets all clock rates to the plan's range without changing the current readings.
    pub(super) fn restore_clock_rates(&mut self) {
        let (now, rates) = (self.now, self.plan.clock_permille.clone());
        let clocks = self.members.iter_mut().map(|member| &mut member.clock);
        for clock in clocks.chain([&mut self.server.clock]) {
            clock.skew(now, self.clock_rng.within(rates.clone()), Span(0));
        }
        self.reschedule_ticks();
    }

    /// Ticks all processes immediately, because a clock change may have moved their deadlines
    /// forward.
    fn reschedule_ticks(&mut self) {
        for member in 0..self.members.len() {
            if let Some(process) = &mut self.members[member].process {
                process.tick_at = None;
                self.schedule_timer(self.now, Lane::Station(member), Timer::Tick);
            }
        }
        if let Some(process) = &mut self.server.process {
            process.tick_at = None;
            self.schedule_timer(self.now, Lane::Leader, Timer::Tick);
        }
    }
}
