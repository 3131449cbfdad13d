//! Simulated stations that run the real library, including its driver, allocator and tasks. The
//! other simulated stations run scripts directly on the protocol state machine.
//!
//! ```text
//!   World -- resume --> coroutine: program -> Station -> driver -> Machine (simulated platform)
//!     ^                                                              |
//!     +---- effects: frames, connects, reports <---- pauses ---------+
//! ```
//!
//! A program consumes no virtual time until it waits. It describes its observations in [`report`]s,
//! which this module checks with the same oracles as the scripts.

mod allocator;
mod bank;
mod collections;
mod fairness;
mod machine;
mod mailbox;
mod outbox;
mod pipeline;
mod program;
mod report;
mod tasks;

use std::time::Duration;

use generator::{Generator, Gn};
use plurix::platform::{SERVICE_PERIOD, Service};
use plurix_protocol::{ConnectionId, Span};
use plurix_wire::{CommitId, Incarnation, PAGE_BYTES, PageNumber};

use crate::event_queue::Timer;
use crate::network::{Endpoints, Side};
use crate::oracle::session::SessionTracker;
use crate::oracle::{Attempt, CommitPoint, Result, opacity, require};
use crate::trace::Lane;
use crate::world::{Phase, World};
use machine::{Effect, Machine, Pause};
pub(crate) use program::Kind;
use report::Report;

const ORACLE: &str = "library";
/// Size of a coroutine's stack, in words.
const STACK_WORDS: usize = 32 << 10;

/// The process of a station that runs the real library.
pub(crate) struct Library {
    machine: Machine,
    coroutine: Generator<'static, (), Pause>,
    service: Option<Service>,
    /// The open connection, as its process-local id and its network id.
    connection: Option<(u64, ConnectionId)>,
    /// Whether input ends the current pause.
    wakes_on_input: bool,
    /// Identifies the current wake-up timer. Timers with other tokens are stale.
    token: u64,
    attempt: Attempt,
    /// The latest commit acknowledged to any station when the transaction first requested the
    /// latest snapshot.
    latest_requested_at: Option<CommitPoint>,
    /// Whether the current attempt has sent a commit request.
    commit_requested: bool,
    session_oracle: SessionTracker,
    /// Whether the program has finished its final checks.
    pub(crate) is_done: bool,
}

impl Library {
    /// Records that the commits of `incarnation` are lost, which its station may not know yet.
    pub(crate) fn on_commits_lost(&mut self, incarnation: Incarnation) {
        let is_affected = self.attempt.id.map(|id| id.incarnation) == Some(incarnation);
        self.attempt.is_rolled_back |= is_affected;
    }

    /// Creates a process for the given program, without running it.
    fn new(start: program::ProgramConfig) -> Self {
        let machine = Machine::default();
        let platform = machine.clone();
        let coroutine = Gn::new_opt(STACK_WORDS, move || {
            program::run(platform, start);
            Pause::Sleep(Span(0))
        });
        Self {
            machine,
            coroutine,
            service: None,
            connection: None,
            wakes_on_input: false,
            token: 0,
            attempt: Attempt::default(),
            latest_requested_at: None,
            commit_requested: false,
            session_oracle: SessionTracker::default(),
            is_done: false,
        }
    }

    /// Checks that the current attempt may advance to the latest snapshot, `at`, and records the
    /// change.
    fn moved_to_latest(&mut self, at: CommitPoint, id: CommitId) -> Result<()> {
        let is_same = at.number == self.attempt.at.number || self.attempt.reads.is_empty();
        require!(is_same, "the snapshot advanced to {at} after a read");
        self.session_oracle.on_begin(Incarnation(0), at)?;
        let required = self.latest_requested_at.unwrap_or(at);
        self.session_oracle.check_latest(at, required)?;
        (self.attempt.at, self.attempt.id) = (at, Some(id));
        Ok(())
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        // The process must run to completion to drop the resources on its stack.
        self.machine.kill();
        while !self.coroutine.is_done() && !std::thread::panicking() {
            self.coroutine.resume();
        }
    }
}

impl World {
    /// Starts a process that runs the library.
    pub(crate) fn start_library(&mut self, index: usize, kind: Kind) -> Result<()> {
        let options = self.library_options(index);
        let participants = (0..self.members.len()).filter(|it| self.mask.has_station(*it));
        let participants = participants.collect();
        let member = &mut self.members[index];
        member.cpu.process_id += 1;
        let start = program::ProgramConfig {
            kind,
            index,
            participants,
            incarnation: member.cpu.process_id,
            options,
            seed: member.random.below(u64::MAX),
            think_us: self.plan.workload.think_us.clone(),
            pause_us: self.plan.workload.backoff_us.clone(),
            task_ms_max: self.plan.task_ms_max,
        };
        member.library = Some(Library::new(start));
        self.note_at(Lane::Station(index), format_args!("starts {kind:?}"));
        self.schedule_library_service(index);
        self.resume_library(index)
    }

    fn library_options(&mut self, index: usize) -> plurix::Options {
        let chance = &mut self.rng;
        let mut options = plurix::Options::default();
        options.station = self.members[index].station_id.map(|number| number.0);
        options.spin = Duration::ZERO;
        options.freshness = Duration::from_micros(chance.pick(&[0, 100, 20_000]));
        options.connect_timeout = Duration::from_millis(chance.pick(&[500, 60_000]));
        options.log_full_timeout = Duration::from_millis(chance.pick(&[50, 30_000]));
        options.token_after_conflicts = chance.pick(&[0, 1, 3, 8]);
        options.read_ahead = self.plan.station.read_ahead;
        let pages = self.plan.station.cache_pages_max as u64;
        options.cache_bytes = pages.saturating_mul(PAGE_BYTES as u64);
        options.emulated_memory = true;
        options
    }

    /// Kills the process and returns its open connection. Any further effects of the process are
    /// discarded.
    pub(crate) fn kill_library(&mut self, index: usize) -> Option<ConnectionId> {
        let library = self.members[index].library.take()?;
        library.connection.map(|(_, connection)| connection)
    }

    /// Runs the process until its next pause, and then applies its effects.
    pub(crate) fn resume_library(&mut self, index: usize) -> Result<()> {
        self.update_library_machine(index);
        let library = self.members[index].library.as_mut().expect("running");
        let pause = library.coroutine.resume();
        let ended = library.coroutine.is_done();
        self.apply_library_effects(index)?;
        require!(!ended, "the program of station {index} exited");
        let (span, wakes_on_input) = match pause {
            Some(Pause::Input(span)) => (span, true),
            Some(Pause::Sleep(span)) => (span, false),
            None => return Ok(()),
        };
        let due = self.now + Span(span.0.max(1));
        let library = self.members[index].library.as_mut().expect("running");
        library.wakes_on_input = wakes_on_input;
        library.token += 1;
        let wake = Timer::Wake(library.token);
        self.schedule_timer(due, Lane::Station(index), wake);
        Ok(())
    }

    /// Resumes the process when its timer expires, unless `token` is stale.
    pub(crate) fn wake_library(&mut self, index: usize, token: u64) -> Result<()> {
        match &self.members[index].library {
            Some(library) if library.token == token => self.resume_library(index),
            _ => Ok(()),
        }
    }

    /// Delivers a frame, or a disconnect if `frame` is `None`. Resumes the process if it is waiting
    /// for input.
    pub(crate) fn on_library_input(
        &mut self,
        index: usize,
        connection: ConnectionId,
        frame: Option<Vec<u8>>,
    ) -> Result<()> {
        let Some(library) = &mut self.members[index].library else {
            return Ok(());
        };
        let Some((local_id, _)) = library.connection.filter(|(_, id)| *id == connection) else {
            return Ok(());
        };
        match frame {
            Some(frame) => library.machine.receive(local_id, frame),
            None => {
                library.machine.closed(local_id);
                library.connection = None;
            }
        }
        if library.wakes_on_input {
            self.resume_library(index)?;
        }
        Ok(())
    }

    /// Simulates the library's service thread, which maintains the session while the program
    /// computes.
    pub(crate) fn poll_library_service(&mut self, index: usize) -> Result<()> {
        self.update_library_machine(index);
        let Some(library) = &mut self.members[index].library else {
            return Ok(());
        };
        if let Some(service) = library.machine.state().service.take() {
            library.service = Some(service);
        }
        if library.service.as_ref().is_some_and(|it| !it.poll()) {
            library.service = None;
        }
        self.apply_library_effects(index)?;
        self.schedule_library_service(index);
        Ok(())
    }

    fn schedule_library_service(&mut self, index: usize) {
        let period = Span::from_millis(SERVICE_PERIOD.as_millis() as u64);
        self.schedule_timer(self.now + period, Lane::Station(index), Timer::Service);
    }

    fn update_library_machine(&mut self, index: usize) {
        let partition = self.network.leader_unreachable_until(self.now, index);
        let is_up = self.server.process.is_some() && partition.is_none();
        if let Some(library) = &self.members[index].library {
            library.machine.update(self.now, is_up, self.phase);
        }
    }

    /// Applies the pending effects of the process to the network and the oracles.
    fn apply_library_effects(&mut self, index: usize) -> Result<()> {
        while let Some(library) = &mut self.members[index].library
            && let Some(effect) = library.machine.next_effect()
        {
            match (effect, library.connection) {
                (Effect::Connect(local_id), _) => {
                    let connection = self.network.connect(Endpoints::Session(index));
                    library.connection = Some((local_id, connection));
                    self.note_at(Lane::Station(index), "connects");
                }
                (Effect::Send(local_id, request), Some((open, connection))) if local_id == open => {
                    if let Some((id, commit)) = request.commit() {
                        let numbering = &mut self.oracles.numbering;
                        numbering.on_commit_requested(id, &commit.writes)?;
                        library.commit_requested |= library.attempt.id == Some(id);
                    }
                    self.send(connection, Side::Server, &request);
                }
                (Effect::Close(local_id), Some((open, connection))) if local_id == open => {
                    library.connection = None;
                    let lossy = self.members[index].machine_rng.chance(50);
                    self.close(connection, Side::Client, lossy);
                }
                // The connection has already been closed.
                (Effect::Send(..) | Effect::Close(_), _) => {}
                (Effect::Report(report), _) => self.check_report(index, report)?,
            }
        }
        Ok(())
    }

    /// Checks a transaction that finished successfully. If it wrote anything, `at` is its commit.
    fn on_transaction_done(&mut self, index: usize, at: CommitPoint) -> Result<()> {
        let member = &mut self.members[index];
        let library = member.library.as_mut().expect("running");
        if library.commit_requested {
            let attempt = std::mem::take(&mut library.attempt);
            library.session_oracle.on_commit(at);
            self.oracles.on_acknowledged(&attempt, at, false)?;
            member.liveness_commits += u32::from(self.phase == Phase::Liveness);
            self.note_at(Lane::Station(index), format_args!("commits {at}"));
            return Ok(());
        }
        let attempt = &library.attempt;
        if let Some(id) = attempt.id.filter(|_| !attempt.is_rolled_back) {
            self.oracles.collections.on_read_only(id, attempt.at);
        }
        self.note_at(Lane::Station(index), "ends a read-only transaction");
        Ok(())
    }

    /// Checks a program's report against the oracles.
    fn check_report(&mut self, index: usize, report: Report) -> Result<()> {
        let answered_before = self.oracles.last_acknowledged;
        let library = self.members[index].library.as_mut().expect("running");
        if matches!(report, Report::Joined | Report::Done(_) | Report::Failed) {
            library.latest_requested_at = None;
        }
        match report {
            Report::Joined => {
                library.session_oracle = SessionTracker::default();
                self.note_at(Lane::Station(index), "has joined");
            }
            Report::Began(at, id) => {
                library.session_oracle.on_begin(Incarnation(0), at)?;
                library.attempt = self.oracles.begin_attempt(at, Some(id.incarnation));
                library.attempt.id = Some(id);
                library.commit_requested = false;
                self.note_at(Lane::Station(index), format_args!("begins at {at}"));
            }
            Report::LatestRequested => {
                library.latest_requested_at.get_or_insert(answered_before);
            }
            Report::LatestObtained(at, id) => library.moved_to_latest(at, id)?,
            Report::Read(offset, bytes) => {
                let range = offset..offset + bytes.len() as u64;
                opacity::check_read(&self.oracles.model, &library.attempt, range.clone(), &bytes)?;
                library.attempt.reads.push(range);
            }
            Report::Wrote(offset, bytes) => library.attempt.writes.extend((offset..).zip(bytes)),
            Report::Done(at) => self.on_transaction_done(index, at)?,
            Report::Failed => self.note_at(Lane::Station(index), "fails a transaction"),
            Report::Heap(at, offset, bytes) => {
                let page = PageNumber::containing(offset);
                let is_same = self.oracles.model.page(page, at).ends_with(&bytes);
                require!(is_same, in "convergence", "{page} at {at} differs at station {index}");
            }
            Report::Delivered(number, value) => {
                self.oracles.outbox.on_delivery(number, value)?;
                let text = format_args!("delivers entry {number}: {value:#x}");
                self.note_at(Lane::Station(index), text);
            }
            Report::Pushed(entries) => self.oracles.outbox.check_complete(&entries)?,
            Report::Results(answers) => {
                if let Some(id) = library.attempt.id {
                    self.oracles.collections.on_attempt(id, answers);
                }
            }
            Report::Replay => _ = self.oracles.collections.replay(&self.oracles.model)?,
            Report::FinalCheckDone => library.is_done = true,
            Report::Violation(violation) => return Err(violation),
            Report::Note(message) => self.note(format_args!("station {index} {message}")),
        }
        Ok(())
    }
}
