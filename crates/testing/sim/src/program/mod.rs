//! A station's program as a state machine. It suspends wherever a real program would block: on a
//! page miss, during think time, and while it waits for a commit reply.
//!
//! ```text
//!            begin          missing page           commit requested
//!   Idle ----------> Running -----------> Missing       |
//!    ^                | ^  ^                 |          v
//!    |                | |  +-----installed---+      Committing
//!    |    think, wake v |                                |
//!    |              Thinking                             |
//!    +---- abort, too old, lost, read-only, reply -------+
//! ```
//!
//! A program that requests the latest snapshot waits in `AwaitingLatest` before it begins.

mod access;

use std::fmt::Debug;

use plurix_memory::AccessError;
use plurix_protocol::station::{Miss, Outcome, State};
use plurix_protocol::{Span, Time};
use plurix_wire::message::CommitRejection;
use plurix_wire::{CommitId, Generation, PageNumber};

use crate::event_queue::Timer;
use crate::oracle::blackbox::Outcome as Seen;
use crate::oracle::{
    Attempt, CommitPoint, Result, Violation, fail, memory_bounds, opacity, require,
};
use crate::station_driver::Role;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::workload::{Author, Script, Step, unique_value};
use crate::world::{Phase, World};
use access::perform;

const ORACLE: &str = "program";
/// Maximum number of retries of a script before a new one is generated.
const TRIES_MAX: u32 = 8;

/// Minimum duration of a transaction that never blocks. Without it, a read-only program would
/// prevent virtual time from advancing.
const MIN_TRANSACTION_TIME: Span = Span::from_micros(20);

/// Execution state of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ProgramState {
    #[default]
    Idle,
    /// Waiting for the latest snapshot.
    AwaitingLatest,
    Running,
    Thinking,
    Missing(PageNumber),
    Committing,
}

/// The program of one station process.
#[derive(Debug, Default)]
pub(crate) struct Program {
    pub(crate) run_state: ProgramState,
    script: Script,
    next: usize,
    tries: u32,
    pub(crate) attempt: Attempt,
    /// Whether the commit request was resent after the leader had already logged it.
    resent_after_logging: bool,
    /// Set if this program has requested the latest snapshot for its next attempt.
    min_snapshot: Option<MinSnapshot>,
    /// The sum of the balances read so far.
    total: i64,
    number: u64,
    /// Identifies the current wake-up timer. Timers with other tokens are stale.
    wake_token: u64,
}

/// A request for the latest snapshot.
#[derive(Debug, Clone, Copy)]
struct MinSnapshot {
    requested_at: Time,
    /// The latest commit that had been acknowledged to any station at the time of the request.
    required: CommitPoint,
}

impl Program {
    /// Starts the script from its first step, as attempt `number`.
    fn begin(&mut self, number: u64, attempt: Attempt) {
        self.tries += 1;
        self.number = number;
        self.next = 0;
        self.resent_after_logging = false;
        self.run_state = ProgramState::Running;
        self.attempt = attempt;
        self.total = 0;
    }

    /// Records that the commit request was sent, and checks that a resend uses the same ID. Returns
    /// whether this is a resend.
    pub(crate) fn on_commit_sent(&mut self, id: CommitId, is_logged: bool) -> Result<bool> {
        let before = self.attempt.id.replace(id);
        require!(
            before.is_none_or(|before| before == id),
            "commit {before:?} was resent with the different ID {id}"
        );
        self.resent_after_logging |= before.is_some() && is_logged;
        Ok(before.is_some())
    }
}

impl World {
    pub(crate) fn wake_after(&mut self, index: usize, span: Span) {
        if let Some(process) = &mut self.members[index].process {
            process.program.wake_token += 1;
            let wake = Timer::Wake(process.program.wake_token);
            self.schedule_timer(self.now + span, Lane::Station(index), wake);
        }
    }

    /// Handles the expiry of a program's wake-up timer.
    pub(crate) fn wake(&mut self, index: usize, token: u64) -> Result<()> {
        let Some(process) = &mut self.members[index].process else {
            return Ok(());
        };
        if process.program.wake_token != token {
            return Ok(());
        }
        match process.program.run_state {
            ProgramState::Idle => self.request_latest_or_begin(index)?,
            ProgramState::Thinking => process.program.run_state = ProgramState::Running,
            // The program's commit timeout has expired.
            ProgramState::Committing if !process.station.has_commit_result() => {
                return self.abandon_commit(index);
            }
            _ => {}
        }
        self.drive_station(index)
    }

    /// Abandons a commit whose outcome is unknown. The station is unusable afterward and is
    /// restarted.
    fn abandon_commit(&mut self, index: usize) -> Result<()> {
        self.abandon_transaction(index);
        let process = self.members[index].process.as_mut().expect("running");
        process.station.abandon_transaction(&mut process.memory);
        process.program.run_state = ProgramState::Idle;
        self.note_at(Lane::Station(index), "abandons its commit");
        self.stop_member(index)
    }

    /// Begins a transaction, or sometimes requests the latest snapshot first. A program may request
    /// it more than once.
    fn request_latest_or_begin(&mut self, index: usize) -> Result<()> {
        let member = &mut self.members[index];
        let leaves = self.plan.workload.leave_permille;
        if self.phase == Phase::Chaos && member.random.below(1000) < leaves {
            return self.stop_member(index);
        }
        let percent = self.plan.workload.latest_percent;
        let process = member.process.as_mut().expect("running");
        // In invalidate mode, the version store lacks the data that stations retain, so a retry
        // must begin at the latest snapshot to see recent changes.
        let is_retry = process.program.tries > 0 && self.plan.is_invalidate_mode();
        let wants_latest = member.random.chance(percent) || is_retry;
        if !wants_latest || process.station.state() != State::Active {
            return self.begin(index);
        }
        process.station.request_latest();
        process.program.min_snapshot = Some(MinSnapshot {
            requested_at: self.now,
            required: self.oracles.last_acknowledged,
        });
        process.program.run_state = ProgramState::AwaitingLatest;
        Ok(())
    }

    /// Checks whether the latest snapshot has arrived, or the request was lost with the connection.
    /// Returns `true` if it has arrived.
    fn poll_latest(&mut self, index: usize) -> Result<bool> {
        let member = &mut self.members[index];
        let process = member.process.as_mut().expect("running");
        if process.station.state() != State::Active {
            process.program.run_state = ProgramState::Idle;
            process.program.min_snapshot = None;
            self.wake_after(index, Span::from_micros(100));
        } else if process.station.has_latest() {
            process.program.run_state = ProgramState::Idle;
            if member.random.chance(20) {
                // Sometimes ignore the latest snapshot that just arrived. When the program wakes
                // up, it begins a transaction or requests the latest snapshot again.
                process.program.min_snapshot = None;
                self.wake_after(index, Span::from_millis(1));
            } else {
                self.begin(index)?;
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Begins the next transaction, or retries later if the station has no session.
    fn begin(&mut self, index: usize) -> Result<()> {
        if self.phase == Phase::Quiesce {
            return Ok(());
        }
        self.evict_and_prefetch(index);
        let audit = self.audit_rng.chance(self.plan.audit_percent);
        let member = &mut self.members[index];
        let process = member.process.as_mut().expect("running");
        let held_before = process.station.pages_held() + process.station.pages_queued();
        let Some(number) = process.station.begin(&mut process.memory) else {
            self.wake_after(index, Span::from_millis(1));
            return Ok(());
        };
        let present = process.memory.present_count();
        process.cache_at_begin =
            memory_bounds::check_cache_at_begin(&process.station, present, &self.plan.station)?;
        if process.cache_at_begin.pages < held_before {
            self.stats.cover(CoveragePoint::CacheFull);
        }
        let at = CommitPoint::new(process.generation, number);
        let incarnation = process.station.incarnation();
        if let Some(incarnation) = incarnation {
            let verdict = process.session_tracker.on_begin(incarnation, at);
            self.oracles.unless_black_box_only(verdict)?;
        }
        let min_snapshot = process.program.min_snapshot.take();
        if let (Some(history), Some(incarnation)) = (&mut self.history, incarnation) {
            history.rolled_back |= at.generation > Generation(0);
            let requested_at = min_snapshot.map(|snapshot| snapshot.requested_at);
            history.on_begin(index, incarnation.0, self.now, requested_at);
        }
        if let Some(MinSnapshot { required, .. }) = min_snapshot {
            let verdict = process.session_tracker.check_latest(at, required);
            self.oracles.unless_black_box_only(verdict)?;
        }
        let attempt = self.oracles.begin_attempt(at, incarnation);
        if audit && !attempt.is_rolled_back {
            let verdict = opacity::check_memory(&self.oracles.model, &process.memory, at);
            self.oracles.unless_black_box_only(verdict)?;
        }
        member.attempts += 1;
        let program = &mut process.program;
        if program.tries == 0 || program.tries > TRIES_MAX {
            program.tries = 0;
            let workload = &self.plan.workload;
            let writes = member.role != Role::Reader;
            let author = Author { index, writes };
            program.script = match self.phase {
                Phase::Chaos => Script::draw(workload, author, &mut member.random),
                _ => Script::liveness_probe(workload, author, &mut member.random),
            };
        }
        let kind = program.script.kind;
        program.begin(member.attempts, attempt);
        self.note_at(
            Lane::Station(index),
            format_args!("begins {kind:?} at {at}"),
        );
        Ok(())
    }

    /// Randomly evicts and prefetches pages between transactions.
    fn evict_and_prefetch(&mut self, index: usize) {
        let member = &mut self.members[index];
        let process = member.process.as_mut().expect("running");
        let workload = &self.plan.workload;
        if member.random.chance(workload.evict_percent) {
            let random = &mut member.random;
            let present: Vec<PageNumber> = process.memory.present_pages().collect();
            let victims = present.into_iter().filter(|_| random.chance(50));
            process.station.evict(victims, &mut process.memory);
        }
        if member.random.chance(workload.prefetch_percent) {
            let first = PageNumber(member.random.below(workload.pages) as u32);
            let remaining = workload.pages as u32 - first.0;
            process.station.prefetch(first, remaining.min(4));
        }
    }

    /// Runs a station's program until it blocks.
    pub(crate) fn advance_program(&mut self, index: usize) -> Result<()> {
        while let Some(process) = &mut self.members[index].process {
            match process.program.run_state {
                ProgramState::Idle | ProgramState::Thinking => return Ok(()),
                ProgramState::AwaitingLatest => {
                    if !self.poll_latest(index)? {
                        return Ok(());
                    }
                }
                ProgramState::Running => self.run_step(index)?,
                ProgramState::Missing(page) => match process.station.miss(page, &process.memory) {
                    Miss::Pending => return Ok(()),
                    Miss::Installed => process.program.run_state = ProgramState::Running,
                    Miss::SnapshotTooOld => {
                        self.stats.cover(CoveragePoint::SnapshotTooOld);
                        self.abort_attempt(index, Miss::SnapshotTooOld);
                    }
                    Miss::SessionLost => self.abort_attempt(index, Miss::SessionLost),
                },
                ProgramState::Committing if process.station.has_commit_result() => {
                    self.handle_commit_result(index)?
                }
                ProgramState::Committing => return Ok(()),
            }
        }
        Ok(())
    }

    fn run_step(&mut self, index: usize) -> Result<()> {
        let oracles = &self.oracles;
        let process = self.members[index].process.as_mut().expect("running");
        let program = &process.program;
        let Some(step) = program.script.steps.get(program.next).cloned() else {
            self.finish_script(index);
            return Ok(());
        };
        if let Step::Think(span) = step {
            process.program.next += 1;
            process.program.run_state = ProgramState::Thinking;
            self.wake_after(index, span);
            return Ok(());
        }
        if step == Step::CheckTotal {
            let (total, at) = (program.total, program.attempt.at);
            process.program.next += 1;
            require!(total == 0, in "bank", "the accounts sum to {total} instead of 0 at {at}");
            return Ok(());
        }
        let value = unique_value(index, program.number, program.next);
        let history = &mut self.history;
        let done = perform(process, &step, value, |attempt, range, seen| {
            if let Some(history) = history {
                history.on_read(index, attempt, range.start, seen);
            }
            oracles.unless_black_box_only(opacity::check_read(&oracles.model, attempt, range, seen))
        });
        match done {
            Ok(checked) => {
                process.program.next += 1;
                checked
            }
            Err(AccessError::Missing { page }) => {
                process.program.run_state = ProgramState::Missing(page);
                Ok(())
            }
            Err(other) => Err(Violation::new(ORACLE, other)),
        }
    }

    /// Ends the script, and requests a commit if it wrote anything.
    fn finish_script(&mut self, index: usize) {
        let process = self.members[index].process.as_mut().expect("running");
        if process.program.script.abort {
            return self.abort_attempt(index, "aborted");
        }
        let writes = process.memory.write_set();
        if writes.is_empty() {
            process.program.tries = 0;
            let counts_as_progress =
                self.phase == Phase::Liveness && self.members[index].role == Role::Reader;
            self.members[index].liveness_commits += u32::from(counts_as_progress);
            self.record_outcome(index, Seen::Committed);
            return self.abort_attempt(index, "read-only");
        }
        let reads = process.memory.read_set();
        process.station.commit(reads, writes);
        process.program.run_state = ProgramState::Committing;
        let workload = &self.plan.workload;
        let member = &mut self.members[index];
        if self.phase == Phase::Chaos && member.random.below(1000) < workload.abandon_permille {
            let timeout = member.random.micros(workload.commit_timeout_us.clone());
            self.wake_after(index, timeout);
        }
    }

    fn abort_attempt(&mut self, index: usize, result: impl Debug) {
        self.record_outcome(index, Seen::Aborted);
        let process = self.members[index].process.as_mut().expect("running");
        process.station.abort(&mut process.memory);
        self.end_attempt(index, result, MIN_TRANSACTION_TIME);
    }

    /// Records the outcome of the running transaction in the history, unless it is already
    /// recorded.
    pub(crate) fn record_outcome(&mut self, index: usize, outcome: Seen) {
        if let (Some(history), Some(process)) = (&mut self.history, &self.members[index].process) {
            history.on_end(index, &process.program.attempt, self.now, outcome);
        }
    }

    /// Ends the current attempt and schedules the next one after at least `min_pause`.
    fn end_attempt(&mut self, index: usize, result: impl Debug, min_pause: Span) {
        let member = &mut self.members[index];
        let process = member.process.as_mut().expect("running");
        process.program.run_state = ProgramState::Idle;
        let idle = member.random.micros(self.plan.workload.idle_us.clone());
        let pause = member.random.micros(self.plan.workload.backoff_us.clone());
        let backoff = Span(pause.0 * u64::from(process.program.tries));
        self.note_at(Lane::Station(index), format_args!("ends with {result:?}"));
        self.wake_after(index, backoff.max(min_pause).max(idle));
    }

    /// Handles the acknowledgment of a commit.
    fn on_committed(&mut self, index: usize, attempt: &Attempt, at: CommitPoint) -> Result<()> {
        let member = &mut self.members[index];
        member.liveness_commits += u32::from(self.phase == Phase::Liveness);
        let process = member.process.as_mut().expect("running");
        process.program.tries = 0;
        if process.program.resent_after_logging {
            self.stats.cover(CoveragePoint::RetryAnsweredFromOutcomes);
        }
        process.session_tracker.on_commit(at);
        self.oracles.on_acknowledged(attempt, at, true)?;
        if member.random.chance(self.plan.durable_percent) {
            let (number, known) = (at.number, process.station.request_durable(at.number));
            require!(
                known,
                "commit {number} was acknowledged but is unknown to the station"
            );
        }
        Ok(())
    }

    fn handle_commit_result(&mut self, index: usize) -> Result<()> {
        let audit = self.audit_rng.chance(self.plan.audit_percent);
        let process = self.members[index].process.as_mut().expect("running");
        let outcome = process.station.finish_commit(&mut process.memory);
        let seen = match outcome {
            Outcome::Committed(_) => Seen::Committed,
            Outcome::Rejected(_) | Outcome::SessionLost => Seen::Aborted,
            Outcome::Unknown => Seen::Unknown,
        };
        self.record_outcome(index, seen);
        let process = self.members[index].process.as_mut().expect("running");
        let attempt = std::mem::take(&mut process.program.attempt);
        let generation = process.generation;
        match outcome {
            Outcome::Committed(number) => {
                self.on_committed(index, &attempt, CommitPoint::new(generation, number))?;
            }
            Outcome::Rejected(CommitRejection::PredecessorRejected) => {
                fail!("a commit without a predecessor got PredecessorRejected")
            }
            Outcome::Rejected(reason) => {
                self.oracles.on_commit_rejected(&attempt)?;
                let is_full = reason == CommitRejection::LogFull;
                self.stats.cover_if(is_full, CoveragePoint::LogFull);
            }
            Outcome::SessionLost | Outcome::Unknown => {}
        }
        // After a commit reply, memory must match the new snapshot.
        if audit
            && !attempt.is_rolled_back
            && matches!(outcome, Outcome::Committed(_) | Outcome::Rejected(_))
            && let Some(process) = &self.members[index].process
            && process.station.incarnation().is_some()
        {
            let at = CommitPoint::new(generation, process.station.snapshot());
            let verdict = opacity::check_memory(&self.oracles.model, &process.memory, at);
            self.oracles.unless_black_box_only(verdict)?;
        }
        self.end_attempt(index, outcome, Span(0));
        Ok(())
    }
}
