//! The checkpoint client of a station. On a dedicated connection to the page server, it uploads the
//! station's checkpoint shards and loads pages of the checkpoint that the team resumed from.
//!
//! ```text
//!   Load ───► queued, and resent on each new connection ───── request ─────► page server
//!   Loaded ◄─ removed from the queue ◄─────────────────────── pages ◄───────
//!
//!   Upload ─► header ───► started ──► all pages sent ──► committed ──► on disk (if blocking)
//!                │ rejected, or disconnected after the start     │        │
//!                └──► Finished(None), and aborted                └────────┴──► Finished(commit)
//! ```
//!
//! A checkpoint that cannot be uploaded is abandoned. The team keeps computing, and its next
//! checkpoint is a cumulative one, with all resident pages.
//!
//! If the page server snoops on the traffic between stations, the client sends digests first and
//! uploads only the pages that the server is missing:
//!
//! ```text
//!   collected pages ── digests ────────► page server looks them up
//!                   ◄─ missing ranges ──
//!                   ── missing pages ──►
//! ```
//!
//! **Invariants**
//! 1. All pages of a shard are sent on one connection. A shard that was started on an earlier
//!    connection may have lost pages and is aborted. The abort message is repeated on every
//!    connection until the next shard, because a restarted page server does not know of it.
//! 2. A shard finishes exactly once, unless the team's next checkpoint supersedes it. In that case
//!    its result is no longer needed.
//! 3. Shards are answered in the order sent, so a reply belongs to the oldest unanswered shard on
//!    this connection. Replies about an earlier shard are ignored.
//! 4. Outstanding loads are resent on every new connection, in their original order and starting at
//!    the first missing page.
//! 5. Queued messages belong to the current connection and are discarded with it.
//! 6. A shard is complete when all of its digests have been answered and all missing pages have
//!    been sent.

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

/// Maximum number of unanswered digest batches. Their pages stay in memory until the reply arrives.
const MAX_PENDING_DIGEST_BATCHES: usize = 8;

/// A request from a station to its checkpoint client.
#[derive(Debug, Clone, PartialEq)]
pub enum CheckpointRequest {
    /// Load pages from the checkpoint that the team resumed from.
    Load {
        /// The commit number of the checkpoint.
        checkpoint: CommitNumber,
        /// The pages to load.
        range: PageRange,
    },
    /// Upload this station's shard of a checkpoint.
    Upload {
        /// The team's membership epoch, as assigned by the page server.
        epoch: u64,
        /// Identifies the checkpoint.
        barrier: CheckpointBarrier,
        /// The team state to save with the pages. Only the coordinator sends it.
        state: TeamCheckpointState,
    },
    /// Abandon the upload for this barrier, because the station has discarded its pages.
    Abandon(CheckpointBarrier),
}

/// An action that the driver must perform for a [`CheckpointClient`].
#[derive(Debug, Clone, PartialEq)]
pub enum CheckpointCommand {
    /// Send this request to the page server.
    Send(TeamCheckpointRequest),
    /// Ask the page server to write a heap checkpoint to disk.
    RequestHeapCheckpoint,
    /// Pass these requested pages to [`on_pages_loaded`](super::Peer::on_pages_loaded).
    Loaded(Pages),
    /// A checkpoint was committed or abandoned.
    Finished {
        /// Identifies the checkpoint. The team may have started a later one since.
        barrier: CheckpointBarrier,
        /// The commit that holds the checkpoint, or `None` if it was abandoned. A blocking
        /// checkpoint is also on disk.
        commit: Option<CommitNumber>,
        /// Number of pages of the shard that the page server already had from snooping.
        snooped_pages: u64,
    },
    /// The checkpoint that the team resumed from cannot be read, so the team cannot continue.
    Unavailable(TeamCheckpointError),
}

/// The page server sent a message that is not a reply to a checkpoint client. It may be shutting
/// down.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("unexpected message from the page server on the checkpoint connection: {0:?}")]
pub struct UnexpectedReply(pub Box<ToStation>);

/// Configuration of a [`CheckpointClient`].
#[derive(Debug, Clone, Copy)]
pub struct CheckpointClientSettings {
    /// The team that the checkpoints belong to.
    pub team: TeamId,
    /// The station's rank in the team.
    pub rank: Rank,
    /// Number of stations in the team.
    pub size: u16,
    /// Whether a checkpoint finishes only when it is on disk.
    pub is_blocking: bool,
    /// The digest function, if the page server snoops. Digests are then sent before pages.
    pub digest: Option<DigestFn>,
}

/// Uploads a station's checkpoint shards to the page server, and loads checkpointed pages from it.
#[derive(Debug, Clone)]
pub struct CheckpointClient {
    settings: CheckpointClientSettings,
    /// The checkpoint that the team resumed from.
    checkpoint: CommitNumber,
    /// The team's membership epoch, as assigned by the page server.
    epoch: u64,
    is_connected: bool,
    /// Outstanding loads, oldest first.
    loads: VecDeque<PageRange>,
    /// The shard being uploaded.
    shard: Option<Shard>,
    /// Shards begun on this connection that have no result yet, oldest first.
    unanswered: VecDeque<CheckpointBarrier>,
    /// Pages whose digests were sent on this connection and are not yet answered.
    announced: VecDeque<(CheckpointBarrier, Vec<Pages>)>,
    /// The latest checkpoint, if this station's shard of it was abandoned.
    aborted: Option<CheckpointBarrier>,
    commands: VecDeque<CheckpointCommand>,
}

#[derive(Debug, Clone)]
struct Shard {
    barrier: CheckpointBarrier,
    /// The station's checkpoint state. It is `Some` until all pages have been sent.
    state: Option<TeamCheckpointState>,
    /// Whether all pages have been collected.
    is_collected: bool,
    /// Whether any pages have been collected.
    is_started: bool,
    /// Set while a blocking checkpoint is committed but not yet on disk.
    committed_at: Option<CommitNumber>,
    /// Number of announced pages that the page server already had.
    snooped_pages: u64,
}

impl CheckpointClient {
    /// Creates an idle, disconnected client.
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

    /// Returns whether the client has no connection and needs none.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let has_work = !self.loads.is_empty() || self.shard.is_some() || self.aborted.is_some();
        !has_work && !self.is_connected
    }

    /// Returns the next command for the driver.
    pub fn poll(&mut self) -> Option<CheckpointCommand> {
        self.commands.pop_front()
    }

    /// Starts a load or an upload, or abandons an upload.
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
            CheckpointRequest::Abandon(barrier) => {
                if let Some(shard) = self.shard.as_mut().filter(|it| it.barrier == barrier) {
                    // The shard finishes only with the page server's rejection or a new connection.
                    // Otherwise the next checkpoint would start and stall the workers again.
                    (shard.is_started, shard.is_collected, shard.state) = (true, true, None);
                    let header = self.shard_header(barrier);
                    self.send(TeamCheckpointRequest::AbortShard(header));
                }
            }
        }
    }

    /// Reports a new connection to the page server, and resends the outstanding requests.
    pub fn on_connected(&mut self) {
        self.is_connected = true;
        for range in self.loads.clone() {
            if !mutant::triggers(Mutant::ForgetLoad) {
                self.send_load(range);
            }
        }
        let is_started = self.shard.as_ref().is_some_and(|shard| shard.is_started);
        if is_started && !mutant::triggers(Mutant::ResumeShard) {
            // Pages may have been lost with the old connection. Abandon the shard so that the page
            // server does not wait for it.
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

    /// Reports that the connection has closed, and discards the messages queued for it.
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

    /// Returns the checkpoint for which the client is ready to send more pages. Pass the result of
    /// [`Peer::collect`](super::Peer::collect) to [`on_collected`](Self::on_collected).
    #[must_use]
    pub fn wants_pages(&self) -> Option<CheckpointBarrier> {
        let shard = self.shard.as_ref().filter(|_| self.is_connected)?;
        (!shard.is_collected && self.announced.len() < MAX_PENDING_DIGEST_BATCHES)
            .then_some(shard.barrier)
    }

    /// Accepts the next pages of the shard, and whether they are the last. `None` cancels the
    /// upload, because a later checkpoint has superseded it or the team has stopped.
    pub fn on_collected(&mut self, collected: Option<(Vec<Pages>, bool)>) {
        let Some(shard) = &mut self.shard else { return };
        let Some((pages, is_last)) = collected else {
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

    /// Handles a message from the page server.
    ///
    /// # Errors
    /// [`UnexpectedReply`] if the message is not meant for a checkpoint client. The caller should
    /// close the connection.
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

    /// Sends the digests of `pages` and retains the pages until the reply arrives. Returns the
    /// all-zero pages, which have no payload and need no digest.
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

    /// Sends the pages of the oldest digest batch that the page server is missing.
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

    /// Reports the shard as complete if all of its pages have been sent.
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

    /// Advances the oldest outstanding load by `count` pages.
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

    /// Abandons the current shard and reports its checkpoint as failed.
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

    /// Queues a request if connected. Otherwise drops it, since `on_connected` resends whatever is
    /// still needed.
    fn send(&mut self, request: TeamCheckpointRequest) {
        if self.is_connected {
            self.commands.push_back(CheckpointCommand::Send(request));
        }
    }
}
