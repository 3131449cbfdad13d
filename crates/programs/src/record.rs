//! A program as the heap has it, and what its stations and its user change there.
//!
//! ```text
//!  root "programs" ─► Directory      how many there were
//!  root "program/7" ─► Record ─┬─► executable, texts, input     written before the record exists
//!                              ├─► memory                       of the program's processes, recovery lines in it
//!                              ├─  claims                       which station runs which seat
//!                              └─► rest, failure                written with the end
//! ```

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use plurix::team::{CheckpointPolicy, Consistency, TeamError, job};
use plurix::{CheckpointStrategy, Incarnation, Ptr, Result, Station, Transaction, plain};

use crate::catalog::{self, Block};
use crate::{JobError, Language, Layout};

/// Most workers of a program: as many as a team has stations.
pub const SLOTS_MAX: usize = 64;

const DIRECTORY: &str = "programs";

/// A page of memory.
pub(crate) type Page = [u8; 4096];

/// How far programs are.
#[plain]
#[derive(Default)]
pub(crate) struct Directory {
    /// The newest one's number; zero if there never was one.
    pub(crate) last: u64,
    /// Unused; the [catalog](crate::catalog) lists the active jobs.
    pub(crate) first: u64,
}

/// See the module's text.
#[plain]
pub(crate) struct Record {
    pub(crate) number: u64,
    /// Which of [`State::ALL`].
    pub(crate) state: u64,
    pub(crate) exit_code: i64,
    pub(crate) workers: u64,
    /// How often it has begun anew with more seats.
    pub(crate) epoch: u64,
    pub(crate) executable: Ptr<[u8]>,
    pub(crate) executable_crc: u64,
    /// See [`submit`](crate::submit()).
    pub(crate) invocation: Ptr<[u8]>,
    pub(crate) input: Ptr<[u8]>,
    /// From [`GLOBALS_BASE`](crate::GLOBALS_BASE) on; null until a process needs it.
    pub(crate) memory: Ptr<[Page]>,
    pub(crate) malloc_bytes: u64,
    pub(crate) shared_bytes: u64,
    /// Of what is allocated, and of what is shared: which of [`Consistency::ALL`].
    pub(crate) models: [u64; 2],
    /// 1 if stations of one host have memory of their own each.
    pub(crate) no_shared_memory: u64,
    /// From one recovery line to the next; zero for none.
    pub(crate) checkpoint_interval_ns: u64,
    /// 1 if workers wait for them.
    pub(crate) checkpoint_blocking: u64,
    /// Barriers and lines, as far as the program says.
    pub(crate) progress: Ptr<u64>,
    /// What was printed behind the last recovery line.
    pub(crate) output_tail: Ptr<[u8]>,
    /// Why it was given up.
    pub(crate) failure: Ptr<[u8]>,
    /// Since 1970.
    pub(crate) submitted_ns: u64,
    pub(crate) ended_ns: u64,
    /// The lives of the stations that run each seat; zero for none.
    pub(crate) claims: [u64; SLOTS_MAX],
}

/// What has become of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It runs, or waits for stations.
    Running,
    /// It has come to its end.
    Ended,
    /// It has made a mistake that ends programs, or cannot run at all.
    Failed,
    /// Somebody wanted no more of it.
    Cancelled,
}

impl State {
    /// As numbers in the heap.
    const ALL: [Self; 4] = [Self::Running, Self::Ended, Self::Failed, Self::Cancelled];

    /// Its name.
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

/// How a program ends.
#[derive(Debug, Clone, Copy)]
pub struct JobExit<'a> {
    /// The incarnation that observed the end. If the cluster has declared it failed since, the job
    /// has continued without it, and the ending is rejected.
    pub observer: Incarnation,
    /// Its exit code: 128 and the signal, if one has ended it.
    pub exit_code: i32,
    /// What was wrong, if something was.
    pub failure: Option<&'a str>,
    /// What was printed behind the last recovery line, as [`Output`](crate::Output) reads it.
    pub output_tail: &'a [u8],
}

/// A program, as of one moment.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Job {
    /// Names it.
    pub number: u64,
    /// What has become of it.
    pub state: State,
    /// The language of its executable.
    pub language: Language,
    /// Its exit code, once it has ended.
    pub exit_code: i32,
    /// Why it failed.
    pub failure: Option<String>,
    /// What a running job is waiting for, if anything. Completes "the job is waiting for".
    pub waiting: Option<String>,
    /// How many workers it has.
    pub workers: usize,
    /// How many of them run on stations that live.
    pub live_workers: usize,
    /// Its progress: the checkpoints of a C job, or the phases of a Rust job.
    pub progress_count: u64,
    /// What was called, with its arguments.
    pub command: Vec<String>,
    /// When it was brought.
    pub submitted: SystemTime,
    /// How long it has run, or did.
    pub elapsed: Duration,
    /// Where its processes find what.
    pub layout: Layout,
    /// Its memory, once it has some.
    pub memory: Option<Ptr<[[u8; 4096]]>>,
    /// The models of what is allocated, and of what is shared.
    pub models: [Consistency; 2],
    /// Stations of one host have memory of their own each.
    pub no_shared_memory: bool,
    /// From one recovery line to the next, and whether workers wait for them.
    pub checkpoint_policy: Option<(Duration, bool)>,
    /// Tells one beginning with other seats from the next.
    pub epoch: u64,
    /// Where the team says how far it is.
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

    /// The slots that no live station has claimed.
    pub(crate) fn free_slots(&self, tx: &Transaction<'_>) -> Vec<usize> {
        let is_free = |incarnation: u64| incarnation == 0 || !tx.is_alive(Incarnation(incarnation));
        let slots = 0..(self.workers as usize).min(SLOTS_MAX);
        slots.filter(|slot| is_free(self.claims[*slot])).collect()
    }

    /// How the worker processes of a Rust job form their team.
    pub(crate) fn rust_settings(&self) -> job::Settings {
        let strategy = match self.checkpoint_blocking {
            0 => CheckpointStrategy::NonBlocking,
            _ => CheckpointStrategy::Blocking,
        };
        let interval = Duration::from_nanos(self.checkpoint_interval_ns);
        job::Settings {
            name: team_name(self.number, self.epoch),
            stations: self.workers as u16,
            consistency: Consistency::ALL.get(self.models[1] as usize).copied(),
            share_host_memory: self.no_shared_memory == 0,
            checkpoints: (!interval.is_zero())
                .then(|| CheckpointPolicy::every(interval).strategy(strategy)),
            progress: self.progress,
        }
    }

    pub(crate) fn layout(&self) -> Layout {
        Layout {
            workers: self.workers as usize,
            malloc_bytes: self.malloc_bytes as usize,
            shared_bytes: self.shared_bytes as usize,
        }
    }
}

pub(crate) fn root(number: u64) -> String {
    format!("program/{number}")
}

/// The name of a job's team. It changes when the job restarts with more workers.
pub(crate) fn team_name(number: u64, epoch: u64) -> String {
    format!("program-{number}-{epoch}")
}

pub(crate) fn bytes_of(memory: Ptr<[Page]>) -> Ptr<[u8]> {
    Ptr::slice_at(memory.offset(), (memory.len() * size_of::<Page>()) as u64)
}

/// The directory, once there was a program.
pub(crate) fn directory(tx: &Transaction<'_>) -> Result<Option<Directory>> {
    let found = tx.find_root::<Directory>(DIRECTORY)?;
    found.map(|directory| Ok(*tx.get(directory)?)).transpose()
}

/// The directory, to be changed.
pub(crate) fn directory_mut<'t>(tx: &'t mut Transaction<'_>) -> Result<&'t mut Directory> {
    let found = tx.find_root::<Directory>(DIRECTORY)?;
    let directory = match found {
        Some(directory) => directory,
        None => {
            let directory = tx.alloc(Directory { last: 0, first: 1 })?;
            tx.set_root(DIRECTORY, directory)?;
            directory
        }
    };
    tx.get_mut(directory)
}

/// Where the record of a program is.
pub(crate) fn record(tx: &Transaction<'_>, number: u64) -> Result<Option<Ptr<Record>>> {
    tx.find_root(&root(number))
}

/// A program by its number.
pub fn find(station: &mut Station, number: u64) -> std::result::Result<Job, JobError> {
    station.latest()?;
    poll(station, number)
}

/// All jobs that have not expired, the oldest first.
pub fn list(station: &mut Station) -> Result<Vec<Job>> {
    station.latest()?;
    station.transaction(|tx| {
        let numbers = catalog::all(tx)?;
        let records = numbers
            .iter()
            .filter_map(|number| record(tx, *number).transpose());
        records.map(|found| describe(tx, found?)).collect()
    })
}

fn describe(tx: &Transaction<'_>, at: Ptr<Record>) -> Result<Job> {
    let record = *tx.get(at)?;
    let text = |ptr: Ptr<[u8]>| -> Result<Option<Vec<u8>>> {
        (!ptr.is_null())
            .then(|| Ok(tx.get(ptr)?.to_vec()))
            .transpose()
    };
    let invocation =
        crate::submit::Invocation::decode(&text(record.invocation)?.unwrap_or_default());
    let failure = text(record.failure)?.map(|text| String::from_utf8_lossy(&text).into_owned());
    let claims = &record.claims[..(record.workers as usize).min(SLOTS_MAX)];
    let is_live =
        |incarnation: &&u64| **incarnation != 0 && tx.is_alive(Incarnation(**incarnation));
    let now = match record.ended_ns {
        0 => since_epoch().as_nanos() as u64,
        ended => ended,
    };
    let model = |model: u64| {
        Consistency::ALL
            .get(model as usize)
            .copied()
            .unwrap_or_default()
    };
    Ok(Job {
        number: record.number,
        state: record.state(),
        language: match job::State::find(tx, record.number)? {
            Some(_) => Language::Rust,
            None => Language::C,
        },
        exit_code: record.exit_code as i32,
        failure,
        waiting: crate::slots::waiting(tx, &record)?,
        workers: claims.len(),
        live_workers: match record.is_running() {
            true => claims.iter().filter(is_live).count(),
            false => 0,
        },
        progress_count: *tx.get(record.progress)?,
        command: invocation.command(),
        submitted: UNIX_EPOCH + Duration::from_nanos(record.submitted_ns),
        elapsed: Duration::from_nanos(now.saturating_sub(record.submitted_ns)),
        layout: record.layout(),
        memory: (!record.memory.is_null()).then_some(record.memory),
        models: record.models.map(model),
        no_shared_memory: record.no_shared_memory != 0,
        checkpoint_policy: (record.checkpoint_interval_ns > 0).then(|| {
            let interval = Duration::from_nanos(record.checkpoint_interval_ns);
            (interval, record.checkpoint_blocking != 0)
        }),
        epoch: record.epoch,
        progress: record.progress,
    })
}

pub(crate) fn since_epoch() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Like [`find`], without a round trip to the page server: for clients that poll.
pub fn poll(station: &mut Station, number: u64) -> std::result::Result<Job, JobError> {
    station.transaction(|tx| {
        let last = directory(tx)?.map_or(0, |directory| directory.last);
        Ok(match record(tx, number)? {
            Some(record) => Ok(describe(tx, record)?),
            None if (1..=last).contains(&number) => Err(JobError::Expired(number)),
            None => Err(JobError::Unknown(number)),
        })
    })?
}

/// Ends a running job. Returns `false` if it had already ended.
///
/// # Errors
/// [`TeamError::Fenced`] if [`JobExit::observer`] has been declared failed.
pub fn finish(station: &mut Station, number: u64, exit: &JobExit<'_>) -> Result<bool> {
    let output_tail = Block::upload(station, exit.output_tail)?;
    let state = match exit.failure {
        Some(_) => State::Failed,
        None => State::Ended,
    };
    let ended = end(station, number, state, |tx, record| {
        // A takeover writes the record, so this transaction conflicts with it and checks again.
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
    if let Some(output_tail) = output_tail.filter(|_| !matches!(ended, Ok(true))) {
        // If this fails too, the block is freed when the session ends.
        let _ = station.transaction(|tx| output_tail.abandon(tx));
    }
    ended
}

/// Ends a program from outside; returns whether it ran.
pub fn cancel(station: &mut Station, number: u64) -> Result<bool> {
    station.latest()?;
    end(station, number, State::Cancelled, |_, _| Ok(()))
}

fn end(
    station: &mut Station,
    number: u64,
    state: State,
    mut change: impl FnMut(&mut Transaction<'_>, &mut Record) -> Result<()>,
) -> Result<bool> {
    station.transaction(|tx| {
        let Some(at) = record(tx, number)? else {
            return Ok(false);
        };
        let mut record = *tx.get(at)?;
        if !record.is_running() {
            return Ok(false);
        }
        change(tx, &mut record)?;
        job::State::close(tx, number)?;
        record.state = State::ALL
            .iter()
            .position(|candidate| *candidate == state)
            .unwrap_or(0) as u64;
        record.ended_ns = since_epoch().as_nanos() as u64;
        tx.set(at, record)?;
        Ok(true)
    })
}

/// Has a program begin anew with so many seats, in memory of its own.
pub fn restart_with_workers(station: &mut Station, number: u64, workers: usize) -> Result<()> {
    station.transaction(|tx| {
        let Some(at) = record(tx, number)? else {
            return Ok(());
        };
        let record = tx.get_mut(at)?;
        if record.is_running() && (record.workers as usize) < workers && workers <= SLOTS_MAX {
            record.workers = workers as u64;
            record.epoch += 1;
            let memory = std::mem::take(&mut record.memory);
            catalog::release(tx, bytes_of(memory), number)?;
        }
        Ok(())
    })
}

impl Job {
    /// What tells its team from that of any other program, and from those that it had with fewer seats.
    #[must_use]
    pub fn team_name(&self) -> String {
        team_name(self.number, self.epoch)
    }
}
