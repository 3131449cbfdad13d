//! Simulation of a team with weak or sequential pages: one real [`Peer`] per worker, on memory
//! without contents. One additional machine acts as the page server, and accepts checkpoint shards
//! as fast as its link allows.

mod view;

use std::cell::{Cell, RefCell, RefMut};

use plurix::team::Event;
use plurix_protocol::team::{
    self, Access, BarrierKind, Command, Consistency, Peer, Placement, Region, Settings,
};
use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, CheckpointBase};
use plurix_wire::{CommitNumber, Rank, SyncId};

use super::dirty_bytes::changed_ranges;
use super::network::{
    Machines, SimNetwork, WorkerFuture, protocol_error, run_to_completion, wait_until,
};
use super::{CheckpointPolicy, Cluster, Layout, Model, SECOND, Speed, costs};
use crate::Error;
use crate::script::{self, Action, Script};
use view::SimView;

/// Maximum number of checkpoint pages that a station sends in one message.
const UPLOAD_BATCH_PAGES: usize = 64;
/// The largest block size of a region, in pages.
const BLOCK_PAGES_MAX: u32 = 16;
/// Size of a worker's contribution to the barrier at the end of a phase.
const PHASE_STATUS_BYTES: usize = 8;

enum Message {
    Peer(ToPeer),
    /// A batch of pages from a station's checkpoint shard.
    Shard {
        barrier: CheckpointBarrier,
        is_last: bool,
    },
    /// The page server is ready for the next batch of the shard.
    SendMore(CheckpointBarrier),
    /// The page server has received all shards of the checkpoint.
    CheckpointComplete,
}

struct Team<'l> {
    network: SimNetwork<Message>,
    peers: Vec<RefCell<Peer<SimView>>>,
    consistency: Consistency,
    layout: &'l Layout,
    checkpoints: Option<CheckpointPolicy>,
    /// For each station, whether it is still waiting for the current checkpoint to complete.
    is_checkpointing: Vec<Cell<bool>>,
    /// Number of shards of the current checkpoint that have been fully received.
    complete_shards: Cell<usize>,
    /// The time from which the checkpoint interval is measured.
    last_checkpoint: Cell<u64>,
    checkpoints_taken: Cell<u64>,
}

/// Simulates the scripts on the regions of `layout`.
pub(super) fn run(
    scripts: Vec<Script<'_>>,
    layout: &Layout,
    model: Model,
    cluster: Cluster,
    on_phase_end: &dyn Fn(),
) -> Result<Speed, Error> {
    let consistency = match model {
        Model::Sequential => Consistency::Sequential,
        _ => Consistency::Weak,
    };
    let size = scripts.len();
    let peer = |rank| {
        let (rank, size) = (Rank(rank as u16), size as u16);
        let mut peer = Peer::new(rank, size, Settings::default(), SimView::default());
        for &(range, block_pages) in &layout.regions {
            let region = Region {
                range,
                consistency,
                block_pages,
                placement: Placement::FirstTouch,
            };
            if !(1..=BLOCK_PAGES_MAX).contains(&block_pages) || !peer.add_region(region) {
                return Err(protocol_error("a region is invalid"));
            }
        }
        Ok(RefCell::new(peer))
    };
    let team = &Team {
        network: SimNetwork::new(size + 1, cluster),
        peers: (0..size).map(peer).collect::<Result<_, _>>()?,
        consistency,
        layout,
        checkpoints: cluster.checkpoints,
        is_checkpointing: vec![Cell::new(false); size],
        complete_shards: Cell::new(0),
        last_checkpoint: Cell::new(0),
        checkpoints_taken: Cell::new(0),
    };
    let spawn =
        |(rank, script)| Box::pin(team.run_worker(rank, script, on_phase_end)) as WorkerFuture<'_>;
    let elapsed = run_to_completion(team, scripts.into_iter().enumerate().map(spawn).collect())?;
    let fetched = team.peers.iter().map(|peer| peer.borrow().pages_fetched());
    Ok(Speed {
        pages: fetched.sum(),
        checkpoints: team.checkpoints_taken.get(),
        ..Speed::new(model, elapsed, &team.network)
    })
}

fn required_access(access: &script::Access) -> Access {
    if access.is_write {
        Access::Write
    } else {
        Access::Read
    }
}

impl Team<'_> {
    /// Returns the peer of `rank`, after advancing its clock to the current virtual time.
    fn peer(&self, rank: usize) -> Result<RefMut<'_, Peer<SimView>>, Error> {
        let mut peer = self.peers[rank].borrow_mut();
        peer.tick(self.network.time())?;
        Ok(peer)
    }

    /// Suspends a worker until `poll` returns `true` for its peer.
    async fn wait(
        &self,
        rank: usize,
        mut poll: impl FnMut(&mut Peer<SimView>) -> Result<bool, team::Error>,
    ) -> Result<(), Error> {
        let mut is_ready = Ok(false);
        wait_until(|| {
            is_ready = self.peer(rank).and_then(|mut peer| Ok(poll(&mut peer)?));
            is_ready != Ok(false)
        })
        .await;
        is_ready.map(drop)
    }

    async fn run_worker(
        &self,
        rank: usize,
        script: Script<'_>,
        on_phase_end: &dyn Fn(),
    ) -> Result<(), Error> {
        for action in script {
            match action {
                Action::Access(access, work) => {
                    self.touch(rank, &access).await?;
                    self.network.compute(rank, work).await;
                }
                Action::Work(work) => self.network.compute(rank, work).await,
                Action::Borrow { access, prefault } if prefault => {
                    let pages = self.layout.pages_of(&access.range);
                    let required = required_access(&access);
                    self.wait(rank, |it| it.access_range(pages, required))
                        .await?;
                }
                Action::Borrow { .. } => {}
                Action::Other(event) => {
                    self.synchronize(rank, event).await?;
                    if rank == 0 && event == Event::EndPhase {
                        on_phase_end();
                    }
                }
            }
        }
        Ok(())
    }

    async fn touch(&self, rank: usize, access: &script::Access) -> Result<(), Error> {
        let (page, bytes) = self.layout.locate(access);
        let required = required_access(access);
        if self.peers[rank].borrow().view().access(page) < required {
            self.network.compute(rank, costs::PAGE_FAULT).await;
            self.wait(rank, |peer| peer.access(page, required)).await?;
        }
        if access.is_write && !self.layout.has_changes {
            let mut peer = self.peers[rank].borrow_mut();
            peer.view_mut().record_write(page, bytes);
        }
        Ok(())
    }

    async fn synchronize(&self, rank: usize, event: Event) -> Result<(), Error> {
        match event {
            Event::Lock(lock) => self.wait(rank, |peer| peer.acquire(SyncId(lock))).await,
            Event::Unlock(lock) => Ok(self.peer(rank)?.unlock(SyncId(lock))?),
            Event::SetFlag(flag, value) => Ok(self.peer(rank)?.set_flag(SyncId(flag), value)?),
            Event::WaitFlag(flag, min) => {
                self.wait(rank, |it| it.poll_flag(SyncId(flag), min)).await
            }
            Event::FetchAdd(counter, value) => self.fetch_add(rank, counter, value).await,
            // Weak pages do not support racy accesses, so simulate one as a counter update.
            Event::RacyAccess(at) if self.consistency == Consistency::Weak => {
                self.fetch_add(rank, at as u32, 1).await
            }
            Event::RacyAccess(at) => self.touch(rank, &script::Access::word(at, true)).await,
            Event::Barrier => self.wait_at_barrier(rank, BarrierKind::WithinPhase).await,
            Event::EndPhase => self.wait_at_barrier(rank, self.phase_end_kind(rank)).await,
            Event::Prefetch(at, bytes) => {
                self.peer(rank)?
                    .prefetch(self.layout.pages_of(&(at..at + bytes)));
                Ok(())
            }
            Event::Changed {
                page,
                cache_lines,
                bytes,
            } => {
                let mut peer = self.peers[rank].borrow_mut();
                for range in changed_ranges(cache_lines, bytes) {
                    peer.view_mut()
                        .record_write(self.layout.page_of(page), range);
                }
                Ok(())
            }
            Event::Read(..) | Event::Write(..) | Event::Compute(_) => Ok(()),
            Event::Region(..) | Event::Prefault | Event::Overwrite => Ok(()),
        }
    }

    async fn fetch_add(&self, rank: usize, counter: u32, value: u64) -> Result<(), Error> {
        let ticket = self.peer(rank)?.add(SyncId(counter), value)?;
        self.wait(rank, |peer| Ok(peer.take_previous_value(ticket).is_some()))
            .await
    }

    async fn wait_at_barrier(&self, rank: usize, kind: BarrierKind) -> Result<(), Error> {
        let before = self.peer(rank)?.interval();
        let status = (kind != BarrierKind::WithinPhase).then(|| vec![0; PHASE_STATUS_BYTES]);
        self.peer(rank)?.arrive(status, kind)?;
        self.wait(rank, |peer| Ok(peer.interval() > before)).await?;
        if self.checkpoints.is_some_and(|it| it.is_blocking) {
            // Run the peer's commands first, which set `is_checkpointing` at a checkpoint barrier.
            self.flush(rank)?;
            wait_until(|| !self.is_checkpointing[rank].get()).await;
        }
        Ok(())
    }

    /// Returns the kind of the barrier that ends a phase. Rank 0 decides whether it takes a
    /// checkpoint.
    fn phase_end_kind(&self, rank: usize) -> BarrierKind {
        let since = (self.network.now() - self.last_checkpoint.get()) as f64 / SECOND;
        let is_due = self.checkpoints.is_some_and(|it| since >= it.interval);
        let base = CommitNumber(self.checkpoints_taken.get());
        match rank == 0 && is_due && !self.is_checkpointing[0].get() {
            true => BarrierKind::Checkpoint(CheckpointBase::Incremental(base)),
            false => BarrierKind::PhaseEnd,
        }
    }

    /// Sends the next batch of a station's checkpoint shard.
    fn upload_next_batch(&self, rank: usize, peer: &mut Peer<SimView>, barrier: CheckpointBarrier) {
        if let Some((pages, is_last)) = peer.collect(barrier, UPLOAD_BATCH_PAGES) {
            let bytes = pages.iter().map(|pages| pages.bytes.len() as u64).sum();
            let shard = Message::Shard { barrier, is_last };
            self.network.send(rank, self.peers.len(), shard, bytes);
        }
    }
}

impl Machines for Team<'_> {
    type Message = Message;

    fn network(&self) -> &SimNetwork<Message> {
        &self.network
    }

    fn deliver(&self, from: usize, to: usize, message: Message) -> Result<(), Error> {
        match message {
            Message::Peer(message) => self.peer(to)?.handle(Rank(from as u16), message)?,
            Message::Shard { barrier, is_last } if !is_last => {
                self.network.send(to, from, Message::SendMore(barrier), 0)
            }
            Message::Shard { .. } => {
                self.complete_shards.update(|n| (n + 1) % self.peers.len());
                if self.complete_shards.get() == 0 {
                    self.checkpoints_taken.update(|n| n + 1);
                    // Notify rank 0 last, so that all stations see this checkpoint complete before
                    // the next one starts.
                    for rank in (0..self.peers.len()).rev() {
                        self.network.send(to, rank, Message::CheckpointComplete, 0);
                    }
                }
            }
            Message::SendMore(barrier) => self.upload_next_batch(to, &mut *self.peer(to)?, barrier),
            Message::CheckpointComplete => {
                self.is_checkpointing[to].set(false);
                if self.checkpoints.is_some_and(|it| it.is_blocking) {
                    self.last_checkpoint.set(self.network.now());
                }
            }
        }
        Ok(())
    }

    fn flush(&self, rank: usize) -> Result<(), Error> {
        if rank == self.peers.len() {
            return Ok(());
        }
        let mut peer = self.peer(rank)?;
        while let Some(command) = peer.poll() {
            match command {
                Command::Send(to, message) => {
                    let too_large = || protocol_error("a message exceeds the maximum frame size");
                    let bytes = self.network.frame_len(&message).ok_or_else(too_large)?;
                    self.network
                        .send(rank, to.0.into(), Message::Peer(message), bytes);
                }
                Command::OpenBarrier => {
                    peer.open_barrier()?;
                    self.network.wake(rank, self.network.now());
                }
                Command::Checkpoint { barrier, .. } => {
                    self.is_checkpointing[rank].set(true);
                    self.last_checkpoint.set(self.network.now());
                    self.upload_next_batch(rank, &mut peer, barrier);
                }
                Command::AbandonCheckpoint(_) => unreachable!("the buffer is unbounded"),
                Command::Load(_) => unreachable!("a simulated team never loads a checkpoint"),
            }
        }
        self.network.wake_at_timeout(rank, peer.next_timeout());
        Ok(())
    }
}
