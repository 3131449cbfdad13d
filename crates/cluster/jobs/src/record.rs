//! The record of a job in the heap, and the operations that stations and clients perform on it.
//!
//! ```text
//!  root "programs" ─► Directory                       the last job number
//!  root "program/7" ─► Record ─┬─► executable, input, uploaded before the record exists
//!                              │   invocation
//!                              ├─  claims             the station that runs each slot
//!                              └─► output_tail,       written when the job ends
//!                                  failure
//! ```

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use plurix::team::{CheckpointPolicy, Consistency, TeamError, job};
use plurix::{Incarnation, Ptr, Result, Station, Transaction, plain};

use crate::catalog::{self, Block};
use crate::invocation_encoding::Invocation;
use crate::{JobError, Language};

/// Maximum number of workers in a job, which is the maximum number of stations in a team.
pub const SLOTS_MAX: usize = 1024;
#[cfg(test)]
const _: () = assert!(SLOTS_MAX == plurix_wire::message::peer::TEAM_SIZE_MAX as usize);

const DIRECTORY: &str = "programs";

/// The counter from which job numbers are allocated.
#[plain]
#[derive(Default)]
pub(crate) struct Directory {
    /// The number of the most recently submitted job, or zero if there is none.
    pub(crate) last: u64,
    /// Unused; the [catalog] lists the active jobs.
    pub(crate) first: u64,
}

/// The persistent state of one job.
#[plain]
pub(crate) struct Record {
    pub(crate) number: u64,
    /// Index into [`State::ALL`].
    pub(crate) state: u64,
    pub(crate) exit_code: i64,
    pub(crate) workers: u64,
    pub(crate) executable: Ptr<[u8]>,
    pub(crate) executable_crc: u64,
    /// The encoded path, arguments and environment; see [`submit`](crate::submit()).
    pub(crate) invocation: Ptr<[u8]>,
    pub(crate) input: Ptr<[u8]>,
    /// The consistency model as an index into [`Consistency::ALL`], or `u64::MAX` if the program
    /// chooses.
    pub(crate) model: u64,
    /// The result of [`CheckpointPolicy::to_words`].
    pub(crate) checkpoint_policy: [u64; 2],
    /// The progress counter that the job's team updates.
    pub(crate) progress: Ptr<u64>,
    /// The output that a Rust job had not published when it ended.
    pub(crate) output_tail: Ptr<[u8]>,
    /// The failure message, or null.
    pub(crate) failure: Ptr<[u8]>,
    /// Submission time, in nanoseconds since the Unix epoch.
    pub(crate) submitted_ns: u64,
    pub(crate) ended_ns: u64,
    /// For each slot, the incarnation of the station that has claimed it, or zero.
    pub(crate) claims: [u64; SLOTS_MAX],
}

/// The lifecycle state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The job is running, or waiting for stations.
    Running,
    /// The program has exited, with any exit code.
    Ended,
    /// The program crashed or could not be run.
    Failed,
    /// A user canceled the job.
    Cancelled,
}

impl State {
    /// All states in declaration order, which is also their encoding in the heap.
    const ALL: [Self; 4] = [Self::Running, Self::Ended, Self::Failed, Self::Cancelled];

    /// Returns the lowercase name of the state.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Ended => "ended",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// The result with which a job ends.
#[derive(Debug, Clone, Copy)]
pub struct JobExit<'a> {
    /// The station incarnation that observed the exit. The exit is rejected if the cluster has
    /// declared that incarnation failed, because the job has then continued elsewhere.
    pub observer: Incarnation,
    /// The exit code, or 128 plus the signal number if a signal terminated the program.
    pub exit_code: i32,
    /// The failure message, if the job failed.
    pub failure: Option<&'a str>,
    /// The output that has not been published, in the format that
    /// [`OutputReader`](crate::OutputReader) reads.
    pub output_tail: &'a [u8],
}

/// A snapshot of a job's settings and status.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Job {
    /// The number that identifies the job.
    pub number: u64,
    /// The job's lifecycle state.
    pub state: State,
    /// The language of the job's executable.
    pub language: Language,
    /// The exit code, once the job has ended.
    pub exit_code: i32,
    /// The failure message, if the job failed.
    pub failure: Option<String>,
    /// What a running job is waiting for, if anything, phrased to follow "the job is waiting for".
    pub waiting: Option<String>,
    /// Number of worker slots.
    pub workers: usize,
    /// Number of slots that live stations have claimed.
    pub live_workers: usize,
    /// The job's progress: the number of phases of a Rust job, and otherwise of checkpoints.
    pub progress_count: u64,
    /// The executable's file name, followed by its arguments.
    pub command: Vec<String>,
    /// The time of submission.
    pub submitted: SystemTime,
    /// Time from submission until the job ended, or until now if it is running.
    pub elapsed: Duration,
    /// The checkpoint policy, or `None` for no checkpoints.
    pub checkpoint_policy: Option<CheckpointPolicy>,
    /// The counter in the heap through which the team reports its progress.
    pub progress: Ptr<u64>,
}

impl Record {
    pub(crate) fn state(&self) -> State {
        let state = State::ALL.get(self.state as usize);
        state.copied().unwrap_or(State::Failed)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state() == State::Running
    }

    /// Returns the indices of the worker slots that no live station has claimed.
    pub(crate) fn free_slots(&self, tx: &Transaction<'_>) -> Vec<usize> {
        let is_free = |incarnation: u64| incarnation == 0 || !tx.is_alive(Incarnation(incarnation));
        let slots = 0..(self.workers as usize).min(SLOTS_MAX);
        slots.filter(|slot| is_free(self.claims[*slot])).collect()
    }

    /// Frees the worker slots that `owner` has claimed.
    pub(crate) fn release_claims(&mut self, owner: Incarnation) {
        for claim in &mut self.claims {
            if *claim == owner.0 {
                *claim = 0;
            }
        }
    }

    /// Returns the settings with which the worker processes of a Rust job form their team.
    pub(crate) fn rust_settings(&self) -> job::Settings {
        job::Settings {
            name: team_name(self.number),
            stations: self.workers as u16,
            consistency: Consistency::ALL.get(self.model as usize).copied(),
            checkpoints: CheckpointPolicy::from_words(self.checkpoint_policy),
            progress: self.progress,
        }
    }
}

/// Returns the name of the heap root of the record of job `number`.
pub(crate) fn root(number: u64) -> String {
    format!("program/{number}")
}

/// Returns the name of a Rust job's team.
pub(crate) fn team_name(number: u64) -> String {
    format!("program-{number}")
}

/// Returns the directory, or `None` if no job was ever submitted.
pub(crate) fn directory(tx: &Transaction<'_>) -> Result<Option<Directory>> {
    match tx.find_root::<Directory>(DIRECTORY)? {
        Some(directory) => Ok(Some(*tx.get(directory)?)),
        None => Ok(None),
    }
}

/// Returns the directory for writing, and creates it if necessary.
pub(crate) fn directory_mut<'t>(tx: &'t mut Transaction<'_>) -> Result<&'t mut Directory> {
    if let Some(directory) = tx.find_root(DIRECTORY)? {
        return tx.get_mut(directory);
    }
    let directory = tx.alloc(Directory { last: 0, first: 1 })?;
    tx.set_root(DIRECTORY, directory)?;
    tx.get_mut(directory)
}

/// Returns a pointer to the record of job `number`, if it exists.
pub(crate) fn record(tx: &Transaction<'_>, number: u64) -> Result<Option<Ptr<Record>>> {
    tx.find_root(&root(number))
}

/// Returns a copy of the record of job `number`, if it exists.
pub(crate) fn load(tx: &Transaction<'_>, number: u64) -> Result<Option<Record>> {
    match record(tx, number)? {
        Some(at) => Ok(Some(*tx.get(at)?)),
        None => Ok(None),
    }
}

/// Returns a pointer to the record of job `number`, if that job is running.
pub(crate) fn running_record(tx: &Transaction<'_>, number: u64) -> Result<Option<Ptr<Record>>> {
    match record(tx, number)? {
        Some(at) if tx.get(at)?.is_running() => Ok(Some(at)),
        _ => Ok(None),
    }
}

/// Looks up job `number` in the latest state of the heap.
pub fn find(station: &mut Station, number: u64) -> Result<Job, JobError> {
    station.latest()?;
    poll(station, number)
}

/// Returns all jobs, the oldest first, as of the latest commit. Finished jobs are included until
/// they are deleted to make room for newer ones.
pub fn list(station: &mut Station) -> Result<Vec<Job>> {
    station.latest()?;
    station.transaction(|tx| {
        let mut jobs = Vec::new();
        for number in catalog::all(tx)? {
            if let Some(at) = record(tx, number)? {
                jobs.push(describe(tx, at)?);
            }
        }
        Ok(jobs)
    })
}

/// Converts the stored record `at` to the public description of its job, with the job's settings
/// and its current status.
fn describe(tx: &Transaction<'_>, at: Ptr<Record>) -> Result<Job> {
    let record = *tx.get(at)?;
    let invocation = if record.invocation.is_null() {
        Invocation::default()
    } else {
        Invocation::decode(tx.get(record.invocation)?)
    };
    let failure = if record.failure.is_null() {
        None
    } else {
        Some(String::from_utf8_lossy(tx.get(record.failure)?).into_owned())
    };
    let workers = (record.workers as usize).min(SLOTS_MAX);
    let end_ns = match record.ended_ns {
        // The job is still running.
        0 => since_epoch().as_nanos() as u64,
        ended => ended,
    };
    Ok(Job {
        number: record.number,
        state: record.state(),
        // Only a Rust job has a `job::State`.
        language: match job::State::find(tx, record.number)? {
            Some(_) => Language::Rust,
            None => Language::Unmodified,
        },
        exit_code: record.exit_code as i32,
        failure,
        waiting: crate::wait_reason::wait_reason(tx, &record)?,
        workers,
        live_workers: if record.is_running() {
            workers - record.free_slots(tx).len()
        } else {
            0
        },
        progress_count: *tx.get(record.progress)?,
        command: invocation.command(),
        submitted: UNIX_EPOCH + Duration::from_nanos(record.submitted_ns),
        elapsed: Duration::from_nanos(end_ns.saturating_sub(record.submitted_ns)),
        checkpoint_policy: CheckpointPolicy::from_words(record.checkpoint_policy),
        progress: record.progress,
    })
}

pub(crate) fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Looks up job `number` in the station's current snapshot. Unlike [`find`], this needs no round
/// trip to the page server, so it suits clients that poll.
pub fn poll(station: &mut Station, number: u64) -> Result<Job, JobError> {
    station.transaction(|tx| {
        // Jobs are numbered consecutively, so a missing one up to the last number has been deleted.
        let last = directory(tx)?.map_or(0, |directory| directory.last);
        // The outer `Result` is the transaction's, and the inner one is the lookup's.
        Ok(match record(tx, number)? {
            Some(record) => Ok(describe(tx, record)?),
            None if (1..=last).contains(&number) => Err(JobError::Expired(number)),
            None => Err(JobError::Unknown(number)),
        })
    })?
}

/// Records the `exit` of job `number`, which ends the job. Returns `false` if it had already ended.
///
/// # Errors
/// [`TeamError::Fenced`] if [`JobExit::observer`] has been declared failed.
pub fn finish(station: &mut Station, number: u64, exit: &JobExit<'_>) -> Result<bool> {
    // The remaining output can exceed one commit, so upload it first. The transaction below then
    // makes it part of the job's record (*adopts* it).
    let output_tail = Block::upload(station, exit.output_tail)?;
    let state = match exit.failure {
        Some(_) => State::Failed,
        None => State::Ended,
    };
    let ended = end(station, number, state, |tx, record| {
        // A station that was declared failed must not end the job, which may continue elsewhere.
        // The check cannot race with a takeover: that writes the job's record, so this transaction
        // would conflict, and repeat the check.
        if !tx.is_alive(exit.observer) {
            return Err(TeamError::Fenced.into());
        }
        record.output_tail = Block::adopt(output_tail, tx)?;
        record.exit_code = exit.exit_code.into();
        if let Some(failure) = exit.failure {
            record.failure = tx.alloc_slice_from(failure.as_bytes())?;
        }
        Ok(())
    });
    let is_tail_adopted = matches!(ended, Ok(true));
    if !is_tail_adopted && let Some(output_tail) = output_tail {
        // Ignore a failure, because the collector also frees the block once this session has ended.
        let _ = station.transaction(|tx| output_tail.abandon(tx));
    }
    ended
}

/// Cancels a job. Returns `false` if it was not running.
pub fn cancel(station: &mut Station, number: u64) -> Result<bool> {
    station.latest()?;
    end(station, number, State::Cancelled, |_, _| Ok(()))
}

/// Moves job `number` to its final `state`, and lets `change` add the result to its record in the
/// same transaction. Returns `false` if the job was not running.
fn end(
    station: &mut Station,
    number: u64,
    state: State,
    mut change: impl FnMut(&mut Transaction<'_>, &mut Record) -> Result<()>,
) -> Result<bool> {
    station.transaction(|tx| {
        let Some(at) = running_record(tx, number)? else {
            return Ok(false);
        };
        let mut record = *tx.get(at)?;
        change(tx, &mut record)?;
        // For a Rust job, refuse further workers, so that a late one cannot create the team again.
        job::State::close(tx, number)?;
        record.state = state as u64;
        record.ended_ns = since_epoch().as_nanos() as u64;
        tx.set(at, record)?;
        Ok(true)
    })
}

/// Replaces the checkpoint policy of a job. Returns `false` if the job is not running.
///
/// Call this only while no station runs the job, because all its workers must use the same policy.
pub fn set_checkpoint_policy(
    station: &mut Station,
    number: u64,
    policy: Option<CheckpointPolicy>,
) -> Result<bool> {
    station.transaction(|tx| {
        let Some(at) = running_record(tx, number)? else {
            return Ok(false);
        };
        tx.get_mut(at)?.checkpoint_policy = CheckpointPolicy::to_words(policy);
        Ok(true)
    })
}
