//! The main loop of every workload that runs on the real library: join, run steps, rejoin when the
//! `Station` handle becomes unusable, and finally read the whole heap.

use std::ops::Range;

use plurix::error::SessionRejection;
use plurix::{ErrorKind, Options, Ptr, Result, Station};
use plurix_protocol::Span;
use plurix_wire::PAGE_BYTES;

use super::machine::Machine;
use super::report::{Env, Report};
use super::{allocator, bank, collections, fairness, mailbox, outbox, pipeline, tasks};
use crate::grouped_enum::grouped;
use crate::oracle::CommitPoint;
use crate::random::{Random, RandomStream};
use crate::world::Phase;

/// Root of the counter that every station must increment after the faults end.
const FINAL_COMMITS: &str = "duties";
/// Minimum duration of one iteration. Without it, a read-only iteration would take no virtual time.
const MIN_ITERATION_TIME: Span = Span::from_micros(50);
/// Sleep time of an idle program.
const IDLE: Span = Span::from_millis(20);

grouped! {
/// The workload that the programs of a run execute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Kind {
    ALL {
        /// Transfers between accounts, which preserve the total balance.
        Bank,
        /// Allocates, fills, checks and frees blocks.
        Allocator,
        /// Spawns tasks that spawn further tasks.
        Tasks,
        /// Pushes entries into an outbox, and delivers them.
        Outbox,
        /// Waits for messages, and finally for all other stations.
        Mailbox,
        /// Keeps many transactions in flight.
        Pipeline,
        /// A long transaction that must commit despite contention from short ones.
        Fairness,
        /// Random operations on vectors, maps, queues and registers.
        Collections,
    }
}
}

/// The parameters of one program instance.
#[derive(Debug)]
pub(super) struct ProgramConfig {
    pub(super) kind: Kind,
    pub(super) index: usize,
    /// Indices of the participating stations.
    pub(super) participants: Vec<usize>,
    pub(super) incarnation: u64,
    pub(super) options: Options,
    pub(super) seed: u64,
    pub(super) think_us: Range<u64>,
    pub(super) pause_us: Range<u64>,
    pub(super) task_ms_max: u64,
}

/// A workload that runs on the real library.
pub(super) trait Program {
    /// Prepares a new `Station` handle. Called after each join.
    fn open(&mut self, _: &mut Station) {}

    /// Performs one random operation.
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()>;

    /// Completes outstanding work after the faults have ended.
    fn finish(&mut self, _: &mut Station, _: &Env) -> Result<()> {
        Ok(())
    }

    /// Checks the workload's invariants at the end of the run.
    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()>;
}

/// Runs a program until its process is killed.
pub(super) fn run(machine: Machine, config: ProgramConfig) {
    let program: Box<dyn Program> = match config.kind {
        Kind::Bank => Box::new(bank::Bank),
        Kind::Allocator => Box::new(allocator::AllocatorChurn),
        Kind::Tasks => Box::new(tasks::Tasks::default()),
        Kind::Outbox => Box::new(outbox::Outbox),
        Kind::Fairness => Box::new(fairness::Fairness),
        Kind::Mailbox => Box::new(mailbox::Mailbox),
        Kind::Pipeline => Box::new(pipeline::Pipeline::default()),
        Kind::Collections => Box::new(collections::Collections),
    };
    let mut runner = Runner {
        program,
        random: Random::nth(config.seed, RandomStream::Program, config.index as u64),
        final_commits: 0,
        is_checked: false,
    };
    let mut options = config.options.clone();
    let env = Env::new(machine, config);
    while !env.machine.is_killed() {
        let platform = Box::new(env.machine.clone());
        match Station::join_on(platform, options.clone()) {
            Ok(mut station) => {
                env.report(Report::Joined);
                runner.run_session(&mut station, &env);
            }
            Err(error) => {
                env.report(Report::Note(format!("cannot join: {error}")));
                if let ErrorKind::Refused(SessionRejection::StationTaken(_)) = error.kind() {
                    // Another process took this station id while this one was disconnected.
                    options.station = None;
                }
            }
        }
        env.think(IDLE);
    }
}

/// A program and its progress through the final stages of the run.
struct Runner {
    program: Box<dyn Program>,
    random: Random,
    final_commits: u32,
    is_checked: bool,
}

impl Runner {
    /// Runs the program until its `Station` handle becomes unusable or the process is killed.
    fn run_session(&mut self, station: &mut Station, env: &Env) {
        self.program.open(station);
        while !env.machine.is_killed() {
            let phase = env.machine.state().phase;
            let result = match phase {
                Phase::Chaos => self.program.step(station, env, &mut self.random),
                Phase::Liveness if self.final_commits < crate::world::LIVENESS_COMMITS => {
                    self.final_commit(station, env)
                }
                Phase::Quiesce if !self.is_checked => self.final_check(station, env),
                Phase::Liveness | Phase::Quiesce => {
                    env.think(IDLE);
                    Ok(())
                }
            };
            if let Err(error) = result {
                env.report(Report::Note(format!("{error}")));
                match error.kind() {
                    // Transient errors and deliberate aborts leave the handle usable.
                    ErrorKind::Aborted(_)
                    | ErrorKind::NotDelivered { .. }
                    | ErrorKind::OutcomeUnknown
                    | ErrorKind::SnapshotTooOld { .. }
                    | ErrorKind::TooLong { .. }
                    | ErrorKind::OutOfMemory { .. }
                    | ErrorKind::LogFull => {}
                    // The handle is no longer usable.
                    ErrorKind::RolledBack { .. }
                    | ErrorKind::NotRun
                    | ErrorKind::ServerUnreachable { .. }
                    | ErrorKind::Connect(_) => return,
                    // A correct station never violates the protocol.
                    ErrorKind::Refused(it) if !matches!(it, SessionRejection::Violation(_)) => {
                        return;
                    }
                    _ if env.machine.is_killed() => return,
                    other => env.report_violation("library", format!("unexpected error: {other}")),
                }
            }
            let pause = self.random.micros(env.config.pause_us.clone());
            env.think(Span(pause.0 + MIN_ITERATION_TIME.0));
        }
    }

    /// Makes one of the commits that every station must complete after the faults end.
    fn final_commit(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        if self.final_commits == 0 {
            self.program.finish(station, env)?;
        }
        env.transaction(station, |recorded| {
            let counter = recorded.counter(FINAL_COMMITS)?;
            recorded.add(counter, 1)
        })?;
        self.final_commits += 1;
        Ok(())
    }

    /// Reports the whole heap at the latest snapshot, and runs the program's own final check.
    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        station.latest()?;
        let bytes = station.usage()?.heap_bytes;
        for page in 0..bytes / PAGE_BYTES as u64 {
            // Skip offset zero, which is reserved for the null pointer.
            let start = (page * PAGE_BYTES as u64).max(1);
            let end = (page + 1) * PAGE_BYTES as u64;
            let report = station.transaction(|tx| {
                let bytes = tx.get(Ptr::<[u8]>::slice_at(start, end - start))?;
                let at = CommitPoint::new(tx.generation(), tx.snapshot());
                Ok(Report::Heap(at, start, bytes.to_vec()))
            })?;
            env.report(report);
        }
        self.program.final_check(station, env)?;
        if let Err(error) = station.check_heap() {
            match error.kind() {
                ErrorKind::Corrupt { .. } => env.report_violation("allocator", error.to_string()),
                _ => return Err(error),
            }
        }
        self.is_checked = true;
        env.report(Report::FinalCheckDone);
        Ok(())
    }
}
