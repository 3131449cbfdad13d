//! Recovery. Rebuilds the heap, the commit outcomes and the member table from a checkpoint and the
//! log.

use std::sync::Arc;

use plurix_wire::message::Member;
use plurix_wire::message::team_checkpoint::TeamCheckpoint;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{CommitNumber, Generation, PageBytes, PageNumber, TeamId, Term};

use super::discard::DISCARDS;
use super::members::{Link, MemberState};
use super::team_checkpoint_wal::TeamWalWriter;
use super::version_store::VersionStore;
use super::{Leader, StateError};
use crate::Time;
use crate::state_hash::Unhashed;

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
        let stamp = record.stamp;
        let (newest, found) = (self.last_commit, stamp.number);
        if stamp.term < self.term || stamp.generation < self.generation {
            return Err(ReplayError::StampRegression { newest }.into());
        }
        self.term = stamp.term;
        *self.records += 1;
        match &record.body {
            Body::Commit {
                id,
                acknowledged,
                writes,
            } => {
                if found != newest.next() || stamp.generation != self.generation {
                    return Err(ReplayError::Gap { newest, found }.into());
                }
                if writes
                    .sections()
                    .any(|section| !self.pages.contains(section.page()))
                {
                    return Err(ReplayError::BeyondHeap { found }.into());
                }
                self.last_commit = found;
                self.pages.replay(found, writes, read)?;
                if let Some(slot) = self.members.find_by_incarnation(id.incarnation) {
                    let outcomes = &mut self.members.get_mut(slot).outcomes;
                    outcomes.replay(id.sequence, *acknowledged, stamp.number);
                }
            }
            Body::RetainedCommit { .. } => return Err(ReplayError::DataNotLogged { found }.into()),
            Body::TeamCheckpointChunk {
                team,
                chunk,
                writes,
            } => self.team_wal.staged.add(*team, *chunk, writes),
            Body::TeamCheckpoint {
                team,
                chunks,
                state,
            } => self.replay_team_checkpoint(stamp, *team, *chunks, state)?,
            Body::Joined(member) => self.replay_join(*member),
            Body::Left(incarnation) => {
                if let Some(slot) = self.members.find_by_incarnation(*incarnation) {
                    self.members.remove(slot);
                }
            }
            Body::Generation => {
                if found != newest {
                    return Err(ReplayError::Gap { newest, found }.into());
                }
                self.generation = stamp.generation;
                self.rollback_points.push((stamp.generation, stamp.number));
            }
            // A new term never completes a team checkpoint that the previous term started.
            Body::Term => *self.team_wal = TeamWalWriter::default(),
            Body::Servers(servers) => *self.servers = servers.clone(),
            Body::CleanShutdown => {}
        }
        Ok(())
    }

    /// Replays the commit record of a team checkpoint, whose page records are already staged.
    fn replay_team_checkpoint(
        &mut self,
        stamp: Stamp,
        team: TeamId,
        chunks: u32,
        state: &[u8],
    ) -> Result<(), ReplayError> {
        let (newest, found) = (self.last_commit, stamp.number);
        if found != newest.next() || stamp.generation != self.generation {
            return Err(ReplayError::Gap { newest, found });
        }
        let pages = self.team_wal.staged.take(team, chunks);
        for (page, bytes) in pages.ok_or(ReplayError::MissingTeamPages { found })?.iter() {
            if !self.pages.contains(page) {
                return Err(ReplayError::BeyondHeap { found });
            }
            if team == DISCARDS {
                self.pages.discard(found, page);
            } else {
                self.pages.replace(found, page, Arc::new(bytes));
            }
        }
        self.last_commit = found;
        if team == DISCARDS {
            self.remove_discarded_team(state);
            return Ok(());
        }
        let (number, state) = (found, state.to_vec());
        self.team_checkpoints
            .insert(team, TeamCheckpoint { number, state });
        Ok(())
    }

    fn replay_join(&mut self, member: Member) {
        if self
            .members
            .find_by_incarnation(member.incarnation)
            .is_some()
        {
            return;
        }
        let link = Link::Disconnected {
            since: Unhashed::default(),
        };
        self.members
            .insert(MemberState::new(member, link, Time(0), CommitNumber(0)));
    }

    /// Runs eviction and periodic checkpoints on a follower, which [replays](Self::replay_with) the
    /// leader's log record by record. A follower builds its checkpoints from the log, because
    /// replayed pages need not be in memory.
    pub fn follower_tick(&mut self, now: Time) {
        self.relieve_memory_pressure(now);
        self.checkpoint_if_due(now);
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
        self.decode_state(&stamp, state)?;
        (self.generation, self.term, self.last_commit) =
            (stamp.generation, stamp.term, stamp.number);
        self.checkpointing.start(Time(0), stamp);
        if !self.pages.start_from(stamp.number, pages) {
            return Err(ReplayError::BeyondHeap {
                found: stamp.number,
            });
        }
        Ok(())
    }

    /// Starts to lead in `term`, which must already be on disk. All replayed commits may now be
    /// revealed.
    ///
    /// Pass `new_generation` if acknowledged commits may have been lost, to distinguish new commits
    /// from the lost ones. It need not be the successor of the last generation in the log, because
    /// stations may have seen a generation whose record was lost.
    ///
    /// # Panics
    /// Panics if the term or the generation is not newer than that of the log.
    pub fn start(&mut self, now: Time, term: Term, new_generation: Option<Generation>) {
        assert!(
            term > self.term,
            "the new term must be greater than the last term in the log"
        );
        assert!(
            new_generation.is_none_or(|generation| generation > self.generation),
            "the new generation must be greater than the last generation in the log"
        );
        self.term = term;
        self.is_leader = true;
        self.logged = self.last_commit;
        self.complete_through = self.last_commit;
        *self.started = now;
        self.start_conflict_counting(now);
        *self.next_tick = now;
        self.checkpointing.start(now, self.checkpointing.durable);
        self.versions = VersionStore::new(
            self.last_commit.next(),
            self.settings.version_store_bytes_max,
        );
        *self.team_wal = TeamWalWriter::default();
        self.append(Body::Term);
        if let Some(generation) = new_generation {
            self.generation = generation;
            self.rollback_points
                .push((self.generation, self.last_commit));
            self.append(Body::Generation);
        }
        for slot in self.members.slots() {
            self.members.relink(
                slot,
                Link::Disconnected {
                    since: Unhashed(now),
                },
            );
        }
        self.restart_timeouts(now);
        self.ensure_first_checkpoint(now);
    }

    /// Restarts the failure timeout of all members. Call it before each tick while a new leader
    /// does not accept connections yet, because the members cannot resume their sessions until
    /// then.
    ///
    /// The election counts toward the timeout, so that a station that crashed together with the old
    /// leader is removed as quickly as any other.
    pub fn restart_timeouts(&mut self, now: Time) {
        let election = self
            .settings
            .election_timeout
            .0
            .min(self.settings.resume_timeout.0 / 2);
        self.members
            .reset_timeouts(Time(now.0.saturating_sub(election)));
    }
}
