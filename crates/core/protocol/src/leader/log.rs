//! The leader's position in the write-ahead log: term, generation, and how far commits have been
//! numbered, logged, synced and checkpointed. The driver stores the records themselves.

use plurix_wire::message::SessionRejection;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::server_membership::Servers;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{CommitNumber, Generation, Term};

use crate::state_hash::Unhashed;

/// The state of the log.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Log {
    /// The current generation and term, and the latest commit.
    stamp: Stamp,
    /// The latest commit that the leader may send to stations.
    logged: CommitNumber,
    /// The latest commit that the driver has reported as on disk.
    pub(super) synced: CommitNumber,
    /// The latest commit covered by the sync in progress.
    syncing: Option<CommitNumber>,
    /// Position of the latest checkpoint on disk.
    pub(super) checkpoint: Stamp,
    /// The latest commit when this server started to lead. `None` while it only replays records.
    pub(super) term_start: Option<CommitNumber>,
    /// Size in bytes of the largest record that is guaranteed to fit in the log.
    pub(super) space: u64,
    /// The commit at which each generation after the first began.
    rollback_points: Vec<(Generation, CommitNumber)>,
    /// Largest number of rolled-back commits that any one station had seen.
    pub(super) lost_commits: Unhashed<u64>,
    /// Number of records since the cluster was created.
    pub(super) records: Unhashed<u64>,
    /// The page servers of the cluster. Empty if it is not replicated.
    pub(super) servers: Unhashed<Servers>,
}

/// The part of [`Log`] that a checkpoint stores.
#[derive(Debug, Default)]
pub(super) struct SavedLog {
    pub(super) rollback_points: Vec<(Generation, CommitNumber)>,
    pub(super) records: u64,
    pub(super) servers: Servers,
}

impl Log {
    /// Returns the stamp of the latest record.
    pub(super) fn stamp(&self) -> Stamp {
        self.stamp
    }

    pub(super) fn last_commit(&self) -> CommitNumber {
        self.stamp.number
    }

    pub(super) fn logged(&self) -> CommitNumber {
        self.logged
    }

    /// Returns the commit at which the current generation began.
    pub(super) fn rollback_point(&self) -> CommitNumber {
        let last = self.rollback_points.last();
        last.map_or(CommitNumber(0), |(_, point)| *point)
    }

    /// Reserves space for records of `bytes` bytes. Returns `false` if they do not fit.
    pub(super) fn reserve(&mut self, bytes: u64) -> bool {
        let left = self.space.checked_sub(bytes);
        self.space = left.unwrap_or(self.space);
        left.is_some()
    }

    /// Assigns the next commit number. Unless `is_revealed` is set, the commit must not be sent to
    /// stations until [`on_logged`](Self::on_logged) reports that it is logged.
    pub(super) fn next_commit(&mut self, is_revealed: bool) -> CommitNumber {
        self.stamp.number = self.stamp.number.next();
        if is_revealed {
            self.logged = self.stamp.number;
        }
        self.stamp.number
    }

    /// Stamps and counts a new record.
    pub(super) fn next_record(&mut self, body: Body) -> Record {
        *self.records += 1;
        let stamp = self.stamp;
        Record { stamp, body }
    }

    /// Counts a replayed record and adopts its term.
    pub(super) fn on_replayed(&mut self, term: Term) {
        *self.records += 1;
        self.stamp.term = term;
    }

    pub(super) fn on_logged(&mut self, through: CommitNumber) {
        assert!(through <= self.stamp.number, "{through} does not exist");
        self.logged = self.logged.max(through);
    }

    /// Starts a sync of all commits so far. Returns `false` if a sync is already in progress.
    pub(super) fn start_sync(&mut self) -> bool {
        let is_idle = self.syncing.is_none();
        self.syncing.get_or_insert(self.stamp.number);
        is_idle
    }

    /// Records that all commits up to `through` are on disk.
    pub(super) fn on_synced(&mut self, through: CommitNumber) {
        assert!(through <= self.stamp.number, "{through} does not exist");
        self.synced = self.synced.max(through);
        self.syncing.take_if(|covered| *covered <= self.synced);
    }

    /// Starts to lead in `term`. All replayed commits may now be sent to stations.
    pub(super) fn start_term(&mut self, term: Term) {
        self.stamp.term = term;
        self.logged = self.stamp.number;
        self.term_start = Some(self.stamp.number);
    }

    /// Starts `generation`, with the latest commit as its rollback point.
    pub(super) fn start_generation(&mut self, generation: Generation) {
        self.stamp.generation = generation;
        self.rollback_points.push((generation, self.stamp.number));
    }

    /// Returns whether a station that saw commit `through` of `generation` has seen a newer state
    /// than this leader can have sent to any station.
    pub(super) fn is_behind(&self, generation: Generation, through: CommitNumber) -> bool {
        (generation, through) > (self.stamp.generation, self.logged)
    }

    /// Fails if commits were lost since a station saw the heap at `generation` and `through`.
    ///
    /// The error applies even if the station saw none of the lost commits, because it may depend on
    /// another station in its process that did. Only a station that has seen no commit at all is
    /// exempt.
    pub(super) fn check_rollback(
        &mut self,
        generation: Generation,
        through: CommitNumber,
    ) -> Result<(), SessionRejection> {
        let current = self.stamp.generation;
        let is_from_old_generation = through > CommitNumber(0) && generation < current;
        let is_admitted = !is_from_old_generation || mutant::triggers(Mutant::StaleGeneration);
        if is_admitted && generation <= current && through <= self.logged {
            return Ok(());
        }
        // Report the earliest rollback point since the station's generation.
        let points = self.rollback_points.iter();
        let later = points.filter_map(|(later, point)| (*later > generation).then_some(*point));
        let rollback_point = later.min().unwrap_or(self.logged);
        let lost = through.0.saturating_sub(rollback_point.0);
        *self.lost_commits = lost.max(*self.lost_commits);
        Err(SessionRejection::RolledBack {
            generation: current,
            rollback_point,
        })
    }

    pub(super) fn save(&self) -> SavedLog {
        SavedLog {
            rollback_points: self.rollback_points.clone(),
            records: *self.records,
            servers: self.servers.0.clone(),
        }
    }

    /// Continues from the checkpoint at `position`.
    pub(super) fn restore(&mut self, position: Stamp, saved: SavedLog) {
        (self.stamp, self.checkpoint) = (position, position);
        self.rollback_points = saved.rollback_points;
        (*self.records, *self.servers) = (saved.records, saved.servers);
    }
}
