//! The keeper of a station's recovery lines: what it says to the page server, on a connection of its own,
//! to hand over what has changed at a cut and to get pages of the line that the team went on from.
//!
//! ```text
//!   Load ─────► loads: asked, and asked again on the next connection ──── Load ─────► page server
//!    Loaded ◄── as many fewer ◄────────────────────────────────────────── Pages ◄────
//!
//!   HandOver ─► part: offered ──► begun ──► all on its way ──► taken ──► on disk, if workers wait for it
//!               Offer ────► Pages … ────► Complete ───► ◄── Taken   Checkpoint ─► ◄─ Checkpointed
//!               │ refused, or the connection broke when it was begun    │             │
//!               └──► Ended(nowhere), withdrawn                          └─ Ended(number)
//! ```
//!
//! A line that cannot be handed over is given up: the team computes on, and its next line has all pages.
//!
//! If the page server hears what stations send each other, pages are named first, and only those sent that it lacks:
//!
//! ```text
//!   collected ──► Name(pages, digests) ────► is it known?
//!                 Pages …             ◄──── Wanted(some of them)
//! ```
//!
//! **Invariants**
//! 1. Pages of a part leave on one connection: a part that was begun on another one, where some may have
//!    been lost, is withdrawn. It is so on each connection until there is another part, for a page server
//!    that has started since knows of nothing.
//! 2. A part ends once, unless the team's next cut overtakes it: then nobody asks for it any more.
//! 3. Offers are answered in order, so an answer is to the first that was not answered on this connection.
//!    What is said of the part before changes nothing.
//! 4. What was asked for and has not come is asked for on each connection, in order, from where its pages
//!    stopped.
//! 5. What is to be said is of the connection that there is; nothing of it is left for the next one.
//! 6. A part is complete when all that was named of it has been answered, and what was wanted is on its way.

use std::collections::VecDeque;

use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, PageDigests, ShardHeader, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, DigestFn, Rank, TeamId};

use crate::team::COORDINATOR;

/// So often pages are named before the first answer has come: they are kept until then.
const MAX_PENDING_DIGEST_BATCHES: usize = 8;

/// What a station wants of its keeper.
#[derive(Debug, Clone, PartialEq)]
pub enum CheckpointRequest {
    /// Pages of the line that the team went on from.
    Load {
        /// That line.
        checkpoint: CommitNumber,
        /// The pages.
        range: PageRange,
    },
    /// Hand over this station's part of a line.
    Upload {
        /// As the page server has named the team.
        epoch: u64,
        /// Which part.
        barrier: CheckpointBarrier,
        /// What the coordinator says of the line.
        state: TeamCheckpointState,
    },
}

/// What a driver carries out.
#[derive(Debug, Clone, PartialEq)]
pub enum CheckpointCommand {
    /// Say this to the page server.
    Send(TeamCheckpointRequest),
    /// Ask the page server for a checkpoint.
    RequestHeapCheckpoint,
    /// Pages have come that were asked for: they are the station's ([`loaded`](super::Peer::on_pages_loaded)).
    Loaded(Pages),
    /// A line has ended.
    Finished {
        /// That of this cut. The team may have come to a later one since.
        barrier: CheckpointBarrier,
        /// It is in the heap as this commit, and on disk if workers wait for that; or nowhere.
        commit: Option<CommitNumber>,
        /// So many pages of the station's part the page server had heard pass.
        snooped_pages: u64,
    },
    /// The team cannot go on.
    Unavailable(TeamCheckpointError),
}

/// The page server has said what nobody had asked for; it may be ending.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("the page server said what a keeper of recovery lines does not ask for: {0:?}")]
pub struct UnexpectedReply(pub Box<ToStation>);

/// Whose parts these are.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointClientSettings {
    /// The team.
    pub team: TeamId,
    /// The station's place in it.
    pub rank: Rank,
    /// Members of the team.
    pub size: u16,
    /// A line has ended when it is on disk.
    pub is_blocking: bool,
    /// Pages are named by this before they are sent, for the page server may have heard them pass.
    pub digest: Option<DigestFn>,
}

/// See the module's text.
#[derive(Debug, Clone)]
pub struct CheckpointClient {
    settings: CheckpointClientSettings,
    /// The line that the team went on from.
    checkpoint: CommitNumber,
    /// What the page server calls the team.
    epoch: u64,
    is_connected: bool,
    /// What was asked for and has not come, in order.
    loads: VecDeque<PageRange>,
    /// The part that is being handed over.
    shard: Option<Shard>,
    /// Offers that have not been answered on this connection, in order.
    unanswered: VecDeque<CheckpointBarrier>,
    /// Pages that were named on this connection, and their cut, until it is known which of them are wanted.
    announced: VecDeque<(CheckpointBarrier, Vec<Pages>)>,
    /// The last cut, if this station's part is of no line.
    aborted: Option<CheckpointBarrier>,
    commands: VecDeque<CheckpointCommand>,
}

#[derive(Debug, Clone)]
struct Shard {
    barrier: CheckpointBarrier,
    /// Until all pages are on their way.
    state: Option<TeamCheckpointState>,
    /// There are no more to be collected.
    is_collected: bool,
    /// Some of its pages were collected.
    is_started: bool,
    /// It is in the heap, and shall be on disk.
    committed_at: Option<CommitNumber>,
    /// Pages that were named, and not wanted.
    snooped_pages: u64,
}

impl CheckpointClient {
    /// A keeper that has nothing to do, and no connection.
    #[must_use]
    pub fn new(settings: CheckpointClientSettings) -> Self {
        Self {
            settings,
            checkpoint: CommitNumber(0),
            epoch: 0,
            is_connected: false,
            loads: VecDeque::new(),
            shard: None,
            unanswered: VecDeque::new(),
            announced: VecDeque::new(),
            aborted: None,
            commands: VecDeque::new(),
        }
    }

    /// Whether it needs no connection, and has none.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let has_work = !self.loads.is_empty() || self.shard.is_some() || self.aborted.is_some();
        !has_work && !self.is_connected
    }

    /// What is to be done next.
    pub fn poll(&mut self) -> Option<CheckpointCommand> {
        self.commands.pop_front()
    }

    /// The station wants something.
    pub fn submit(&mut self, request: CheckpointRequest) {
        match request {
            CheckpointRequest::Load { checkpoint, range } => {
                self.checkpoint = checkpoint;
                self.loads.push_back(range);
                self.send_load(range);
            }
            CheckpointRequest::Upload {
                epoch,
                barrier,
                state,
            } => {
                self.epoch = epoch;
                self.aborted = None;
                self.shard = Some(Shard {
                    barrier,
                    state: Some(state),
                    is_collected: false,
                    is_started: false,
                    committed_at: None,
                    snooped_pages: 0,
                });
                self.send_header();
            }
        }
    }

    /// There is a connection to the page server, on which nothing has been said.
    pub fn on_connected(&mut self) {
        self.is_connected = true;
        for range in self.loads.clone() {
            if !mutant::triggers(Mutant::ForgetLoad) {
                self.send_load(range);
            }
        }
        let is_started = self.shard.as_ref().is_some_and(|shard| shard.is_started);
        if is_started && !mutant::triggers(Mutant::ResumeShard) {
            // Some pages may have been lost with the connection: nobody shall wait for this part.
            self.abandon_shard();
        }
        if let Some(barrier) = self.aborted
            && !mutant::triggers(Mutant::ForgetShardAbort)
        {
            let header = self.shard_header(barrier);
            self.send(TeamCheckpointRequest::AbortShard(header));
        }
        self.send_header();
    }

    /// The connection has ended, and with it what was said on it.
    pub fn on_disconnected(&mut self) {
        self.is_connected = false;
        self.unanswered.clear();
        self.announced.clear();
        self.commands.retain(|command| {
            !matches!(
                command,
                CheckpointCommand::Send(_) | CheckpointCommand::RequestHeapCheckpoint
            )
        });
    }

    /// The cut of which some pages shall be collected now, if any are wanted: those that
    /// [`Peer::collect`](super::Peer::collect) returns are for [`on_collected`](Self::on_collected).
    #[must_use]
    pub fn wants_pages(&self) -> Option<CheckpointBarrier> {
        let shard = self.shard.as_ref().filter(|_| self.is_connected)?;
        (!shard.is_collected && self.announced.len() < MAX_PENDING_DIGEST_BATCHES)
            .then_some(shard.barrier)
    }

    /// Some pages of the part, and whether they are the last ones; `None` if there has been another cut,
    /// or the team cannot go on.
    pub fn on_collected(&mut self, on_collected: Option<(Vec<Pages>, bool)>) {
        let Some(shard) = &mut self.shard else { return };
        let Some((pages, is_last)) = on_collected else {
            self.shard = None;
            return;
        };
        shard.is_started = true;
        shard.is_collected = is_last;
        let barrier = shard.barrier;
        let sent = match self.settings.digest {
            Some(digest) => self.announce_digests(barrier, pages, digest),
            None => pages,
        };
        for pages in sent {
            self.send(TeamCheckpointRequest::Pages(pages));
        }
        self.try_complete();
    }

    /// Takes what the page server says on the connection.
    ///
    /// # Errors
    /// [`UnexpectedReply`] if it is no answer to a keeper; the connection had better end.
    pub fn handle(&mut self, reply: ToStation) -> Result<(), UnexpectedReply> {
        match reply {
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Pages(pages)) => {
                self.on_pages_arrived(pages.range.count);
                self.commands.push_back(CheckpointCommand::Loaded(pages));
            }
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Missing(wanted)) => {
                self.send_wanted(&wanted)
            }
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Committed(commit)) => {
                self.on_committed(commit)
            }
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Rejected(_)) => {
                let rejected = self.unanswered.pop_front();
                if self.shard.as_ref().map(|shard| shard.barrier) == rejected {
                    self.abandon_shard();
                }
            }
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Fatal(reason)) => {
                self.commands
                    .push_back(CheckpointCommand::Unavailable(reason));
            }
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Pong) => {}
            ToStation::Checkpointed(outcome) => {
                if let Some(shard) = self.shard.take_if(|shard| shard.committed_at.is_some()) {
                    self.finish(&shard, shard.committed_at.filter(|_| outcome.is_ok()));
                }
            }
            other => return Err(UnexpectedReply(Box::new(other))),
        }
        Ok(())
    }

    /// Names pages, and keeps them until it is known which are wanted; returns those that are all zero, of which there is
    /// nothing to send.
    fn announce_digests(
        &mut self,
        barrier: CheckpointBarrier,
        pages: Vec<Pages>,
        digest: DigestFn,
    ) -> Vec<Pages> {
        let (zeros, nonzero): (Vec<_>, Vec<_>) =
            pages.into_iter().partition(|pages| pages.bytes.is_empty());
        if !nonzero.is_empty() {
            let digests = nonzero.iter().map(|pages| PageDigests {
                range: pages.range,
                digests: pages.iter().filter_map(|(_, it)| it.map(digest)).collect(),
            });
            self.send(TeamCheckpointRequest::Digests(digests.collect()));
            self.announced.push_back((barrier, nonzero));
        }
        zeros
    }

    /// Sends what the page server lacks of the pages that were named first.
    fn send_wanted(&mut self, wanted: &[PageRange]) {
        let Some((barrier, pages)) = self.announced.pop_front() else {
            return;
        };
        let Some(shard) = self.shard.as_mut().filter(|shard| shard.barrier == barrier) else {
            return;
        };
        let total: u64 = pages.iter().map(|pages| u64::from(pages.range.count)).sum();
        let missing: u64 = wanted.iter().map(|range| u64::from(range.count)).sum();
        shard.snooped_pages += total.saturating_sub(missing);
        for pages in &pages {
            for range in wanted
                .iter()
                .filter_map(|range| range.intersection(pages.range))
            {
                self.send(TeamCheckpointRequest::Pages(pages.slice(range)));
            }
        }
        self.try_complete();
    }

    /// Says so if all pages of the part are on their way.
    fn try_complete(&mut self) {
        let Some(shard) = &mut self.shard else { return };
        let mut announced = self.announced.iter();
        if !shard.is_collected || announced.any(|(barrier, _)| *barrier == shard.barrier) {
            return;
        }
        let Some(state) = shard.state.take() else {
            return;
        };
        let state = match self.settings.rank {
            COORDINATOR => state.to_bytes(),
            _ => Vec::new(),
        };
        self.send(TeamCheckpointRequest::EndShard { state });
    }

    /// So many pages have come of those that were asked for first.
    fn on_pages_arrived(&mut self, count: u32) {
        if let Some(first) = self.loads.front_mut() {
            first.first.0 = first.first.0.wrapping_add(count);
            first.count = first.count.saturating_sub(count);
            if first.count == 0 {
                self.loads.pop_front();
            }
        }
    }

    fn on_committed(&mut self, commit: CommitNumber) {
        let acknowledged = self.unanswered.pop_front();
        let Some(shard) = self
            .shard
            .as_mut()
            .filter(|shard| Some(shard.barrier) == acknowledged)
        else {
            return;
        };
        if self.settings.is_blocking {
            shard.committed_at = Some(commit);
            self.commands
                .push_back(CheckpointCommand::RequestHeapCheckpoint);
        } else if let Some(shard) = self.shard.take() {
            self.finish(&shard, Some(commit));
        }
    }

    /// The part is of no line.
    fn abandon_shard(&mut self) {
        if let Some(shard) = self.shard.take() {
            self.aborted = Some(shard.barrier);
            self.finish(&shard, None);
        }
    }

    fn finish(&mut self, shard: &Shard, commit: Option<CommitNumber>) {
        let &Shard {
            barrier,
            snooped_pages,
            ..
        } = shard;
        self.commands.push_back(CheckpointCommand::Finished {
            barrier,
            commit,
            snooped_pages,
        });
    }

    fn send_load(&mut self, range: PageRange) {
        let (team, checkpoint) = (self.settings.team, self.checkpoint);
        self.send(TeamCheckpointRequest::Load {
            team,
            checkpoint,
            range,
        });
    }

    fn send_header(&mut self) {
        if let Some(shard) = self.shard.as_ref().filter(|_| self.is_connected) {
            let barrier = shard.barrier;
            self.unanswered.push_back(barrier);
            self.send(TeamCheckpointRequest::BeginShard(
                self.shard_header(barrier),
            ));
        }
    }

    fn shard_header(&self, barrier: CheckpointBarrier) -> ShardHeader {
        let CheckpointClientSettings {
            team, rank, size, ..
        } = self.settings;
        ShardHeader {
            team,
            epoch: self.epoch,
            ordinal: barrier.ordinal,
            base: barrier.base,
            rank,
            size,
        }
    }

    /// What cannot be said now is said when there is a connection, or is of no use any more.
    fn send(&mut self, request: TeamCheckpointRequest) {
        if self.is_connected {
            self.commands.push_back(CheckpointCommand::Send(request));
        }
    }
}
