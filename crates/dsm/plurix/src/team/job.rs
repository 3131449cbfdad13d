//! The interface between a Rust program that calls [`launch`](super::launch()) and the station that
//! runs it as a job. It is public for `plurix-jobs`, and is not a stable API.
//!
//! ```text
//!   station ── environment: address, keys, Settings ──► worker process
//!           ◄── three memory files: stdout, stderr, and the reason for a restart
//!
//!   heap: State ── the session of each slot's process, and the output that has been published
//! ```
//!
//! The process moves its output into the heap after each phase. The station stores whatever is
//! left when the process exits, in the same transaction as the exit code.

use std::env::{var, var_os};
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use plurix_net::{Address, Credentials, Secret};
use plurix_protocol::team::Error as ProtocolError;
use plurix_wire::Incarnation;
use plurix_wire::handshake::VERSION;
use zerocopy::FromZeros;

pub use super::membership::worker_endpoint::WorkerEndpoint;
use super::record::lifecycle::take_root;
use super::{CheckpointPolicy, Consistency, TeamError};
use crate::collections::HeapVec;
use crate::error::{Error, ErrorKind, OrCorrupt as _, Result, is_station_error};
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// The environment variables that a station sets for a job's worker process.
pub mod environment {
    /// The address of the page servers.
    pub const JOIN: &str = "PLURIX_JOIN";
    /// The job's number.
    pub const JOB: &str = "PLURIX_PROGRAM";
    /// The worker slot.
    pub const SLOT: &str = "PLURIX_SLOT";
    /// The process id of the station.
    pub const PARENT: &str = "PLURIX_PARENT";
    /// A file with the cluster's secret.
    pub const SECRET: &str = "PLURIX_SECRET_FILE";
    /// The directory with the machine's keys.
    pub const KEYS: &str = "PLURIX_KEYS";
    /// Set to allow unencrypted connections to other hosts.
    pub const PLAIN: &str = "PLURIX_INSECURE_PLAIN";
    /// Rust jobs only: the team's [`Settings`](super::Settings).
    pub const TEAM: &str = "PLURIX_TEAM";
    /// Rust jobs only: the file to which the process writes why it must be restarted.
    pub const REASON: &str = "PLURIX_REASON_FILE";
}

/// Exit code of a worker process that has lost a peer or its session. It is restarted immediately.
pub const EXIT_RESTART: i32 = 75;
/// Exit code of a worker process that has reported an error which may be transient. It is restarted
/// after a back-off, and the job fails with that error if it recurs.
pub const EXIT_RETRY: i32 = 76;
/// Exit code of a process whose host was [excluded](TeamError::Excluded) from its team. The job
/// does not fail. The process is replaced on another host or, after a delay, on the same one.
pub const EXIT_EXCLUDED: i32 = 77;
/// Like [`EXIT_EXCLUDED`], for an [unsuitable host](TeamError::UnsuitableHost).
pub const EXIT_UNSUITABLE: i32 = 78;
/// Like [`EXIT_EXCLUDED`], for a process that cannot read its team's checkpoint.
pub const EXIT_NO_CHECKPOINT: i32 = 79;
/// Maximum size of a job's output, in bytes. The limit applies separately to the output while the
/// team runs and to the output after it has finished.
pub const OUTPUT_BYTES_MAX: u64 = 256 << 20;

/// Marks an executable that calls `launch`: a prefix, the protocol version, and a zero byte.
pub(super) static MARKER: [u8; 25] = {
    assert!(VERSION >= 10 && VERSION < 100);
    let mut mark = *b"plurix-rust-interface=00\0";
    mark[22] += (VERSION / 10) as u8;
    mark[23] += (VERSION % 10) as u8;
    mark
};

/// How a worker process reaches its job.
#[derive(Debug)]
pub struct WorkerEnvironment {
    /// The address of the page servers.
    pub address: Address,
    /// The credentials of the station.
    pub credentials: Credentials,
    /// The job's number.
    pub job: u64,
    /// The worker slot.
    pub slot: usize,
    /// The process id of the station that started the worker.
    pub parent: i32,
}

impl WorkerEnvironment {
    /// Loads the credentials that the [`environment`] variables name.
    pub fn credentials() -> Result<Credentials, Box<dyn std::error::Error>> {
        let mut credentials = match var_os(environment::KEYS) {
            Some(keys) => Credentials::from_dir(Path::new(&keys))?,
            None => Credentials::default(),
        };
        if let Some(secret) = var_os(environment::SECRET) {
            credentials.secret = Some(Secret::from_file(Path::new(&secret))?);
        }
        credentials.insecure_plain = var_os(environment::PLAIN).is_some();
        Ok(credentials)
    }

    /// Reads the [`environment`] variables that the station has set.
    pub fn read() -> Result<Self, Box<dyn std::error::Error>> {
        Ok(Self {
            address: var(environment::JOIN)?.parse()?,
            credentials: Self::credentials()?,
            job: var(environment::JOB)?.parse()?,
            slot: var(environment::SLOT)?.parse()?,
            parent: var(environment::PARENT)?.parse()?,
        })
    }

    /// Returns the exit code with which a worker requests a restart after `error`, or `None` if the
    /// program is at fault.
    #[must_use]
    pub fn restart_code(error: &Error) -> Option<i32> {
        match error.kind() {
            ErrorKind::Team(reason) => restart_code(reason),
            ErrorKind::Reservation { .. }
            | ErrorKind::System(_)
            | ErrorKind::LogFull
            | ErrorKind::Connect(_)
            | ErrorKind::ServerUnreachable { .. } => Some(EXIT_RETRY),
            kind => is_station_error(kind).then_some(EXIT_RESTART),
        }
    }
}

/// Returns the exit code that requests a restart after `reason`, or `None` if the program is at
/// fault.
pub(super) fn restart_code(reason: &TeamError) -> Option<i32> {
    use TeamError::*;
    match reason {
        Reservation(_)
        | Memory(_)
        | Listen(_)
        | UnreachableAddress(_)
        | AddressTooLong(_)
        | JoinTimeout(_)
        | ExternalStateLost(_)
        | RestartLimit { .. } => Some(EXIT_RETRY),
        Excluded { .. } => Some(EXIT_EXCLUDED),
        UnsuitableHost(_) => Some(EXIT_UNSUITABLE),
        CheckpointUnavailable(_) | IncompatibleCheckpoint(_) => Some(EXIT_NO_CHECKPOINT),
        // The peer that aborted reports the cause and ends the job.
        Protocol(ProtocolError::Aborted(_)) | Connect(_) | Full(_) | Finished => Some(EXIT_RESTART),
        _ => (reason.is_recoverable() || is_station_error(&reason.clone().into()))
            .then_some(EXIT_RESTART),
    }
}

/// The team configuration that is passed to each process of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The team's name, which contains no spaces.
    pub name: String,
    /// Number of processes. Each runs one worker.
    pub stations: u16,
    /// Overrides the consistency model of all regions.
    pub consistency: Option<Consistency>,
    /// When the team takes checkpoints.
    pub checkpoints: Option<CheckpointPolicy>,
    /// Where the team publishes the number of finished phases.
    pub progress: Ptr<u64>,
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let model = self.consistency.map_or("-".into(), |it| it.to_string());
        let [schedule, flags] = CheckpointPolicy::to_words(self.checkpoints);
        let name = &self.name;
        let stations = self.stations;
        let progress = self.progress.offset();
        write!(f, "{name} {stations} {model} {schedule} {flags} {progress}")
    }
}

impl FromStr for Settings {
    type Err = Box<dyn std::error::Error>;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let words: Vec<&str> = text.split(' ').collect();
        let [name, stations, model, schedule, flags, progress] = words[..] else {
            return Err("expected six fields".into());
        };
        Ok(Self {
            name: name.to_owned(),
            stations: stations.parse()?,
            consistency: (model != "-").then(|| model.parse()).transpose()?,
            checkpoints: CheckpointPolicy::from_words([schedule.parse()?, flags.parse()?]),
            progress: Ptr::at(progress.parse()?),
        })
    }
}

/// The worker process that last registered for a slot.
#[plurix::plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The id of the process on its host, or zero if no process has registered.
    pub pid: u64,
    /// The incarnation of the process's session with the cluster.
    pub incarnation: u64,
}

impl Session {
    /// Whether the process is still a member of the cluster.
    #[must_use]
    pub fn is_alive(self, tx: &Transaction<'_>) -> bool {
        self.incarnation != 0 && tx.is_alive(Incarnation(self.incarnation))
    }
}

/// Bytes that a process wrote to one stream.
#[plurix::plain]
pub struct Chunk {
    /// 0 for standard output, 1 for standard error.
    pub stream: u64,
    /// The output.
    pub bytes: Ptr<[u8]>,
}

/// The heap state of a Rust job.
#[plurix::plain]
pub struct State {
    /// The session of each worker slot.
    pub sessions: Ptr<[Session]>,
    /// The published output, oldest first. Chunks are only appended.
    pub chunks: HeapVec<Chunk>,
    /// Total size of the chunks, in bytes.
    pub(super) bytes: u64,
    /// Nonzero once the job has ended.
    is_closed: u64,
    /// How far the output has been published: first that before the call of `launch`, and then that
    /// of each worker.
    pub(super) published: Ptr<[Position]>,
}

/// A position in the output of one worker.
#[plurix::plain]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub(super) phase: u64,
    pub(super) stream: u64,
    pub(super) offset: u64,
}

impl State {
    fn root(job: u64) -> String {
        format!("program/{job}/rust")
    }

    /// Creates the state of a job that is being submitted.
    pub fn create(tx: &mut Transaction<'_>, job: u64, workers: usize) -> Result<()> {
        let mut state = Self::new_zeroed();
        (state.sessions, state.published) =
            (tx.alloc_slice(workers)?, tx.alloc_slice(workers + 1)?);
        state.chunks = HeapVec::create(tx)?;
        let state = tx.alloc(state)?;
        tx.set_root(&Self::root(job), state)
    }

    /// The state of a job, or `None` if it is not a Rust job or has been removed.
    pub fn find(tx: &Transaction<'_>, job: u64) -> Result<Option<Ptr<Self>>> {
        tx.find_root(&Self::root(job))
    }

    /// Refuses further sessions when the job ends, so that a late process cannot create its team
    /// again after it was removed.
    pub fn close(tx: &mut Transaction<'_>, job: u64) -> Result<()> {
        if let Some(state) = Self::find(tx, job)? {
            tx.get_mut(state)?.is_closed = 1;
        }
        Ok(())
    }

    /// Sets the session of a slot. Returns `false` if the job has ended or has no state.
    pub fn set_session(
        tx: &mut Transaction<'_>,
        job: u64,
        slot: usize,
        session: Session,
    ) -> Result<bool> {
        let Some(state) = Self::find(tx, job)? else {
            return Ok(false);
        };
        if tx.get(state)?.is_closed != 0 {
            return Ok(false);
        }
        let at = tx.get(state)?.sessions.get(slot).or_corrupt("job")?;
        tx.set(at, session)?;
        Ok(true)
    }

    /// The session of a slot, or `None` if the job has no state.
    pub fn session(tx: &Transaction<'_>, job: u64, slot: usize) -> Result<Option<Session>> {
        let Some(state) = Self::find(tx, job)? else {
            return Ok(None);
        };
        Ok(tx.get(tx.get(state)?.sessions)?.get(slot).copied())
    }

    /// The size of a job's published output, in bytes.
    pub fn output_bytes(tx: &Transaction<'_>, job: u64) -> Result<u64> {
        Self::find(tx, job)?.map_or(Ok(0), |state| Ok(tx.get(state)?.bytes))
    }

    /// Frees the state and the published output of a job, if it has any.
    pub fn remove(tx: &mut Transaction<'_>, job: u64) -> Result<()> {
        let Some(state) = take_root::<Self>(tx, &Self::root(job))? else {
            return Ok(());
        };
        for chunk in state.chunks.to_vec(tx)? {
            tx.free(chunk.bytes)?;
        }
        tx.free(state.sessions)?;
        tx.free(state.published)?;
        state.chunks.destroy(tx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_through_a_string() {
        let blocking = CheckpointPolicy::default().strategy(crate::CheckpointStrategy::Blocking);
        for consistency in Consistency::ALL.iter().copied().map(Some).chain([None]) {
            let settings = Settings {
                name: "program-1-0".to_owned(),
                stations: 3,
                consistency,
                checkpoints: consistency.map(|_| blocking),
                progress: Ptr::at(4096),
            };
            assert_eq!(settings.to_string().parse::<Settings>().unwrap(), settings);
        }
    }
}
