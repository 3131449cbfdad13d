//! A station's program as a machine that stops wherever a real one would wait: on a miss, in
//! thought, and for the answer to its commit.
//!
//! ```text
//!  (asking)  begin          missing page            asked to commit
//!   Idle ----------> Running -----------> Missing       |
//!    ^                | ^  ^                 |          v
//!    |                | |  +-----installed---+      Committing
//!    |    think, wake v |                                |
//!    |              Thinking                             |
//!    +---- abort, too old, lost, read only, answered ----+
//! ```

use std::ops::Range;

use plurix_memory::AccessError;
use plurix_protocol::Span;
use plurix_protocol::station::{Miss, Outcome, State};
use plurix_wire::message::CommitRejection;
use plurix_wire::{CommitId, PageNumber};

use crate::event_queue::Timer;
use crate::oracle::blackbox::Outcome as Seen;
use crate::oracle::{Attempt, CommitPoint, Violation, bank, demand, memory_bounds, opacity};
use crate::station_driver::{Process, Role};
use crate::stats::CoveragePoint;
use crate::trace::{AttemptResult, EntryKind, Lane};
use crate::workload::{Author, REGISTER_BYTES, Script, Step, fill, unique_value};
use crate::world::{Phase, World};

const ORACLE: &str = "program";
/// A script is tried again so often before another one is drawn.
const TRIES_MAX: u32 = 8;

/// What a transaction takes that waits for nobody: without it, time would stand still for a program
/// that only reads.
const MIN_TRANSACTION_TIME: Span = Span::from_micros(20);

/// Where a program stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ProgramState {
    #[default]
    Idle,
    /// For the newest snapshot.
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
    /// It was sent again when the log had it already.
    resent_after_logging: bool,
    /// The newest commit answered to anybody when it asked for the newest snapshot.
    min_snapshot: Option<CommitPoint>,
    /// The sum of the balances read so far.
    total: i64,
    number: u64,
    /// Names the wake-up that counts.
    wake_token: u64,
}

impl Program {
    /// The script runs from its beginning, as attempt `number`.
    fn begin(&mut self, number: u64, at: CommitPoint, answered_before: CommitPoint) {
        self.tries += 1;
        self.number = number;
        self.next = 0;
        self.resent_after_logging = false;
        self.run_state = ProgramState::Running;
        self.attempt = Attempt {
            at,
            acknowledged_before: answered_before,
            ..Attempt::default()
        };
        self.total = 0;
    }

    /// The station sends the commit under this id; sent again, it is the same. Returns whether it
    /// was sent before.
    pub(crate) fn on_commit_sent(
        &mut self,
        id: CommitId,
        is_logged: bool,
    ) -> Result<bool, Violation> {
        let before = self.attempt.id.replace(id);
        demand!(
            before.is_none_or(|before| before == id),
            "{before:?} is sent again as {id}"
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

    /// The time that a program waited for has come.
    pub(crate) fn wake(&mut self, index: usize, token: u64) -> Result<(), Violation> {
        let Some(process) = &mut self.members[index].process else {
            return Ok(());
        };
        if process.program.wake_token != token {
            return Ok(());
        }
        match process.program.run_state {
            ProgramState::Idle => self.request_latest_or_begin(index)?,
            ProgramState::Thinking => process.program.run_state = ProgramState::Running,
            // It has waited for its answer for as long as it wanted to.
            ProgramState::Committing if !process.station.has_commit_result() => {
                return self.abandon_commit(index);
            }
            ProgramState::AwaitingLatest
            | ProgramState::Running
            | ProgramState::Missing(_)
            | ProgramState::Committing => {}
        }
        self.drive_station(index)
    }

    /// A program gives up a commit without knowing what becomes of it. Its station is of no use any
    /// more, and another one is opened.
    fn abandon_commit(&mut self, index: usize) -> Result<(), Violation> {
        self.abandon_transaction(index);
        if let Some(process) = &mut self.members[index].process {
            process.station.abandon_transaction(&mut process.memory);
            process.program.run_state = ProgramState::Idle;
            self.stats.abandoned += 1;
            self.note_at(Lane::Station(index), format_args!("gives up its commit"));
        }
        self.stop_member(index)
    }

    /// Sometimes a program wants to see all that anybody has done so far; it may ask twice.
    fn request_latest_or_begin(&mut self, index: usize) -> Result<(), Violation> {
        let member = &mut self.members[index];
        let leaves = self.plan.workload.leave_permille;
        if self.phase == Phase::Chaos && member.random.below(1000) < leaves {
            return self.stop_member(index);
        }
        let percent = self.plan.workload.latest_percent;
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        // Where no history has what stations keep, only who begins at the newest snapshot sees what was changed since.
        let is_retry = process.program.tries > 0 && self.plan.is_invalidate_mode();
        let wants_latest = member.random.chance(percent) || is_retry;
        if !wants_latest || process.station.state() != State::Active {
            return self.begin(index);
        }
        process.station.request_latest();
        process.program.min_snapshot = Some(self.oracles.last_acknowledged);
        if let Some(history) = &mut self.history {
            history.on_latest_requested(index, self.now);
        }
        process.program.run_state = ProgramState::AwaitingLatest;
        Ok(())
    }

    /// The newest snapshot is here, or the question was lost with the connection.
    fn poll_latest(&mut self, index: usize) -> Result<bool, Violation> {
        let member = &mut self.members[index];
        let Some(process) = &mut member.process else {
            return Ok(false);
        };
        if process.station.state() != State::Active {
            process.program.run_state = ProgramState::Idle;
            process.program.min_snapshot = None;
            self.wake_after(index, Span::from_micros(100));
        } else if process.station.has_latest() {
            process.program.run_state = ProgramState::Idle;
            if member.random.chance(20) {
                // It changes its mind, and begins later, or asks again.
                process.program.min_snapshot = None;
                self.wake_after(index, Span::from_millis(1));
            } else {
                self.begin(index)?;
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Begins the next transaction, or looks again later if the station is no member.
    fn begin(&mut self, index: usize) -> Result<(), Violation> {
        if self.phase == Phase::Quiesce {
            return Ok(());
        }
        self.evict_and_prefetch(index);
        let audit = self.audit_rng.chance(self.plan.audit_percent);
        let answered_before = self.oracles.last_acknowledged;
        let member = &mut self.members[index];
        let Some(process) = &mut member.process else {
            return Ok(());
        };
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
        let generation = process.generation;
        let at = CommitPoint::new(generation, number);
        let incarnation = process.station.incarnation();
        if let Some(incarnation) = incarnation {
            self.oracles
                .unless_black_box_only(process.session_tracker.on_begin(incarnation, at))?;
        }
        let min_snapshot = process.program.min_snapshot.take();
        if let (Some(history), Some(incarnation)) = (&mut self.history, incarnation) {
            history.on_begin(index, incarnation.0, self.now, at, min_snapshot.is_some());
        }
        if let Some(required) = min_snapshot {
            self.oracles
                .unless_black_box_only(process.session_tracker.check_latest(at, required))?;
        }
        let is_rolled_back = incarnation.is_some_and(|incarnation| {
            self.oracles.rolled_back_incarnations.contains(&incarnation)
        });
        if audit && !is_rolled_back {
            let verdict = opacity::check_memory(&self.oracles.model, &process.memory, at);
            self.oracles.unless_black_box_only(verdict)?;
        }
        member.attempts += 1;
        let program = &mut process.program;
        if program.tries == 0 || program.tries > TRIES_MAX {
            program.tries = 0;
            let workload = &self.plan.workload;
            let writes = member.role != Role::Reader;
            let is_first = member.attempts == 1;
            let author = Author {
                index,
                writes,
                is_first,
            };
            program.script = match self.phase {
                Phase::Chaos => Script::draw(workload, author, &mut member.random),
                _ => Script::liveness_probe(workload, author, &mut member.random),
            };
        }
        let kind = program.script.kind.name();
        program.begin(member.attempts, at, answered_before);
        program.attempt.is_rolled_back = is_rolled_back;
        self.stats.attempts += 1;
        *self.stats.scripts.entry(kind).or_default() += 1;
        let begins = EntryKind::Began {
            station: index,
            generation,
            snapshot: number,
        };
        self.record(begins, format_args!("{kind}"));
        Ok(())
    }

    /// Between transactions: gives up pages, asks for others.
    fn evict_and_prefetch(&mut self, index: usize) {
        let member = &mut self.members[index];
        let (Some(process), workload) = (&mut member.process, &self.plan.workload) else {
            return;
        };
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

    /// The program goes on as far as it can.
    pub(crate) fn advance_program(&mut self, index: usize) -> Result<(), Violation> {
        loop {
            let Some(process) = &mut self.members[index].process else {
                return Ok(());
            };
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
                        self.stats.too_old += 1;
                        self.stats.cover(CoveragePoint::SnapshotTooOld);
                        self.abort_attempt(index, AttemptResult::TooOld);
                    }
                    Miss::SessionLost => {
                        self.stats.lost += 1;
                        self.abort_attempt(index, AttemptResult::Lost);
                    }
                },
                ProgramState::Committing if process.station.has_commit_result() => {
                    self.handle_commit_result(index)?
                }
                ProgramState::Committing => return Ok(()),
            }
        }
    }

    fn run_step(&mut self, index: usize) -> Result<(), Violation> {
        let oracles = &self.oracles;
        let Some(process) = &mut self.members[index].process else {
            return Ok(());
        };
        let program = &process.program;
        let Some(step) = program.script.steps.get(program.next).cloned() else {
            self.finish_script(index);
            return Ok(());
        };
        if let Step::Prefetch(first, count) = step {
            process.station.prefetch(first, count);
            process.program.next += 1;
            return Ok(());
        }
        if let Step::Think(span) = step {
            process.program.next += 1;
            process.program.run_state = ProgramState::Thinking;
            self.wake_after(index, span);
            return Ok(());
        }
        if step == Step::CheckTotal {
            let (total, at) = (program.total, program.attempt.at);
            process.program.next += 1;
            return bank::check_total(total, self.plan.workload.accounts, at);
        }
        let value = unique_value(index, program.number, program.next);
        let history = &mut self.history;
        let done = perform(process, &step, value, |attempt, range, seen| {
            if let Some(history) = history {
                history.on_read(index, attempt, range.clone(), seen);
            }
            oracles.unless_black_box_only(opacity::check_read(&oracles.model, attempt, range, seen))
        });
        match done {
            Ok(checked) => {
                process.program.next += 1;
                checked
            }
            Err(AccessError::Missing { page }) => {
                self.stats.misses += 1;
                process.program.run_state = ProgramState::Missing(page);
                Ok(())
            }
            Err(other) => Err(Violation::new(ORACLE, other)),
        }
    }

    /// The script is at its end: commits what was written, if anything was.
    fn finish_script(&mut self, index: usize) {
        let Some(process) = &mut self.members[index].process else {
            return;
        };
        if process.program.script.abort {
            self.stats.aborts += 1;
            return self.abort_attempt(index, AttemptResult::Aborted);
        }
        let writes = process.memory.write_set();
        if writes.is_empty() {
            self.stats.read_only += 1;
            process.program.tries = 0;
            let counts_as_progress =
                self.phase == Phase::Liveness && self.members[index].role == Role::Reader;
            self.members[index].liveness_commits += u32::from(counts_as_progress);
            self.record_outcome(index, Seen::Committed);
            return self.abort_attempt(index, AttemptResult::ReadOnly);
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

    fn abort_attempt(&mut self, index: usize, result: AttemptResult) {
        self.record_outcome(index, Seen::Aborted);
        if let Some(process) = &mut self.members[index].process {
            process.station.abort(&mut process.memory);
            self.end_attempt(index, result, MIN_TRANSACTION_TIME);
        }
    }

    /// Notes what became of the running transaction, unless that is noted already.
    fn record_outcome(&mut self, index: usize, outcome: Seen) {
        if let (Some(history), Some(process)) = (&mut self.history, &self.members[index].process) {
            history.on_end(index, &process.program.attempt, self.now, outcome);
        }
    }

    /// The transaction is over: pauses before the next one, so long at least.
    fn end_attempt(&mut self, index: usize, result: AttemptResult, min_pause: Span) {
        let member = &mut self.members[index];
        if let Some(process) = &mut member.process {
            process.program.run_state = ProgramState::Idle;
            let idle = member.random.micros(self.plan.workload.idle_us.clone());
            let pause = member.random.micros(self.plan.workload.backoff_us.clone());
            let backoff = Span(pause.0 * u64::from(process.program.tries));
            let station = index;
            self.record(EntryKind::Finished { station, result }, format_args!(""));
            self.wake_after(index, backoff.max(min_pause).max(idle));
        }
    }

    /// The answer says that the transaction has happened.
    fn on_committed(
        &mut self,
        index: usize,
        attempt: &Attempt,
        at: CommitPoint,
    ) -> Result<(), Violation> {
        let member = &mut self.members[index];
        member.liveness_commits += u32::from(self.phase == Phase::Liveness);
        let Some(process) = &mut member.process else {
            return Ok(());
        };
        process.program.tries = 0;
        if process.program.resent_after_logging {
            self.stats.cover(CoveragePoint::RetryAnsweredFromOutcomes);
        }
        process.session_tracker.on_commit(at);
        self.oracles.on_commit_acknowledged(attempt, at)?;
        self.stats.acknowledged += 1;
        if member.random.chance(self.plan.durable_percent) {
            let (number, known) = (at.number, process.station.request_durable(at.number));
            demand!(known, "{number} was answered and is not known");
        }
        Ok(())
    }

    fn handle_commit_result(&mut self, index: usize) -> Result<(), Violation> {
        let audit = self.audit_rng.chance(self.plan.audit_percent);
        let Some(process) = &mut self.members[index].process else {
            return Ok(());
        };
        let outcome = process.station.finish_commit(&mut process.memory);
        self.record_outcome(index, history_outcome(outcome));
        let Some(process) = &mut self.members[index].process else {
            return Ok(());
        };
        let attempt = std::mem::take(&mut process.program.attempt);
        let generation = process.generation;
        let result = match outcome {
            Outcome::Committed(number) => {
                self.on_committed(index, &attempt, CommitPoint::new(generation, number))?;
                AttemptResult::Committed(number)
            }
            Outcome::Rejected(reason) => {
                self.oracles.on_commit_rejected(&attempt)?;
                match reason {
                    CommitRejection::Conflict(lines) => {
                        self.stats.conflicts += 1;
                        AttemptResult::Conflict(lines.page)
                    }
                    CommitRejection::LogFull => {
                        self.stats.log_full += 1;
                        self.stats.cover(CoveragePoint::LogFull);
                        AttemptResult::LogFull
                    }
                    CommitRejection::PredecessorRejected => {
                        demand!(false, "a request that follows none is behind one");
                        AttemptResult::LogFull
                    }
                }
            }
            Outcome::SessionLost => {
                self.stats.lost += 1;
                AttemptResult::Lost
            }
            Outcome::Unknown => {
                self.stats.unknown += 1;
                let number = attempt.id.and_then(|id| self.oracles.model.number_of(id));
                AttemptResult::Unknown(number)
            }
        };
        if audit
            && !attempt.is_rolled_back
            && let Some(process) = &self.members[index].process
        {
            // After an answer, memory is as of the new snapshot.
            if matches!(outcome, Outcome::Committed(_) | Outcome::Rejected(_))
                && process.has_incarnation()
            {
                let number = process.station.snapshot();
                let at = CommitPoint::new(generation, number);
                let verdict = opacity::check_memory(&self.oracles.model, &process.memory, at);
                self.oracles.unless_black_box_only(verdict)?;
            }
        }
        self.end_attempt(index, result, Span(0));
        Ok(())
    }
}

/// What a program knows of its transaction.
fn history_outcome(outcome: Outcome) -> Seen {
    match outcome {
        Outcome::Committed(_) => Seen::Committed,
        Outcome::Rejected(_) | Outcome::SessionLost => Seen::Aborted,
        Outcome::Unknown => Seen::Unknown,
    }
}

impl Process {
    /// Whether the leader has not ended this life, as far as the station knows.
    fn has_incarnation(&self) -> bool {
        self.station.incarnation().is_some()
    }
}

/// Carries out one step; what was read goes through `check`.
fn perform(
    process: &mut Process,
    step: &Step,
    value: [u8; 8],
    mut check: impl FnMut(&Attempt, Range<u64>, &[u8]) -> Result<(), Violation>,
) -> Result<Result<(), Violation>, AccessError> {
    let heap = &mut process.memory;
    let attempt = &mut process.program.attempt;
    let register = |offset: u64| offset..offset + REGISTER_BYTES;
    let (range, new, old) = match step {
        Step::Read(range) => {
            let length = (range.end - range.start) as usize;
            let seen = heap.read_slice::<u8>(range.start, length)?;
            let checked = check(attempt, range.clone(), seen);
            attempt.reads.push(range.clone());
            return Ok(checked);
        }
        Step::BlindWrite(range) => {
            let bytes = fill(value, (range.end - range.start) as usize);
            heap.overwrite(range.start, &bytes)?;
            attempt.writes.extend(range.clone().zip(bytes));
            return Ok(Ok(()));
        }
        Step::Think(_) | Step::CheckTotal | Step::Prefetch(..) => return Ok(Ok(())),
        Step::AddToTotal(offset) => {
            let slice = heap.read_slice::<u8>(*offset, REGISTER_BYTES as usize)?;
            let seen: [u8; 8] = slice.try_into().expect("a register was read");
            let checked = check(attempt, register(*offset), &seen);
            attempt.reads.push(register(*offset));
            let balance = i64::from_le_bytes(seen);
            process.program.total = process.program.total.wrapping_add(balance);
            return Ok(checked);
        }
        Step::Add(offset, amount) => {
            let cell = heap.open::<[u8; 8]>(*offset)?;
            let sum = i64::from_le_bytes(*cell).wrapping_add(*amount);
            let new = sum.to_le_bytes();
            (register(*offset), new, std::mem::replace(cell, new))
        }
        Step::Modify(offset) => {
            let register = register(*offset);
            let cell = heap.open::<[u8; 8]>(*offset)?;
            (register, value, std::mem::replace(cell, value))
        }
        Step::SilentStore(offset) => {
            let cell = heap.open::<[u8; 8]>(*offset)?;
            let old = *cell;
            cell.copy_from_slice(&old);
            (register(*offset), old, old)
        }
        Step::WriteAndRestore(offset) => {
            let cell = heap.open::<[u8; 8]>(*offset)?;
            let old = std::mem::replace(cell, value);
            *cell = old;
            (register(*offset), old, old)
        }
    };
    let checked = check(attempt, range.clone(), &old);
    attempt.reads.push(range.clone());
    attempt.writes.extend(range.zip(new));
    Ok(checked)
}
