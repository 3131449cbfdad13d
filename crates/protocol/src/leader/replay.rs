//! From the log back to a leader: the heap, the outcomes and the members as of the last record.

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

/// Why a log cannot be the history of a heap, although each record is whole.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// A commit does not follow the one before it.
    #[error("commit {found} follows {newest}; the log is not the one this heap was written with")]
    Gap {
        /// The newest commit replayed.
        newest: CommitNumber,
        /// The commit found after it.
        found: CommitNumber,
    },
    /// A record is older than one before it.
    #[error("term or generation goes back after {newest}; segments of two logs were mixed")]
    StampRegression {
        /// The newest commit replayed.
        newest: CommitNumber,
    },
    /// The state in a checkpoint cannot be read.
    #[error(transparent)]
    State(#[from] StateError),
    /// Pages of a recovery line are missing.
    #[error(
        "pages of recovery line {found} are missing before it; segments of two logs were mixed"
    )]
    MissingTeamPages {
        /// The line's commit.
        found: CommitNumber,
    },
    /// The bytes of a commit were never here.
    #[error("the bytes of commit {found} stayed with the station that wrote them")]
    DataNotLogged {
        /// The commit.
        found: CommitNumber,
    },
    /// A commit writes beyond the heap.
    #[error("{found} writes beyond the heap; the heap was larger when the log was written")]
    BeyondHeap {
        /// The commit.
        found: CommitNumber,
    },
}

impl Leader {
    /// Takes the next record of the log of a heap that did not start from a checkpoint.
    ///
    /// # Errors
    /// [`ReplayError`] if the record cannot follow those before it; the leader is then of no use.
    pub fn replay(&mut self, record: &Record) -> Result<(), ReplayError> {
        self.replay_with(record, |page| unreachable!("no checkpoint holds {page}"))
    }

    /// Takes the next record of the log; `read` has what the checkpoint holds of a page, for the few that
    /// are written too much to be left for later. There is nobody to be served meanwhile.
    ///
    /// # Errors
    /// [`ReplayError`] if the record cannot follow those before it, and what `read` returns; the leader is
    /// then of no use.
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
            // What a leadership has begun to write, no other one ends.
            Body::Term => *self.team_wal = TeamWalWriter::default(),
            Body::Servers(servers) => *self.servers = servers.clone(),
            Body::CleanShutdown => {}
        }
        Ok(())
    }

    /// All pages of a recovery line were read before.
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

    /// What is due while another page server leads, whose log is [replayed](Self::replay_with) here record by
    /// record: checkpoints. The log is folded for them, as pages are where replayed ones are.
    pub fn follower_tick(&mut self, now: Time) {
        self.relieve_memory_pressure(now);
        self.checkpoint_if_due(now);
    }

    /// Starts from a checkpoint: it was cut at `stamp`, holds `pages`, and came with `state`. The log
    /// behind it is replayed next.
    ///
    /// # Errors
    /// [`ReplayError`] if this is no state of this heap; the leader is then of no use.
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

    /// Begins the leadership of `term`, which is on disk; everything replayed may be revealed. If
    /// answered commits may be missing, `new_generation` separates what follows from what was lost.
    ///
    /// It need not be the one after the last in the log: a generation may have been begun, shown to
    /// stations, and lost with its record.
    ///
    /// # Panics
    /// If the term or the generation is not newer than those of the log.
    pub fn start(&mut self, now: Time, term: Term, new_generation: Option<Generation>) {
        assert!(term > self.term, "a term begins once");
        assert!(
            new_generation.is_none_or(|generation| generation > self.generation),
            "a generation begins once"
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

    /// Restarts the failure timeout of all members. Call it before each tick while a new leader does
    /// not accept connections yet, because the members cannot resume their sessions until then.
    ///
    /// The election counts towards the timeout, so that a station that crashed together with the
    /// old leader is removed as quickly as any other.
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
