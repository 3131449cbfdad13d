//! The engine's state of a team's checkpoints: when the next one is due, and which are in progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_protocol::Span;
use plurix_protocol::team::{BarrierKind, BufferLimits, CheckpointChain, CheckpointRequest};
use plurix_wire::message::PageRange;
use plurix_wire::message::introspection::CheckpointTiming;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, SyncState};
use plurix_wire::{CommitNumber, PAGE_BYTES};
use tracing::debug;

use super::checkpoint_client::Mailbox;
use super::local::LocalPages;
use super::schedule::{CheckpointPolicy, CostModel};
use crate::team::statistics::costs::LostTime;

/// Time for which a full copy-on-write buffer may block the workers while a shard store accepts
/// no pages. The checkpoint is then abandoned.
const STALL_TIMEOUT: Span = Span::from_millis(3_000);

/// A checkpoint whose result is not known yet.
#[derive(Debug)]
struct Pending {
    /// Size of this station's shard.
    pages: u64,
    /// The phase that follows the checkpoint barrier.
    phase: u64,
    started: Instant,
    /// The latest request that this checkpoint satisfies, or zero.
    request: u64,
}

/// The engine's checkpoint state.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    policy: Option<CheckpointPolicy>,
    mailbox: Mailbox,
    /// Start of the current interval: the last checkpoint barrier, or the end of the last blocking
    /// checkpoint.
    interval_start: Instant,
    /// Time of the state to which a failure would now roll the team back.
    saved_at: Instant,
    costs: CostModel,
    /// Set if the next checkpoint should be taken without waiting for the interval to expire.
    is_urgent: bool,
    /// Time that the workers took to save their external state for the latest checkpoint.
    save_time: Duration,
    /// Number of the latest [checkpoint request](super::request) seen in the heap, or `None` before
    /// the first poll.
    seen_request: Option<u64>,
    /// Number of the latest checkpoint request in this epoch for which no checkpoint has started
    /// yet, or zero.
    open_request: u64,
    /// Number of the latest checkpoint request that a committed checkpoint satisfies, or zero.
    served_request: u64,
    /// The most recent checkpoint was abandoned.
    has_failed: bool,
    chain: CheckpointChain,
    /// The last checkpoint that has committed, or else the one that the team resumed from.
    pub(crate) latest: Option<CommitNumber>,
    /// The pages retained from the previous epoch, until the checkpoint thread takes them.
    pub(crate) local_pages: Option<LocalPages>,
    /// Number of pages that were restored from `local_pages`.
    pub(crate) retained: u64,
    /// Number of committed checkpoints.
    pub(crate) taken: u64,
    /// Pages that this station contributed to committed checkpoints.
    pub(crate) pages: u64,
    /// Number of contributed pages that the page server had already snooped.
    pub(crate) snooped: u64,
    /// Number of page ranges that have arrived from the checkpoint that the team resumed from.
    pub(crate) loads: u64,
    pub(crate) lost: LostTime,
    /// When the protocol was last given input that can open a barrier.
    last_input: Instant,
    /// The phase that follows the last committed checkpoint.
    pub(crate) committed_phase: u64,
    /// The unfinished checkpoints by barrier ordinal. There are several if rank 0 learned of a
    /// result before this station did.
    pending: BTreeMap<u32, Pending>,
}

impl Checkpoints {
    pub(crate) fn new(policy: Option<CheckpointPolicy>, mailbox: Mailbox) -> Self {
        Self {
            policy,
            mailbox,
            interval_start: Instant::now(),
            saved_at: Instant::now(),
            costs: CostModel::default(),
            is_urgent: false,
            save_time: Duration::ZERO,
            seen_request: None,
            open_request: 0,
            served_request: 0,
            has_failed: false,
            chain: CheckpointChain::default(),
            latest: None,
            local_pages: None,
            retained: 0,
            taken: 0,
            pages: 0,
            snooped: 0,
            loads: 0,
            lost: LostTime::default(),
            last_input: Instant::now(),
            committed_phase: 0,
            pending: BTreeMap::new(),
        }
    }

    /// Takes over the counters of the previous epoch.
    pub(crate) fn inherit_counts(&mut self, previous: &Self) {
        (self.taken, self.pages, self.snooped) = (previous.taken, previous.pages, previous.snooped);
        self.lost = LostTime {
            loading: Duration::ZERO,
            ..previous.lost
        };
    }

    /// Must be called before the protocol gets input that can open a barrier, in order to measure
    /// how long it takes to start a checkpoint.
    pub(crate) fn before_input(&mut self) {
        if self.policy.is_some() {
            self.last_input = Instant::now();
        }
    }

    /// Returns whether a checkpoint has started in this epoch, which has write-protected pages.
    pub(crate) fn has_started(&self) -> bool {
        self.taken > 0 || self.has_failed || self.chain.is_in_progress()
    }

    /// Starts an epoch, with the number that the page server assigned to it.
    pub(crate) fn begin_epoch(&mut self, epoch: u64) {
        self.chain.begin_epoch(epoch);
    }

    /// Resumes at `phase` from the checkpoint that was committed as `start`.
    pub(crate) fn resume_from(&mut self, start: CommitNumber, phase: u64) {
        (self.committed_phase, self.latest) = (phase, Some(start));
        self.chain.restore(start);
        self.interval_start = Instant::now();
    }

    /// Records that the team has run before, which brings its next checkpoint forward.
    pub(crate) fn on_restart(&mut self) {
        self.costs.is_recovering = true;
    }

    /// The limits of the copy-on-write buffer.
    pub(crate) fn buffer_limits(&self) -> BufferLimits {
        let bytes = u64::from(self.policy.unwrap_or_default().buffer_kib) << 10;
        BufferLimits {
            pages: bytes / PAGE_BYTES as u64,
            stall_timeout: STALL_TIMEOUT,
        }
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Returns the kind of barrier that this station proposes before `phase`.
    pub(crate) fn barrier_kind(&mut self, phase: u64, is_due: bool) -> BarrierKind {
        self.chain.barrier_kind(phase, is_due)
    }

    /// Returns whether a checkpoint of `dirty_pages` is due and none is in progress.
    pub(crate) fn is_due(&self, dirty_pages: u64) -> bool {
        let is_urgent = self.is_urgent || self.open_request > 0;
        let is_due = |interval| is_urgent || self.interval_start.elapsed() >= interval;
        !self.chain.is_in_progress() && self.interval(dirty_pages).is_some_and(is_due)
    }

    /// Requests a checkpoint before the interval expires, unless one is in progress. Used when a
    /// message log is nearly full.
    pub(crate) fn request_early(&mut self) {
        self.is_urgent |= !self.chain.is_in_progress();
    }

    /// Makes the next barrier a checkpoint barrier, even if the saved pages have lengthened the
    /// interval. The `time` that saving took counts toward the cost of the checkpoint.
    pub(crate) fn on_external_state_saved(&mut self, time: Duration) {
        (self.is_urgent, self.save_time) = (true, time);
        self.lost.checkpointing += time;
    }

    /// Restarts the interval without a checkpoint, because a worker could not save its external
    /// state.
    pub(crate) fn postpone(&mut self) {
        self.interval_start = Instant::now();
    }

    /// Records the number of the latest request in the heap. A new request makes a checkpoint due.
    pub(crate) fn on_request(&mut self, number: u64) {
        if self
            .seen_request
            .replace(number)
            .is_some_and(|seen| number > seen)
        {
            self.open_request = number;
        }
    }

    /// The current checkpoint interval, or `None` if the team takes no checkpoints.
    pub(crate) fn interval(&self, dirty_pages: u64) -> Option<Duration> {
        let pages = self.expected_pages(dirty_pages);
        Some(self.costs.interval(self.policy?.schedule, pages))
    }

    /// The figures that `plurix status` shows, or `None` if the team takes no checkpoints.
    pub(crate) fn timing(&self, dirty_pages: u64) -> Option<CheckpointTiming> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Some(CheckpointTiming {
            interval_ms: ms(self.interval(dirty_pages)?),
            cost_ms: ms(self.costs.cost(self.expected_pages(dirty_pages))),
            at_risk_ms: ms(self.saved_at.elapsed()),
            served_request: self.served_request,
        })
    }

    /// The size of the checkpoint in progress or of the next one, whichever is larger.
    fn expected_pages(&self, dirty_pages: u64) -> u64 {
        let pending = self.pending.values().map(|it| it.pages);
        pending.fold(dirty_pages, u64::max)
    }

    /// Describes why an overdue checkpoint has not completed.
    pub(crate) fn overdue_reason(&self) -> &'static str {
        if self.has_failed {
            "the last attempt was abandoned; check the page server's disk space and its connections"
        } else if self.chain.is_in_progress() {
            "waiting for the page server to receive and store the pages"
        } else {
            "waiting for all workers to reach a barrier at which a checkpoint can be taken"
        }
    }

    /// Returns whether a blocking checkpoint is in progress.
    pub(crate) fn blocks_workers(&self) -> bool {
        self.chain.is_in_progress() && self.policy.is_some_and(CheckpointPolicy::is_blocking)
    }

    /// Requests pages from the checkpoint that the team resumed from.
    pub(crate) fn load(&self, range: PageRange) {
        self.mailbox.post(self.chain.load(range));
    }

    /// Starts a checkpoint after its barrier has been released.
    pub(crate) fn begin(
        &mut self,
        barrier: CheckpointBarrier,
        pages: u64,
        sync_state: Option<SyncState>,
    ) {
        self.interval_start = Instant::now();
        self.is_urgent = false;
        self.lost.at_barriers += self.interval_start.duration_since(self.last_input);
        let pending = Pending {
            pages,
            phase: self.chain.phase(),
            started: self.interval_start,
            request: std::mem::take(&mut self.open_request),
        };
        self.pending.insert(barrier.ordinal, pending);
        self.mailbox.post(self.chain.begin(barrier, sync_state));
    }

    /// Abandons the stalled upload of a checkpoint.
    pub(crate) fn abandon(&self, barrier: CheckpointBarrier) {
        self.mailbox.post(CheckpointRequest::Abandon(barrier));
    }

    /// Records the result of a checkpoint: its commit number, or `None` if it was aborted.
    pub(crate) fn end(
        &mut self,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
        snooped: u64,
    ) {
        self.chain.finish(barrier, number);
        (self.has_failed, self.latest) = (number.is_none(), number.or(self.latest));
        debug!(
            target: "plurix::team",
            ordinal = barrier.ordinal,
            next_phase = self.pending.get(&barrier.ordinal).map(|it| it.phase),
            commit = number.map(|number| number.0),
            "checkpoint ended"
        );
        if self.policy.is_some_and(CheckpointPolicy::is_blocking) {
            // Restart the interval, so that workers compute between blocking checkpoints however
            // long those take.
            self.interval_start = Instant::now();
        }
        let pending = self.pending.remove(&barrier.ordinal);
        self.pending.retain(|ordinal, _| *ordinal > barrier.ordinal);
        let Some(pending) = pending else { return };
        let cost = number.map(|_| pending.started.elapsed() + self.save_time);
        self.costs.record(cost, pending.pages);
        if number.is_some() {
            self.committed_phase = self.committed_phase.max(pending.phase);
            self.saved_at = pending.started;
            self.served_request = self.served_request.max(pending.request);
            self.taken += 1;
            self.pages += pending.pages;
            self.snooped += snooped;
        }
    }
}
