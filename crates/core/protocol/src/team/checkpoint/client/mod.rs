//! The checkpoint client of a station. It [uploads](upload) the station's shards to shard stores,
//! and [loads](load) pages of the checkpoint that the team resumed from. It has one connection to
//! the leader, and a few to each store that it uses.
//!
//! ```text
//!   Upload ─► announced ─► placed ─► started ─► stored ─► committed ─► Finished(commit)
//!                │ rejected, a store fails, or the leader is disconnected after the start
//!                └──► Finished(None), and aborted
//! ```
//!
//! A checkpoint that cannot be uploaded is abandoned. The team keeps computing, and its next
//! checkpoint is a cumulative one, with all resident pages.
//!
//! **Invariants**
//! 1. A shard is announced and completed on one connection to the leader, and each of its copies is
//!    sent on one connection to a store. Otherwise it may have lost pages and is aborted. The abort
//!    message is repeated on every connection until the next shard, because a restarted leader does
//!    not know of it.
//! 2. A shard finishes exactly once, unless the team's next checkpoint supersedes it. In that case
//!    its result is no longer needed.
//! 3. Queued messages to the leader belong to the current connection and are discarded with it.

mod links;
mod load;
mod upload;

use std::collections::BTreeMap;

use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{StoreAddress, StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, ShardHeader, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, DigestFn, HostId, Rank, TeamId};

use crate::team::COORDINATOR;
use crate::{Span, Time};
use links::{Expected, Links};
pub use links::{Lane, LinkId};
use load::Loads;
use upload::Upload;

/// Number of failure timeouts for which a store may not respond during an upload. The limit allows
/// for a slow link, and for a disk that has much data to sync. It doubles when an avoided store
/// times out again, because the client then has no faster store to choose.
const UPLOAD_TIMEOUTS_MIN: u64 = 5;
const UPLOAD_TIMEOUTS_MAX: u64 = 320;
/// Number of checkpoints for which a store is avoided after an upload to it has failed.
const AVOIDED_CHECKPOINTS: u32 = 8;

/// A request from a station to its checkpoint client.
#[derive(Debug, Clone, PartialEq)]
pub enum CheckpointRequest {
    /// Load pages from the checkpoint that the team resumed from.
    Load {
        /// The commit number of the checkpoint.
        checkpoint: CommitNumber,
        /// The pages to load. Ranges that are requested together share reads.
        ranges: Vec<PageRange>,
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
    /// Send this request to the leader.
    Send(TeamCheckpointRequest),
    /// Connect to a shard store without blocking, and report a failure to
    /// [`on_store_closed`](CheckpointClient::on_store_closed).
    Connect(LinkId, StoreAddress, Lane),
    /// Send this request to a store, as soon as it is connected.
    SendToStore(LinkId, StoreRequest),
    /// Close the connection to a store, or stop connecting to it.
    Close(LinkId),
    /// Log that an upload to a store or a read from it has failed.
    StoreFailed {
        /// The store's address.
        address: StoreAddress,
        /// The cause of the failure.
        reason: String,
    },
    /// Pass these ranges to [`rewrite`](super::Peer::rewrite).
    Rewrite(Vec<PageRange>),
    /// Pass these requested pages to [`on_pages_loaded`](super::Peer::on_pages_loaded).
    Loaded(Pages),
    /// A checkpoint was committed or abandoned.
    Finished {
        /// Identifies the checkpoint. The team may have started a later one since.
        barrier: CheckpointBarrier,
        /// The durable commit that logged the checkpoint, or `None` if it was abandoned.
        commit: Option<CommitNumber>,
        /// Number of pages of the shard that a store already had from snooping.
        snooped_pages: u64,
    },
    /// The checkpoint that the team resumed from cannot be read, so the team cannot continue.
    Unavailable(TeamCheckpointError),
}

/// The leader sent a message that is not a reply to a checkpoint client. It may be shutting
/// down.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("unexpected message from the page server on the checkpoint connection: {0:?}")]
pub struct UnexpectedReply(pub Box<ToStation>);

/// Configuration of a [`CheckpointClient`].
#[derive(Debug, Clone)]
pub struct CheckpointClientSettings {
    /// The team that the checkpoints belong to.
    pub team: TeamId,
    /// The station's rank in the team.
    pub rank: Rank,
    /// Number of stations in the team.
    pub size: u16,
    /// The station's host. A store on the same host is preferred.
    pub host: HostId,
    /// The cluster's failure timeout, from which the timeouts of the stores are derived.
    pub failure_timeout: Span,
    /// Number of [bulk lanes](Lane::Bulk) to each store, which must not be zero. They keep its disk
    /// busy while it verifies and sends earlier pages.
    pub bulk_lanes: usize,
    /// Pages that are also sent to the leader, so that they are visible in the heap.
    pub published: Vec<PageRange>,
    /// The digest function, if the page servers snoop. Digests are then sent before pages.
    pub digest: Option<DigestFn>,
}

/// Uploads a station's checkpoint shards, and loads checkpointed pages.
#[derive(Debug, Clone)]
pub struct CheckpointClient {
    links: Links,
    loads: Loads,
    upload: Option<Upload>,
    /// This station's shard of the latest checkpoint, if it was abandoned.
    aborted: Option<ShardHeader>,
    /// The stores to which an upload has failed, with the number of checkpoints to avoid them for.
    avoided: BTreeMap<StoreAddress, u32>,
    /// The timeout of uploads, as a multiple of the failure timeout.
    upload_timeouts: u64,
}

impl CheckpointClient {
    /// Creates an idle, disconnected client.
    #[must_use]
    pub fn new(settings: CheckpointClientSettings) -> Self {
        Self {
            links: Links::new(settings),
            loads: Loads::default(),
            upload: None,
            aborted: None,
            avoided: BTreeMap::new(),
            upload_timeouts: UPLOAD_TIMEOUTS_MIN,
        }
    }

    /// Changes the station's rank and the size of its team, for the uploads that follow.
    pub fn set_role(&mut self, rank: Rank, size: u16) {
        self.links.settings.rank = rank;
        self.links.settings.size = size;
    }

    /// Returns whether the client has no connection to the leader and needs none.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let has_work = self.loads.needs_leader() || self.upload.is_some() || self.aborted.is_some();
        !has_work && !self.links.is_leader_connected
    }

    /// Returns the next command for the driver.
    pub fn poll(&mut self) -> Option<CheckpointCommand> {
        self.links.commands.pop_front()
    }

    /// Starts a load or an upload, or abandons an upload.
    pub fn submit(&mut self, request: CheckpointRequest) {
        match request {
            CheckpointRequest::Load { checkpoint, ranges } => {
                self.loads.request(checkpoint, &ranges, &mut self.links);
            }
            CheckpointRequest::Upload {
                epoch,
                barrier,
                state,
            } => {
                let settings = &self.links.settings;
                let header = ShardHeader {
                    team: settings.team,
                    epoch,
                    ordinal: barrier.ordinal,
                    base: barrier.base,
                    rank: settings.rank,
                    size: settings.size,
                };
                let state = match header.rank {
                    COORDINATOR => state.to_bytes(),
                    _ => Vec::new(),
                };
                self.cancel_upload();
                self.avoided.retain(|_, left| *left > 0);
                self.avoided.values_mut().for_each(|left| *left -= 1);
                (self.upload, self.aborted) = (Some(Upload::new(barrier, header, state)), None);
                self.announce();
            }
            CheckpointRequest::Abandon(barrier) => {
                if let Some(upload) = self.upload.as_mut().filter(|it| it.barrier == barrier) {
                    let lagging = upload.lagging_stores().cloned();
                    self.avoided
                        .extend(lagging.map(|it| (it, AVOIDED_CHECKPOINTS)));
                    upload.withdraw(&mut self.links);
                }
            }
        }
    }

    /// Reports a new connection to the leader, and resends the outstanding requests.
    pub fn on_connected(&mut self) {
        self.links.is_leader_connected = true;
        self.loads.on_leader_connected(&mut self.links);
        if let Some(header) = self.aborted
            && !mutant::triggers(Mutant::ForgetShardAbort)
        {
            (self.links).send_to_leader(TeamCheckpointRequest::AbortShard(header));
        }
        let is_started = self.upload.as_ref().is_some_and(|it| it.is_started);
        if is_started && !mutant::triggers(Mutant::ResumeShard) {
            self.abandon_upload();
        }
        self.announce();
    }

    /// Reports that the connection to the leader has closed, and discards the messages queued for
    /// it.
    pub fn on_disconnected(&mut self) {
        self.links.is_leader_connected = false;
        (self.links.commands).retain(|command| !matches!(command, CheckpointCommand::Send(_)));
    }

    /// Advances the clock. Call it several times per failure timeout, after handling the input.
    pub fn tick(&mut self, now: Time) {
        let failure_timeout = self.links.settings.failure_timeout;
        let upload_timeout = Span(failure_timeout.0.saturating_mul(self.upload_timeouts));
        let read_timeout = self.loads.timeout(failure_timeout);
        let timeout = |link| match self.upload.as_ref().is_some_and(|it| it.uses(link)) {
            true => upload_timeout.max(read_timeout),
            false => read_timeout,
        };
        for link in self.links.expired(now, timeout) {
            let upload = self.upload.as_ref().filter(|it| it.uses(link));
            let is_avoided = |store| self.avoided.contains_key(store);
            if upload.is_some_and(|it| it.lagging_stores().any(is_avoided)) {
                self.upload_timeouts = (self.upload_timeouts * 2).min(UPLOAD_TIMEOUTS_MAX);
            }
            self.on_store_closed(link, "it did not respond in time");
        }
        self.loads.tick(now, &mut self.links);
    }

    /// Returns the checkpoint for which the client is ready to send more pages. Pass the result of
    /// [`Peer::collect`](super::Peer::collect) to [`on_collected`](Self::on_collected).
    #[must_use]
    pub fn wants_pages(&self) -> Option<CheckpointBarrier> {
        let upload = self.upload.as_ref()?;
        (self.links.is_leader_connected && upload.wants_pages()).then_some(upload.barrier)
    }

    /// Accepts the next pages of the shard, and whether they are the last. `None` cancels the
    /// upload, because a later checkpoint has superseded it or the team has stopped.
    pub fn on_collected(&mut self, collected: Option<(Vec<Pages>, bool)>) {
        match (&mut self.upload, collected) {
            (Some(upload), Some((batch, is_last))) => upload.send(batch, is_last, &mut self.links),
            _ => _ = self.cancel_upload(),
        }
    }

    /// Handles a message from the leader.
    ///
    /// # Errors
    /// [`UnexpectedReply`] if the message is not meant for a checkpoint client. The caller should
    /// close the connection.
    pub fn handle(&mut self, reply: ToStation) -> Result<(), UnexpectedReply> {
        let ToStation::TeamCheckpoint(response) = reply else {
            return Err(UnexpectedReply(Box::new(reply)));
        };
        match response {
            TeamCheckpointResponse::Located { shards, is_final } => {
                self.loads.on_located(shards, is_final, &mut self.links);
            }
            TeamCheckpointResponse::Placed { ordinal, stores } => {
                if let Some(upload) = current(&mut self.upload, ordinal) {
                    upload.place(stores);
                }
            }
            TeamCheckpointResponse::Committed {
                ordinal,
                number,
                rewrite,
            } => {
                if let Some(upload) = self.upload.take_if(|it| it.barrier.ordinal == ordinal) {
                    if !rewrite.is_empty() {
                        self.links.emit(CheckpointCommand::Rewrite(rewrite));
                    }
                    self.finish(&upload, Some(number));
                }
            }
            TeamCheckpointResponse::Rejected { ordinal, .. } => {
                if let Some(upload) = current(&mut self.upload, ordinal) {
                    upload.is_rejected = true;
                    self.finish_rejected();
                }
            }
            TeamCheckpointResponse::Fatal(reason) => {
                self.links.emit(CheckpointCommand::Unavailable(reason));
            }
            TeamCheckpointResponse::Pong => {}
            other => return Err(UnexpectedReply(Box::new(ToStation::TeamCheckpoint(other)))),
        }
        Ok(())
    }

    /// Handles a response from a store.
    pub fn handle_store(&mut self, link: LinkId, response: StoreResponse) {
        let links = &mut self.links;
        let Some((address, expected)) = links.on_response(link) else {
            return self.on_store_closed(link, "unexpected response");
        };
        match (expected, response) {
            (Expected::Read(_, ranges), StoreResponse::Pages(pages))
                if pages.iter().map(|it| &it.range).eq(&ranges) =>
            {
                self.loads.on_loaded(pages, links);
            }
            (Expected::Read(shard, ranges), response) => {
                self.loads.on_read_failed(&address, shard, &ranges, links);
                if let StoreResponse::Failed(reason) = response {
                    links.emit(CheckpointCommand::StoreFailed { address, reason });
                }
            }
            (Expected::Upload(ordinal, request), response) => {
                if let Some(upload) = current(&mut self.upload, ordinal) {
                    match upload.on_response(link, (request, response), links) {
                        Ok(()) => self.finish_rejected(),
                        Err(reason) => self.fail_upload(address, reason),
                    }
                }
            }
        }
    }

    /// Reports that the connection to a store has closed or could not be established.
    pub fn on_store_closed(&mut self, id: LinkId, reason: &str) {
        let Some(link) = self.links.close(id) else {
            return;
        };
        let reads = link.expected.iter().filter_map(|expected| match expected {
            Expected::Read(shard, ranges) => Some((*shard, ranges)),
            Expected::Upload(..) => None,
        });
        let reads: Vec<_> = reads.collect();
        let (address, reason) = (link.address, reason.to_owned());
        if !reads.is_empty() {
            self.loads.on_store_failed(&address);
        }
        for &(shard, ranges) in &reads {
            self.loads
                .on_read_failed(&address, shard, ranges, &mut self.links);
        }
        if self.upload.as_ref().is_some_and(|upload| upload.uses(id)) {
            self.fail_upload(address, reason);
        } else if !reads.is_empty() {
            (self.links).emit(CheckpointCommand::StoreFailed { address, reason });
        }
    }

    /// Asks the leader to place the current shard.
    fn announce(&mut self) {
        if let Some(upload) = &mut self.upload {
            upload.place(Vec::new());
            let request = TeamCheckpointRequest::BeginShard {
                header: upload.header,
                host: self.links.settings.host,
                avoid: self.avoided.keys().cloned().collect(),
            };
            self.links.send_to_leader(request);
        }
    }

    /// Finishes a shard that the leader has rejected. A stalled shard first waits for its stores,
    /// because the next checkpoint would otherwise start and stall the workers again.
    fn finish_rejected(&mut self) {
        let is_stalled = |it: &Upload| it.is_withdrawn && it.lagging_stores().next().is_some();
        if (self.upload.as_ref()).is_some_and(|it| it.is_rejected && !is_stalled(it)) {
            self.abandon_upload();
        }
    }

    fn fail_upload(&mut self, address: StoreAddress, reason: String) {
        self.avoided.insert(address.clone(), AVOIDED_CHECKPOINTS);
        (self.links).emit(CheckpointCommand::StoreFailed { address, reason });
        self.abandon_upload();
    }

    /// Aborts the current shard, so that no station waits for it, and reports it as failed.
    fn abandon_upload(&mut self) {
        if let Some(upload) = self.cancel_upload() {
            self.aborted = Some(upload.header);
            if !upload.is_rejected && !mutant::triggers(Mutant::ForgetShardAbort) {
                (self.links).send_to_leader(TeamCheckpointRequest::AbortShard(upload.header));
            }
            self.finish(&upload, None);
        }
    }

    fn cancel_upload(&mut self) -> Option<Upload> {
        let upload = self.upload.take()?;
        upload.cancel(&mut self.links);
        Some(upload)
    }

    fn finish(&mut self, upload: &Upload, commit: Option<CommitNumber>) {
        self.links.emit(CheckpointCommand::Finished {
            barrier: upload.barrier,
            commit,
            snooped_pages: upload.snooped_pages(),
        });
    }
}

/// Returns the upload in progress if it belongs to the checkpoint barrier with this `ordinal`.
fn current(upload: &mut Option<Upload>, ordinal: u32) -> Option<&mut Upload> {
    upload.as_mut().filter(|it| it.barrier.ordinal == ordinal)
}
