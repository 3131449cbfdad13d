//! Recovery. Rebuilds the heap, the commit outcomes and the member table from a checkpoint and the
//! log.

use std::sync::Arc;

use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{CommitNumber, Generation, PageBytes, PageNumber, Term};

use super::heap_checkpoints::state_encoding::{self, SavedState};
use super::sequencer::Outcomes;
use super::version_store::VersionStore;
use super::{Leader, StateError};
use crate::Time;

/// An error for a log whose records are intact but inconsistent with each other or with the heap.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The commit numbers are not consecutive.
    #[error("commit {found} follows commit {newest}; the log does not belong to this heap")]
    Gap {
        /// The last commit that was replayed.
        newest: CommitNumber,
        /// The commit number of the next record.
        found: CommitNumber,
    },
    /// A record has a lower term or generation than its predecessor.
    #[error("term or generation decreases after commit {newest}; segments of two logs were mixed")]
    StampRegression {
        /// The last commit that was replayed.
        newest: CommitNumber,
    },
    /// The leader state in the checkpoint cannot be decoded.
    #[error(transparent)]
    State(#[from] StateError),
    /// The commit record of a team checkpoint is not preceded by all of its page records.
    #[error(
        "pages of team checkpoint {found} are missing from the log; segments of two logs were mixed"
    )]
    MissingTeamPages {
        /// The commit number of the team checkpoint.
        found: CommitNumber,
    },
    /// The commit record of a team checkpoint cannot be decoded.
    #[error("team checkpoint {found} has a malformed manifest; roll back to an older checkpoint")]
    MalformedManifest {
        /// The commit number of the team checkpoint.
        found: CommitNumber,
    },
    /// A commit was made in invalidate mode, so the log does not contain its data.
    #[error("cannot replay commit {found}: its data was not logged (invalidate mode)")]
    DataNotLogged {
        /// The commit that has no data.
        found: CommitNumber,
    },
    /// A commit writes past the end of the heap.
    #[error("commit {found} writes past the end of the heap; the log is from a larger heap")]
    BeyondHeap {
        /// The offending commit.
        found: CommitNumber,
    },
}

impl Leader {
    /// Replays the next log record on a heap that did not start from a checkpoint.
    ///
    /// # Errors
    /// Returns a [`ReplayError`] if the record is inconsistent with its predecessors. The leader
    /// must then be discarded.
    pub fn replay(&mut self, record: &Record) -> Result<(), ReplayError> {
        self.replay_with(record, |page| {
            unreachable!("cannot load page {page} without a checkpoint")
        })
    }

    /// Replays the next log record.
    ///
    /// Writes to pages that are on disk are normally deferred. If the redo buffer is full, `read`
    /// is called to load the page from the checkpoint. It may block, because no stations are served
    /// during replay.
    ///
    /// # Errors
    /// Returns a [`ReplayError`] if the record is inconsistent with its predecessors, or any error
    /// from `read`. The leader must then be discarded.
    pub fn replay_with<E: From<ReplayError>>(
        &mut self,
        record: &Record,
        read: impl FnMut(PageNumber) -> Result<Arc<PageBytes>, E>,
    ) -> Result<(), E> {
        let (last, stamp) = (self.cx.log.stamp(), record.stamp);
        let (newest, found) = (last.number, stamp.number);
        if stamp.term < last.term || stamp.generation < last.generation {
            return Err(ReplayError::StampRegression { newest }.into());
        }
        let is_next_commit = found == newest.next() && stamp.generation == last.generation;
        self.cx.log.on_replayed(stamp.term);
        match &record.body {
            Body::Commit { .. } | Body::TeamCheckpoint { .. } if !is_next_commit => {
                return Err(ReplayError::Gap { newest, found }.into());
            }
            Body::Commit {
                id,
                acknowledged,
                writes,
            } => {
                if !writes.pages().all(|page| self.cx.pages.contains(page)) {
                    return Err(ReplayError::BeyondHeap { found }.into());
                }
                self.cx.log.next_commit(false);
                self.cx.pages.replay(found, writes, read)?;
                if let Some(slot) = self.sessions.find_by_incarnation(id.incarnation) {
                    let outcomes = self.sequencer.outcomes_mut(slot);
                    outcomes.replay(id.sequence, *acknowledged, found);
                }
            }
            Body::RetainedCommit { .. } => return Err(ReplayError::DataNotLogged { found }.into()),
            Body::TeamCheckpointChunk {
                team,
                chunk,
                writes,
            } => self.teams.replay_chunk(*team, *chunk, writes),
            Body::TeamCheckpoint {
                team,
                chunks,
                state,
            } => self
                .teams
                .replay_commit(*team, *chunks, state, &mut self.cx)?,
            Body::Joined(member) => {
                let known = self.sessions.find_by_incarnation(member.incarnation);
                if known.is_none() {
                    self.add_member(Time(0), *member, Outcomes::default());
                }
            }
            Body::Left(incarnation) => {
                if let Some(slot) = self.sessions.find_by_incarnation(*incarnation) {
                    self.forget_member(slot);
                }
            }
            Body::Generation if found != newest => {
                return Err(ReplayError::Gap { newest, found }.into());
            }
            Body::Generation => self.cx.log.start_generation(stamp.generation),
            Body::Term => self.teams.on_new_term(),
            Body::Servers(servers) => *self.cx.log.servers = servers.clone(),
            Body::CleanShutdown => {}
        }
        Ok(())
    }

    /// Runs eviction and periodic checkpoints on a follower, which [replays](Self::replay_with) the
    /// leader's log record by record. A follower builds its checkpoints from the log, because
    /// replayed pages need not be in memory.
    pub fn follower_tick(&mut self, now: Time) {
        self.relieve_memory_pressure(now);
        self.checkpoint_if_due(now);
    }

    /// Encodes the leader state to store in a checkpoint, for [`start_from`](Self::start_from).
    #[must_use]
    pub fn encode_state(&self) -> Vec<u8> {
        let members = self.sessions.slots().map(|slot| {
            let outcomes = self.sequencer.outcomes(slot).clone();
            (self.sessions.member(slot), outcomes)
        });
        let members: Vec<_> = members.collect();
        state_encoding::encode(&self.cx.log.save(), &members, self.teams.catalog())
    }

    /// Initializes the leader from the checkpoint at position `stamp`, which contains `pages` and
    /// the encoded `state`. Replay the rest of the log next.
    ///
    /// # Errors
    /// Returns a [`ReplayError`] if the checkpoint is not valid for this heap. The leader must then
    /// be discarded.
    pub fn start_from(
        &mut self,
        stamp: Stamp,
        state: &[u8],
        pages: impl IntoIterator<Item = PageNumber>,
    ) -> Result<(), ReplayError> {
        let saved = SavedState::decode(stamp, state, self.cx.settings.stations_max)?;
        self.cx.log.restore(stamp, saved.log);
        self.teams.restore(saved.teams);
        for (member, outcomes) in saved.members {
            self.add_member(Time(0), member, outcomes);
        }
        let found = stamp.number;
        if !self.cx.pages.start_from(found, pages) {
            return Err(ReplayError::BeyondHeap { found });
        }
        Ok(())
    }

    /// Starts to lead in `term`, which must already be on disk. All replayed commits may now be
    /// sent to stations.
    ///
    /// Pass `new_generation` if acknowledged commits may have been lost, to distinguish new commits
    /// from the lost ones. It need not be the successor of the last generation in the log, because
    /// stations may have seen a generation whose record was lost.
    ///
    /// # Panics
    /// Panics if the term or the generation is not newer than that of the log.
    pub fn start(&mut self, now: Time, term: Term, new_generation: Option<Generation>) {
        assert!(term > self.term(), "the term must be newer than the log");
        let is_newer = new_generation.is_none_or(|generation| generation > self.generation());
        assert!(is_newer, "the generation must be newer than the log");
        (*self.started, *self.next_tick) = (now, now);
        self.cx.log.start_term(term);
        let bytes_max = self.cx.settings.version_store_bytes_max;
        self.cx.versions = VersionStore::new(self.last_commit().next(), bytes_max);
        self.sequencer.conflict_counts.reset(now);
        self.checkpoints.restart_interval(now);
        self.teams.on_new_term();
        self.cx.append(Body::Term);
        if let Some(generation) = new_generation {
            self.cx.log.start_generation(generation);
            self.cx.append(Body::Generation);
        }
        for slot in self.sessions.slots().collect::<Vec<_>>() {
            self.sessions.disconnect(now, slot);
        }
        self.restart_timeouts(now);
        if self.cx.lacks_first_checkpoint() {
            self.invalidate.await_first_checkpoint();
            self.request_checkpoint(now);
        }
    }

    /// Restarts the failure timeout of all members. Call it before each tick while a new leader
    /// does not accept connections yet, because the members cannot resume their sessions until
    /// then.
    ///
    /// The election counts toward the timeout, so that a station that crashed together with the old
    /// leader is removed as quickly as any other.
    pub fn restart_timeouts(&mut self, now: Time) {
        let settings = &self.cx.settings;
        let (election, resume) = (settings.election_timeout.0, settings.resume_timeout.0);
        let since = Time(now.0.saturating_sub(election.min(resume / 2)));
        self.sessions.reset_timeouts(since);
        self.teams.restart_timeouts(now, &self.cx);
    }
}
