//! What every program on the library has in common: it joins, does one thing after the other, joins
//! again when its handle can do no more, and in the end reads the whole heap.

use std::ops::{Deref, DerefMut, Range};

use plurix::error::SessionRejection;
use plurix::{ErrorKind, Options, Ptr, Result, Station};
use plurix_protocol::Span;
use plurix_wire::PAGE_BYTES;

use super::machine::Machine;
use super::report::{Env, Report};
use super::{allocator, bank, collections, fairness, mailbox, outbox, pipeline, tasks};
use crate::oracle::CommitPoint;
use crate::random::{Random, RandomStream};
use crate::world::Phase;

/// Where every station counts its duties.
const FINAL_COMMITS: &str = "duties";
/// What a turn takes at least, as it would in a real process: one that only reads takes no virtual
/// time otherwise.
const MIN_ITERATION_TIME: Span = Span::from_micros(50);
/// How long a program without anything to do waits.
const IDLE: Span = Span::from_millis(20);

/// What the programs of a run do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Kind {
    /// Transfers between accounts, whose sum stays.
    Bank,
    /// Allocates, fills, checks and frees blocks.
    Allocator,
    /// Spawns activities that spawn activities.
    Tasks,
    /// Pushes entries into an outbox, and delivers them.
    Outbox,
    /// Waits for letters, and for everybody in the end.
    Mailbox,
    /// Keeps many transactions in flight.
    Pipeline,
    /// A long transaction among short ones, which must get done.
    Fairness,
    /// Random operations on vectors, maps, queues and registers.
    Collections,
}

impl Kind {
    pub(crate) const ALL: [Self; 8] = [
        Self::Bank,
        Self::Allocator,
        Self::Tasks,
        Self::Outbox,
        Self::Mailbox,
        Self::Pipeline,
        Self::Fairness,
        Self::Collections,
    ];
}

/// How a program starts.
#[derive(Debug)]
pub(super) struct ProgramConfig {
    pub(super) kind: Kind,
    pub(super) index: usize,
    /// Which stations take part.
    pub(super) participants: Vec<usize>,
    pub(super) incarnation: u64,
    pub(super) options: Options,
    pub(super) seed: u64,
    pub(super) think_us: Range<u64>,
    pub(super) pause_us: Range<u64>,
    pub(super) task_ms_max: u64,
}

/// What a program draws from and waits by.
#[derive(Debug)]
pub(super) struct ProgramRandom {
    random: Random,
    think_us: Range<u64>,
    pause_us: Range<u64>,
    /// Unique values for what is written.
    unique: u64,
}

impl Deref for ProgramRandom {
    type Target = Random;

    fn deref(&self) -> &Random {
        &self.random
    }
}

impl DerefMut for ProgramRandom {
    fn deref_mut(&mut self) -> &mut Random {
        &mut self.random
    }
}

impl ProgramRandom {
    fn new(config: &ProgramConfig) -> Self {
        Self {
            random: Random::new(config.seed, RandomStream::Program(config.index)),
            think_us: config.think_us.clone(),
            pause_us: config.pause_us.clone(),
            unique: (config.index as u64 + 1) << 48 | config.incarnation << 32,
        }
    }

    /// How long to compute in the middle of a transaction.
    pub(super) fn think(&mut self) -> Span {
        self.random.micros(self.think_us.clone())
    }

    fn pause(&mut self) -> Span {
        Span(self.random.micros(self.pause_us.clone()).0 + MIN_ITERATION_TIME.0)
    }

    /// A value that nobody else writes.
    pub(super) fn unique(&mut self) -> u64 {
        self.unique += 1;
        self.unique
    }
}

/// A program: what it does between joining and the end.
pub(super) trait Program {
    /// Makes this station ready, once for each handle.
    fn open(&mut self, _: &mut Station) {}

    /// Does one thing.
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()>;

    /// Brings what was begun to its end, after the faults.
    fn finish(&mut self, _: &mut Station, _: &Env) -> Result<()> {
        Ok(())
    }

    /// Looks at the end whether all is as it must be.
    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()>;
}

/// Runs a program until its process is killed.
pub(super) fn run(machine: Machine, config: ProgramConfig) {
    let mut random = ProgramRandom::new(&config);
    let env = Env { machine };
    let mut program: Box<dyn Program> = match config.kind {
        Kind::Bank => Box::new(bank::Bank),
        Kind::Allocator => Box::new(allocator::AllocatorChurn::new(config.index)),
        Kind::Tasks => Box::new(tasks::Tasks::new(&config)),
        Kind::Outbox => Box::new(outbox::Outbox),
        Kind::Fairness => Box::new(fairness::Fairness::new(&config)),
        Kind::Mailbox => Box::new(mailbox::Mailbox::new(&config)),
        Kind::Pipeline => Box::new(pipeline::Pipeline::new(&config)),
        Kind::Collections => Box::new(collections::Collections),
    };
    let mut progress = Progress::default();
    let mut options = config.options;
    while !env.machine.is_killed() {
        let platform = Box::new(env.machine.clone());
        match Station::join_on(platform, options.clone()) {
            Ok(mut station) => {
                env.report(Report::Joined);
                program.open(&mut station);
                run_session(
                    &mut station,
                    &mut *program,
                    &env,
                    &mut random,
                    &mut progress,
                );
            }
            Err(error) => {
                env.report(Report::Note(format!("cannot join: {error}")));
                if let ErrorKind::Refused(SessionRejection::StationTaken(_)) = error.kind() {
                    // A stranger was given the number while this station was away.
                    options.station = None;
                }
            }
        }
        env.think(IDLE);
    }
}

/// How far the end has been seen to.
#[derive(Debug, Default)]
struct Progress {
    final_commits: u32,
    is_checked: bool,
}

/// Uses one handle as long as it goes.
fn run_session(
    station: &mut Station,
    program: &mut dyn Program,
    env: &Env,
    random: &mut ProgramRandom,
    progress: &mut Progress,
) {
    while !env.machine.is_killed() {
        let result = match env.phase() {
            Phase::Chaos => program.step(station, env, random),
            Phase::Liveness if progress.final_commits < crate::world::LIVENESS_COMMITS => {
                final_commit(station, program, env, progress)
            }
            Phase::Quiesce if !progress.is_checked => final_check(station, program, env, progress),
            Phase::Liveness | Phase::Quiesce => {
                env.think(IDLE);
                Ok(())
            }
        };
        if let Err(error) = result {
            env.report(Report::Note(format!("{error}")));
            match error.kind() {
                // Others were in the way, or the program itself wanted it so.
                ErrorKind::Aborted(_)
                | ErrorKind::NotDelivered { .. }
                | ErrorKind::OutcomeUnknown
                | ErrorKind::SnapshotTooOld { .. }
                | ErrorKind::TooLong { .. }
                | ErrorKind::OutOfMemory { .. }
                | ErrorKind::LogFull => {}
                // This handle can do no more.
                ErrorKind::RolledBack { .. }
                | ErrorKind::NotRun
                | ErrorKind::Refused(_)
                | ErrorKind::ServerUnreachable { .. }
                | ErrorKind::Connect(_) => return,
                _ if env.machine.is_killed() => return,
                other => {
                    env.report_violation("library", format!("an honest program is told: {other}"))
                }
            }
        }
        env.think(random.pause());
    }
}

/// One commit that everybody must get done once the faults are over.
fn final_commit(
    station: &mut Station,
    program: &mut dyn Program,
    env: &Env,
    progress: &mut Progress,
) -> Result<()> {
    if progress.final_commits == 0 {
        program.finish(station, env)?;
    }
    env.transaction(station, |recorded| {
        let counter = Ptr::at(recorded.root(FINAL_COMMITS, &[0])?.offset());
        let count = recorded.get(counter)?;
        recorded.set(counter, count + 1)
    })?;
    progress.final_commits += 1;
    Ok(())
}

/// Reads the whole heap as of now, and looks at what the program knows of it.
fn final_check(
    station: &mut Station,
    program: &mut dyn Program,
    env: &Env,
    progress: &mut Progress,
) -> Result<()> {
    station.latest()?;
    let bytes = station.usage()?.heap_bytes;
    for page in 0..bytes / PAGE_BYTES as u64 {
        // Nothing begins at offset zero, so that no pointer to anything is null.
        let config = (page * PAGE_BYTES as u64).max(1);
        let end = (page + 1) * PAGE_BYTES as u64;
        let (at, bytes) = station.transaction(|tx| {
            let bytes = tx.get(Ptr::<[u8]>::slice_at(config, end - config))?;
            Ok((
                CommitPoint::new(tx.generation(), tx.snapshot()),
                bytes.to_vec(),
            ))
        })?;
        env.report(Report::Heap(at, config, bytes));
    }
    program.final_check(station, env)?;
    if let Err(error) = station.check_heap() {
        match error.kind() {
            ErrorKind::Corrupt { .. } => env.report_violation("allocator", error.to_string()),
            _ => return Err(error),
        }
    }
    progress.is_checked = true;
    env.report(Report::FinalCheckDone);
    Ok(())
}
