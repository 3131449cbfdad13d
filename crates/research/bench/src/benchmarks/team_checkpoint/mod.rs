//! Team checkpoints: their cost in time and memory, and the recovery from them.
//!
//! One station prints the times of its phases and checkpoints. Barriers keep all stations in step,
//! so the time that a checkpoint adds is the excess of the affected phases over the usual phase.
//!
//! ```text
//!   ── QUIET_TIME ──┤ barrier ───── upload ─────┤ commit ── SETTLE_TIME ──┤
//!     usual phase   └───────────────── affected phases ───────────────────┘
//! ```

pub(super) mod cost;
pub(super) mod hosts;
pub(super) mod recovery;
mod station;

use std::time::Duration;

use anyhow::{Result, bail};
use plurix::team::{CheckpointPolicy, request_checkpoint};
use plurix_wire::CheckpointStrategy;
use tempfile::TempDir;

use crate::measurement::median;
use crate::process::Process;
use crate::roles::Role;
use crate::server::{NEVER, Server, ServerConfig};
use crate::timing::{monotonic_ns, ms_between};
pub(crate) use station::CheckpointStation;
use station::{Changes, Checkpoint, Event, PhaseTimes};

/// Time over which the usual duration of a phase is measured.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// Time after a commit within which the shard store deletes obsolete shards.
const SETTLE_TIME: Duration = Duration::from_millis(750);
/// The page server's default failure timeout, which also determines how soon shards are deleted.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the default policy, except that checkpoints are taken only on request.
fn on_request() -> CheckpointPolicy {
    CheckpointPolicy::every(NEVER)
}

/// Two stations and a page server on this host. The processes are killed on drop.
struct Team {
    timeline: Timeline,
    /// The station that is not observed.
    other: Process,
    other_role: Role,
    server: Server,
    directory: TempDir,
}

impl Team {
    /// Starts a team with `bytes` of memory, and waits until it has filled the memory.
    fn start(bytes: u64, changes: Changes, policy: Option<CheckpointPolicy>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let config = ServerConfig {
            failure_timeout: Some(FAILURE_TIMEOUT),
            ..CheckpointStrategy::NonBlocking.into()
        };
        let server = Server::start(directory.path(), config)?;
        let [observed, other_role] = [true, false].map(|is_observed| {
            Role::CheckpointStation(CheckpointStation {
                join: server.address.to_string(),
                secret_file: None,
                stations: 2,
                bytes,
                changes,
                policy: CheckpointPolicy::to_words(policy),
                is_observed,
            })
        });
        let mut team = Self {
            timeline: Timeline::new(observed.spawn()?),
            other: other_role.spawn()?,
            other_role,
            server,
            directory,
        };
        team.timeline.read_until(|it| it.phases.len() > 1)?;
        Ok(team)
    }

    /// Lets the team run for [`QUIET_TIME`], then requests a checkpoint and waits for its end.
    fn checkpoint(&mut self) -> Result<CheckpointCost> {
        self.timeline.run_for(QUIET_TIME)?;
        self.server.join()?.transaction(request_checkpoint)?;
        self.timeline.next_cost()
    }

    /// Kills all processes, so that they cannot disturb a baseline. Returns their directory.
    fn stop(self) -> TempDir {
        self.directory
    }
}

/// The cost of one checkpoint.
struct CheckpointCost {
    /// When the observed worker arrived at the checkpoint barrier.
    barrier_ns: u64,
    /// Time from the barrier until the commit.
    safe_ms: f64,
    /// Run time that the checkpoint has added.
    added_ms: f64,
}

/// The observed station and the events that it has printed.
struct Timeline {
    station: Process,
    /// The phases in order of execution. The index is the phase number until the team rolls back.
    phases: Vec<PhaseTimes>,
    checkpoints: Vec<Checkpoint>,
}

impl Timeline {
    fn new(station: Process) -> Self {
        Self {
            station,
            phases: Vec::new(),
            checkpoints: Vec::new(),
        }
    }

    /// Reads the station's events until `is_done` returns `true`.
    fn read_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        while !is_done(self) {
            match self.station.read_event()? {
                Event::Phase(phase) => self.phases.push(phase),
                Event::Committed(checkpoint) => self.checkpoints.push(checkpoint),
                Event::Abandoned => bail!("a checkpoint was abandoned: check the free disk space"),
            }
        }
        Ok(())
    }

    /// Reads the station's events until a phase has started at least `time` from now.
    fn run_for(&mut self, time: Duration) -> Result<()> {
        let end_ns = monotonic_ns() + time.as_nanos() as u64;
        self.read_until(|it| it.phases.last().is_some_and(|it| it.start_ns >= end_ns))
    }

    /// Waits for the next commit of a checkpoint.
    fn next_checkpoint(&mut self) -> Result<Checkpoint> {
        let count = self.checkpoints.len();
        self.read_until(|it| it.checkpoints.len() > count)?;
        Ok(self.checkpoints[count])
    }

    /// Returns the time from the barrier of `checkpoint` until its commit.
    fn safe_ms(&self, checkpoint: Checkpoint) -> f64 {
        let barrier_ns = self.phases[checkpoint.next_phase - 1].end_ns;
        ms_between(barrier_ns, checkpoint.committed_ns)
    }

    /// Waits for the next checkpoint and for [`SETTLE_TIME`], and returns the checkpoint's cost.
    fn next_cost(&mut self) -> Result<CheckpointCost> {
        let checkpoint = self.next_checkpoint()?;
        self.run_for(SETTLE_TIME)?;
        let first = checkpoint.next_phase - 1;
        let affected = (self.phases.len() - 1 - first) as f64;
        Ok(CheckpointCost {
            barrier_ns: self.phases[first].end_ns,
            safe_ms: self.safe_ms(checkpoint),
            added_ms: affected * (self.mean_ms_since(first) - self.usual_ms_before(first)),
        })
    }

    /// Returns the mean duration of the phases from index `first` on, including their barriers.
    fn mean_ms_since(&self, first: usize) -> f64 {
        let last = self.phases.len() - 1;
        ms_between(self.phases[first].start_ns, self.phases[last].start_ns) / (last - first) as f64
    }

    /// Returns the median duration of the phases in the [`QUIET_TIME`] before the phase at `index`.
    fn usual_ms_before(&self, index: usize) -> f64 {
        let from_ns = self.phases[index].start_ns - QUIET_TIME.as_nanos() as u64;
        let pairs = self.phases[..=index].windows(2);
        let quiet = pairs.filter(|pair| pair[1].start_ns > from_ns);
        median(quiet.map(|pair| ms_between(pair[0].start_ns, pair[1].start_ns)))
    }

    /// Lets the team run for `time`, and returns the mean duration of its phases.
    fn mean_ms_over(&mut self, time: Duration) -> Result<f64> {
        let first = self.phases.len() - 1;
        self.run_for(time)?;
        Ok(self.mean_ms_since(first))
    }
}
