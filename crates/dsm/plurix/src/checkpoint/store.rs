//! Checkpoints of a single process that manages its own pages.
//!
//! To the page servers, the process is a team with one station for each host that has some of its
//! pages. Its page numbers are private to it, and do not refer to the heap.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix_checkpoint::{
    Attempt, CHECK_PERIOD, CheckpointConnector, CheckpointPolicy, ConnectedClient, Event, Mailbox,
    Scheduler, SessionWatch,
};
use plurix_protocol::team::{BarrierKind, CheckpointChain, CheckpointRequest};
use plurix_wire::message::PageRange;
use plurix_wire::message::introspection::{CheckpointTiming, ProgramStats, TeamHealth, Transfer};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, TeamCheckpointState};
use plurix_wire::{CommitNumber, PAGE_BYTES, PageNumber, Rank, TeamId};
use serde::{Deserialize, Serialize};

use super::request;
use crate::error::{ErrorKind, OrCorrupt as _, Result, TeamError};
use crate::station::Station;
use crate::transaction::Transaction;

/// An upload is abandoned if the stores accept no pages for this long, because the process may be
/// paused meanwhile. The timeout doubles each time, so that a slow disk still gets checkpoints.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(3);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(120);
/// Interval at which a waiting store drives the connections of its helpers.
const HELPER_PERIOD: Duration = Duration::from_millis(2);

/// Consecutive pages with their contents, which are empty if the pages are zero.
pub type Extent = (Range<u32>, Bytes);

/// Identifies a checkpoint in progress, so that other stations can add their shards to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointTicket {
    epoch: u64,
    barrier: CheckpointBarrier,
    shards: u16,
}

/// Stores and loads the incremental checkpoints of one process, and schedules them. All methods
/// block.
pub struct CheckpointStore {
    client: ConnectedClient,
    mailbox: Mailbox,
    chain: CheckpointChain,
    /// Receives the status. In a store that only adds shards, it belongs to no session.
    session: SessionWatch,
    scheduler: Scheduler,
    /// Total time for which the process has waited because of checkpoints.
    lost_time: Duration,
    capacity: u32,
    failure_timeout: Duration,
    stall_timeout: Duration,
    /// Number of committed checkpoints, including those of earlier processes.
    count: u64,
    ordinal: u32,
    upload: Option<Upload>,
    /// The stores for this station's [further shards](super::parallel) of the upload.
    pub(super) helpers: Vec<Self>,
    loaded: Vec<Extent>,
    /// Pages that the next checkpoint should include, so that old shards can be deleted.
    rewrite: Vec<Range<u32>>,
    program: ProgramStats,
    /// The arguments of the latest call of [`is_due`](Self::is_due).
    outlook: Option<(u64, bool)>,
}

#[derive(Debug)]
struct Upload {
    barrier: CheckpointBarrier,
    attempt: Attempt,
}

fn to_range(range: PageRange) -> Range<u32> {
    range.first.0..range.end() as u32
}

pub(super) fn to_pages(range: &Range<u32>) -> PageRange {
    PageRange::new(PageNumber(range.start), range.end - range.start)
}

impl CheckpointStore {
    /// Opens the checkpoints of team `id`. An earlier process can then no longer commit any.
    ///
    /// # Errors
    /// [`TeamError::CheckpointUnavailable`] if a shard of the latest checkpoint cannot be read.
    pub fn open(station: &mut Station, id: u64, policy: Option<CheckpointPolicy>) -> Result<Self> {
        let (mut store, connector) = Self::new(station, id)?;
        let (epoch, latest) = connector.get_latest()?;
        store.chain.begin_epoch(epoch);
        if let Some(latest) = latest {
            let state = TeamCheckpointState::from_bytes(&latest.state);
            let state = state.map_err(|_| TeamError::IncompatibleCheckpoint(latest.number))?;
            store.count = state.phase;
            store.chain.restore(latest.number);
        }
        (store.session, store.scheduler) = (connector.session, Scheduler::new(policy));
        (store.scheduler).on_request(station.transaction(|tx| request::latest(tx))?);
        if store.count == 0 {
            store.scheduler.start_early();
        }
        Ok(store)
    }

    /// Creates a store that only [adds shards](Self::begin_shard) to the checkpoints of team `id`,
    /// which another station has opened.
    pub fn for_shards(station: &Station, id: u64) -> Result<Self> {
        Self::new(station, id).map(|it| it.0)
    }

    /// Creates a store with connections of its own that only loads pages, from the `checkpoint`
    /// that another station has [resumed from](Self::restored_from).
    pub fn for_loads(&self, checkpoint: u64) -> Result<Self> {
        let mut store = Self::with_connector(self.client.connector(), self.capacity)?;
        store.chain.restore(CommitNumber(checkpoint));
        Ok(store)
    }

    /// Returns the commit number of the checkpoint from which pages are loaded.
    #[must_use]
    pub fn restored_from(&self) -> u64 {
        self.chain.restored_from().0
    }

    fn new(station: &Station, id: u64) -> Result<(Self, CheckpointConnector)> {
        let connector = station.checkpoint_connector(TeamId(id));
        let connector = connector.or_corrupt("route")?;
        let capacity = u32::try_from(station.heap_bytes() / PAGE_BYTES as u64).unwrap_or(u32::MAX);
        Ok((Self::with_connector(&connector, capacity)?, connector))
    }

    fn with_connector(connector: &CheckpointConnector, capacity: u32) -> Result<Self> {
        let mailbox = Mailbox::new().map_err(ErrorKind::system)?;
        let failure_timeout = Duration::from_nanos(connector.session.failure_timeout().0);
        Ok(Self {
            client: ConnectedClient::new(connector.clone(), mailbox.clone()),
            mailbox,
            chain: CheckpointChain::default(),
            failure_timeout,
            stall_timeout: failure_timeout.clamp(STALL_TIMEOUT_MIN, STALL_TIMEOUT_MAX),
            session: SessionWatch::default(),
            scheduler: Scheduler::new(None),
            capacity,
            count: 0,
            ordinal: 0,
            upload: None,
            helpers: Vec::new(),
            loaded: Vec::new(),
            rewrite: Vec::new(),
            program: ProgramStats::default(),
            outlook: None,
            lost_time: Duration::ZERO,
        })
    }

    /// Deletes all checkpoints of team `id`.
    pub fn discard(station: &mut Station, id: u64) -> Result<()> {
        let nothing = PageRange::new(PageNumber(0), 0);
        station.discard_range(Some(TeamId(id)), nothing, |_| Ok(true))?;
        Ok(())
    }

    /// Returns the number of committed checkpoints, including those of earlier processes.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the number of pages that a checkpoint can have. It equals that of the heap.
    #[must_use]
    pub fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns the time after which the cluster declares a silent member failed.
    #[must_use]
    pub fn failure_timeout(&self) -> Duration {
        self.failure_timeout
    }

    /// Brings the next checkpoint forward, because the process has failed before.
    pub fn on_restart(&mut self) {
        self.scheduler.on_restart();
    }

    /// Adds `time` to the cost of the next checkpoint, which lengthens an automatic interval.
    pub fn add_cost(&mut self, time: Duration) {
        self.scheduler.add_cost(time);
    }

    /// Records that the process has waited for `time` because of checkpoints. The cluster's status
    /// shows the total. It does not affect the schedule.
    pub fn add_lost_time(&mut self, time: Duration) {
        self.lost_time += time;
    }

    /// Sets the time by which the checkpoint in progress delays the process. An automatic interval
    /// then depends on that time instead of the checkpoint's duration.
    pub fn set_delay(&mut self, time: Duration) {
        if let Some(upload) = &mut self.upload {
            upload.attempt.lost = Some(time);
        }
    }

    /// Returns a warning, once, if checkpoints exceed the default overhead.
    pub fn take_warning(&mut self) -> Option<String> {
        self.scheduler.take_warning()
    }

    /// Starts to load `pages` of the latest checkpoint. Ranges that are requested together share
    /// reads from the disk.
    pub fn request(&mut self, pages: &[Range<u32>]) {
        let ranges = pages.iter().map(to_pages).collect();
        self.client.machine.submit(self.chain.load(ranges));
    }

    /// Waits until requested pages have arrived, or until one of `wake` is readable.
    pub fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<Extent>> {
        self.wait(wake, Duration::MAX, |store| !store.loaded.is_empty())?;
        self.report_transferred(self.loaded.iter().map(|it| it.0.len() as u64).sum());
        Ok(std::mem::take(&mut self.loaded))
    }

    /// Maintains the connections for `duration`, or until `wake` is readable.
    pub fn idle(&mut self, duration: Duration, wake: &[BorrowedFd<'_>]) -> Result<()> {
        self.wait(wake, duration, |_| false).map(drop)
    }

    /// Looks for a new [request](super::request_checkpoint) in the heap.
    pub fn poll_requests(&mut self, tx: &Transaction<'_>) -> Result<()> {
        self.scheduler.on_request(request::latest(tx)?);
        Ok(())
    }

    /// Returns whether a checkpoint of about `pages` pages is due. Also publishes the schedule and
    /// whether a checkpoint `is_overdue` in the cluster's status.
    pub fn is_due(&mut self, pages: u64, is_overdue: bool) -> bool {
        self.outlook = Some((pages, is_overdue));
        self.report(|it| it.transfer = None);
        self.scheduler.is_due(pages)
    }

    /// Changes what the cluster's status shows about the process.
    pub fn report(&mut self, change: impl FnOnce(&mut ProgramStats)) {
        change(&mut self.program);
        let timing = self.outlook.and_then(|it| self.scheduler.timing(it.0));
        let overdue = timing.filter(|_| self.outlook.is_some_and(|it| it.1));
        let count = self.count;
        let spent_ms = self.lost_time.as_millis() as u64;
        self.session.set_health(TeamHealth {
            checkpoint_overdue_ms: overdue.map_or(0, |it| it.at_risk_ms),
            checkpoints: timing.map(|it| CheckpointTiming {
                spent_ms,
                count,
                ..it
            }),
            program: Some(self.program.clone()),
            ..TeamHealth::default()
        });
    }

    /// Counts `pages` as progress of the upload or the restore, in the cluster's status.
    pub fn report_transferred(&mut self, pages: u64) {
        let bytes = pages * PAGE_BYTES as u64;
        self.report(|it| it.transfer.iter_mut().for_each(|it| it.bytes += bytes));
    }

    /// Starts a checkpoint to which this many `stations` contribute, this one first. It uploads its
    /// own pages with up to this many `threads`.
    ///
    /// Together, the stations must add the pages that have changed since the last committed
    /// checkpoint, or all pages if the previous one was abandoned. No two may add the same page.
    ///
    /// A checkpoint that is in progress starts again without its pages.
    pub fn begin(&mut self, stations: u16, threads: u16) -> CheckpointTicket {
        let base = match (&self.upload, self.chain.barrier_kind(self.count + 1, true)) {
            (Some(upload), _) => upload.barrier.base,
            (None, BarrierKind::Checkpoint(base)) => base,
            _ => unreachable!("no checkpoint is in progress"),
        };
        self.ordinal += 1;
        let (epoch, ordinal) = (self.chain.epoch(), self.ordinal);
        // Without the resources for a helper, the upload is only slower.
        let new_helper = |_| Self::with_connector(self.client.connector(), self.capacity).ok();
        self.helpers = Vec::from_iter((1..threads).filter_map(new_helper));
        let ticket = CheckpointTicket {
            epoch,
            barrier: CheckpointBarrier { ordinal, base },
            shards: stations + self.helpers.len() as u16,
        };
        self.begin_shard(ticket, 0);
        for (index, helper) in (stations..).zip(&mut self.helpers) {
            helper.stall_timeout = self.stall_timeout;
            helper.begin_shard(ticket, index);
        }
        self.program.transfer = Some(Transfer {
            expected_bytes: self.outlook.map_or(0, |it| it.0) * PAGE_BYTES as u64,
            ..Transfer::default()
        });
        ticket
    }

    /// Starts the shard with this `index` of a checkpoint that another station has begun.
    pub fn begin_shard(&mut self, ticket: CheckpointTicket, index: u16) {
        let barrier = ticket.barrier;
        self.chain.begin_epoch(ticket.epoch);
        self.client.machine.set_role(Rank(index), ticket.shards);
        self.client.machine.submit(self.chain.begin(barrier, None));
        let attempt = self.upload.take().map(|it| it.attempt);
        let attempt = attempt.unwrap_or_else(|| self.scheduler.begin(0));
        self.upload = Some(Upload { barrier, attempt });
    }

    /// Completes this station's shard. Returns `false` if the checkpoint has been abandoned.
    /// Otherwise, the rest of the shard is sent while the store [idles](Self::idle).
    pub fn end_shard(&mut self) -> Result<bool> {
        for helper in &mut self.helpers {
            if !helper.end_shard()? {
                self.abandon();
                return Ok(false);
            }
        }
        self.send_batch(Vec::new(), true)
    }

    /// Counts `pages` that have been uploaded for the checkpoint, in the status and the schedule.
    pub fn add_uploaded(&mut self, pages: u64) {
        (self.upload.iter_mut()).for_each(|it| it.attempt.pages += pages);
        self.report_transferred(pages);
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.upload.is_some()
    }

    /// Adds `batch` to the shard of this store, and not to those of its helpers. Returns `false` if
    /// the checkpoint has been abandoned.
    pub(super) fn send_to_own_shard(&mut self, batch: Vec<Pages>) -> Result<bool> {
        if batch.is_empty() {
            self.idle(Duration::ZERO, &[])?;
            return Ok(self.upload.is_some());
        }
        self.send_batch(batch, false)
    }

    fn send_batch(&mut self, batch: Vec<Pages>, is_last: bool) -> Result<bool> {
        let is_ready =
            |store: &Self| store.upload.is_none() || store.client.wants_pages().is_some();
        if !self.wait(&[], self.stall_timeout, is_ready)? {
            self.stall_timeout = (self.stall_timeout * 2).min(STALL_TIMEOUT_MAX);
            self.abandon();
        }
        if self.upload.is_none() {
            return Ok(false);
        }
        self.client.machine.on_collected(Some((batch, is_last)));
        self.handle_events().map(|()| true)
    }

    /// Commits the checkpoint. Returns pages to include in the next one even if they do not change,
    /// or `None` if the checkpoint has been abandoned.
    pub fn commit(&mut self) -> Result<Option<Vec<Range<u32>>>> {
        let count = self.count;
        self.end_shard()?;
        self.wait(&[], Duration::MAX, |store| store.upload.is_none())?;
        Ok((self.count > count).then(|| std::mem::take(&mut self.rewrite)))
    }

    /// Ends the checkpoint in progress, whose [commit](Self::commit) must not have been attempted.
    /// The next one is based on the same checkpoint, and must repeat the pages that were sent.
    ///
    /// Returns `false` if the checkpoint has been abandoned already.
    pub fn withdraw(&mut self) -> bool {
        let is_in_progress =
            self.upload.is_some() && self.helpers.iter().all(|it| it.upload.is_some());
        if is_in_progress {
            self.chain.withdraw();
        }
        self.abandon();
        is_in_progress
    }

    /// Abandons the checkpoint in progress, if there is one. The next one must contain all pages.
    pub fn abandon(&mut self) {
        if let Some(Upload { barrier, .. }) = self.upload {
            let request = CheckpointRequest::Abandon(barrier);
            self.client.machine.submit(request);
            self.finish(barrier, None);
        }
    }

    fn finish(&mut self, barrier: CheckpointBarrier, commit: Option<CommitNumber>) {
        let Some(upload) = self.upload.take_if(|it| it.barrier == barrier) else {
            return;
        };
        for helper in std::mem::take(&mut self.helpers) {
            self.stall_timeout = self.stall_timeout.max(helper.stall_timeout);
        }
        self.chain.finish(barrier, commit);
        self.scheduler.end(&upload.attempt, commit.is_some());
        if commit.is_some() {
            self.count += 1;
        } else {
            self.scheduler.reopen_request(&upload.attempt);
        }
    }

    /// Drives the connections until `is_done` holds, one of `wake` is readable, or `timeout`
    /// expires. Returns whether `is_done` holds.
    fn wait(
        &mut self,
        wake: &[BorrowedFd<'_>],
        timeout: Duration,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<bool> {
        let start = Instant::now();
        loop {
            // This only resets the wake-up for a new connection, because no jobs are posted.
            self.mailbox.take();
            let mut pause = self.client.advance().unwrap_or(CHECK_PERIOD);
            for helper in &mut self.helpers {
                helper.idle(Duration::ZERO, &[])?;
                pause = pause.min(HELPER_PERIOD);
            }
            self.handle_events()?;
            let remaining = timeout.saturating_sub(start.elapsed());
            if is_done(self)
                || remaining.is_zero()
                || self.client.sleep(Some(pause.min(remaining)), wake)
            {
                return Ok(is_done(self));
            }
        }
    }

    fn handle_events(&mut self) -> Result<()> {
        while let Some(event) = self.client.next_event() {
            match event {
                Event::Rewrite(ranges) => self.rewrite = ranges.into_iter().map(to_range).collect(),
                Event::Loaded(pages) => self.loaded.push((to_range(pages.range), pages.bytes)),
                Event::Finished(barrier, commit, _) => self.finish(barrier, commit),
                Event::Failed(reason) => return Err(reason.into()),
            }
        }
        Ok(())
    }
}

impl Drop for CheckpointStore {
    fn drop(&mut self) {
        self.session.set_health(TeamHealth::default());
    }
}
