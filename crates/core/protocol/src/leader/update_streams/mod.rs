//! Update streams: which pages each member caches, what it must be sent, and when.
//!
//! ```text
//!   replies, served pages, recalls ──urgent──┐
//!                                            ├─► the member's stream ─► flushable ─► batch
//!   deltas, invalidations, joins ─────lazy───┘
//! ```
//!
//! A station that blocks until a page changes sends a *watch* request, which makes its next update
//! urgent. A watch applies to one batch only, so a station that receives many irrelevant changes
//! gets at most one immediate batch per round trip.
//!
//! Every batch carries the durable commit number. A station that waits for durability is sent a
//! batch, which may be empty, as soon as its commit is durable.

mod collapsed_backlog;
mod schedule;
mod stream;
#[cfg(test)]
mod test_heap;

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_wire::message::{
    Batch, Delta, FETCH_PAGES_MAX, PageCacheLines, PageRange, Resume, StationStatus, StreamItem,
    Violation,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, CommitNumber, PageBytes, PageNumber, WriteSet};
use rustc_hash::FxHashSet;

use super::FROZEN_BYTES_MIN;
use super::context::Context;
use super::pages::{PageTable, Waiter};
use super::sessions::Sessions;
use super::slots::{Slot, Slots};
use crate::state_hash::{Unhashed, Unordered};
use crate::{ConnectionId, Time};
use collapsed_backlog::HeapView;
use schedule::{Schedule, SendPriority};
use stream::{BatchContext, UpdateStream};

/// The update streams of all members.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct UpdateStreams {
    receivers: Slots<Receiver>,
    schedule: Schedule,
}

/// One member's stream, and the pages whose changes it receives.
#[derive(Debug, Clone, Default, Hash)]
struct Receiver {
    stream: UpdateStream,
    held: Unordered<FxHashSet<PageNumber>>,
    /// Pages loaded for `stream`, pinned in memory while it waits for further pages.
    pinned_pages: Unhashed<Vec<Arc<PageBytes>>>,
    /// When the last batch was sent to this member.
    last_sent: Unhashed<Time>,
    /// Set if the member must be sent a batch even if it is empty.
    force_batch: bool,
    /// The commit for which the member has requested a durability notification.
    awaits_durable: Option<CommitNumber>,
    /// Set while the member is blocked until one of its pages changes.
    is_watching: bool,
    priority: SendPriority,
    /// The latest commit whose delta is queued for this member. Prevents a multi-page commit from
    /// being queued twice.
    last_queued: Unhashed<CommitNumber>,
    fetches: Unhashed<u64>,
}

impl Receiver {
    fn hold(&mut self, slot: Slot, page: PageNumber, pages: &mut PageTable) {
        if self.held.insert(page) && !mutant::triggers(Mutant::ForgetHolder) {
            pages.add_holder(page, slot);
        }
    }

    /// Schedules a batch for a change to one of the member's pages.
    fn schedule_update(&mut self, slot: Slot, schedule: &mut Schedule) {
        let priority = match self.is_watching {
            true => SendPriority::Urgent,
            false => SendPriority::Lazy,
        };
        schedule.raise(slot, &mut self.priority, priority);
    }
}

impl UpdateStreams {
    /// Adds a member that holds no pages and whose stream starts after commit `through`.
    pub(super) fn add_member(&mut self, now: Time, slot: Slot, through: CommitNumber) {
        let receiver = Receiver {
            stream: UpdateStream::new(through, BTreeMap::new()),
            last_sent: Unhashed(now),
            ..Receiver::default()
        };
        self.receivers.insert(slot, receiver);
    }

    pub(super) fn remove_member(&mut self, slot: Slot) {
        self.receivers.remove(slot);
    }

    /// Restarts a member's stream. The member becomes a holder of exactly the pages that it lists,
    /// and is sent those of their cache lines that changed while it was disconnected.
    pub(super) fn resume(
        &mut self,
        now: Time,
        slot: Slot,
        resume: &Resume,
        cx: &mut Context,
    ) -> Result<(), Violation> {
        self.release_pages(slot, &mut cx.pages);
        let receiver = &mut self.receivers[slot];
        let mut stale = BTreeMap::new();
        for page in validate_ranges(&resume.pages, &cx.pages)? {
            receiver.hold(slot, page, &mut cx.pages);
            let missed = cx.pages.written_since(page, resume.through);
            if missed != CacheLineMask(0) {
                stale.insert(page, missed);
            }
        }
        receiver.stream = UpdateStream::new(resume.through, stale);
        *receiver.last_sent = now;
        receiver.awaits_durable = None;
        receiver.is_watching = false;
        // Reset the priority so that the member is scheduled again. If it was urgent, the driver
        // may have been asked to flush only the old connection.
        receiver.priority = SendPriority::None;
        Ok(())
    }

    /// Queues pages as of `snapshot`, and makes the member a holder of them.
    pub(super) fn fetch(
        &mut self,
        slot: Slot,
        range: PageRange,
        snapshot: CommitNumber,
        cx: &mut Context,
    ) -> Result<(), Violation> {
        if range.count == 0 || range.count > FETCH_PAGES_MAX {
            return Err(Violation::MalformedList);
        }
        if snapshot > cx.log.logged() && !mutant::triggers(Mutant::TrustSnapshot) {
            return Err(Violation::SnapshotFromTheFuture);
        }
        let latest = cx.log.last_commit();
        for page in validate_ranges(&[range], &cx.pages)? {
            self.check_reply_backlog(slot, cx)?;
            let receiver = &mut self.receivers[slot];
            receiver.stream.remove_page(page);
            receiver.hold(slot, page, &mut cx.pages);
            cx.pages.touch(page);
            let served = cx.versions.page_as_of(&cx.pages, page, snapshot, latest);
            cx.counters.fetches += 1;
            *receiver.fetches += 1;
            let item = StreamItem::Page(Box::new(served));
            receiver.stream.push(latest, item);
        }
        self.make_urgent(slot);
        Ok(())
    }

    /// Stops sending changes to the pages that the member has evicted from its cache.
    pub(super) fn evict(
        &mut self,
        slot: Slot,
        ranges: &[PageRange],
        pages: &mut PageTable,
    ) -> Result<(), Violation> {
        let receiver = &mut self.receivers[slot];
        for page in validate_ranges(ranges, pages)? {
            if receiver.held.remove(&page) {
                receiver.stream.remove_page(page);
                pages.remove_holder(page, slot);
            }
        }
        Ok(())
    }

    /// Removes the member from the holders of all pages.
    pub(super) fn release_pages(&mut self, slot: Slot, pages: &mut PageTable) {
        for page in std::mem::take(&mut *self.receivers[slot].held) {
            pages.remove_holder(page, slot);
        }
    }

    /// Checks that the member's queued replies are within the limit. This stops a station that
    /// sends requests without reading the replies.
    pub(super) fn check_reply_backlog(&self, slot: Slot, cx: &Context) -> Result<(), Violation> {
        if self.receivers[slot].stream.reply_bytes() > cx.settings.reply_bytes_max {
            return Err(Violation::TooManyInFlight);
        }
        Ok(())
    }

    /// Queues an item that the member is waiting for.
    pub(super) fn reply(&mut self, slot: Slot, item: StreamItem, cx: &Context) {
        self.receivers[slot].stream.push(cx.log.last_commit(), item);
        self.make_urgent(slot);
    }

    /// Queues a join or a departure for all members.
    pub(super) fn broadcast(&mut self, item: &StreamItem, sessions: &Sessions, cx: &Context) {
        for slot in sessions.slots() {
            let stream = &mut self.receivers[slot].stream;
            stream.push(cx.log.last_commit(), item.clone());
            self.raise(slot, SendPriority::Lazy);
        }
    }

    /// Queues, for the member at `slot`, the departures of members that have been removed but are
    /// still listed in its welcome message.
    pub(super) fn queue_departures(&mut self, slot: Slot, sessions: &Sessions) {
        for (number, member) in sessions.leaving() {
            let item = StreamItem::Left(member.incarnation);
            self.receivers[slot].stream.push(*number, item);
            self.make_urgent(slot);
        }
    }

    /// Queues the latest commit's delta for every other member that holds a page in `writes`.
    pub(super) fn queue_deltas(&mut self, writer: Slot, writes: &WriteSet, cx: &Context) {
        let (number, backlog_max) = (cx.log.last_commit(), cx.settings.backlog_bytes_max);
        // A single-page write set needs no filtering per holder.
        let is_one_page = writes.sections().nth(1).is_none();
        for section in writes.sections() {
            let holders = cx.pages.holders(section.page()).iter();
            for &holder in holders.filter(|holder| **holder != writer) {
                let receiver = &mut self.receivers[holder];
                if std::mem::replace(&mut *receiver.last_queued, number) == number {
                    continue;
                }
                let writes = if is_one_page {
                    writes.clone()
                } else {
                    writes.filter_pages(|page| receiver.held.contains(&page))
                };
                let delta = Delta::new(number, writes);
                receiver.stream.push_delta(delta, backlog_max);
                receiver.schedule_update(holder, &mut self.schedule);
            }
        }
    }

    /// Sends a page that the latest commit has replaced to the members that hold it. Transactions
    /// do not read a team's weakly consistent pages, but a station may hold such a page because it
    /// prefetched the page together with its neighbors.
    pub(super) fn queue_page(&mut self, page: PageNumber, frame: &PageBytes, cx: &Context) {
        let holders = cx.pages.holders(page);
        if holders.is_empty() {
            return;
        }
        let delta = Delta::new(cx.log.last_commit(), WriteSet::single(page, 0, frame));
        for &slot in holders {
            let stream = &mut self.receivers[slot].stream;
            stream.push_delta(delta.clone(), cx.settings.backlog_bytes_max);
            self.raise(slot, SendPriority::Lazy);
        }
    }

    /// Invalidates all copies of the latest commit's `dirty` pages except the writer's.
    pub(super) fn invalidate(&mut self, writer: Slot, dirty: &[PageCacheLines], cx: &mut Context) {
        for PageCacheLines { page, .. } in dirty {
            let holders = cx.pages.holders(*page).iter().copied();
            let others: Vec<Slot> = holders.filter(|holder| *holder != writer).collect();
            for holder in others {
                if mutant::triggers(Mutant::LoseInvalidation) {
                    continue;
                }
                cx.pages.remove_holder(*page, holder);
                let receiver = &mut self.receivers[holder];
                receiver.held.remove(page);
                receiver.stream.invalidate(cx.log.last_commit(), *page);
                receiver.schedule_update(holder, &mut self.schedule);
            }
        }
    }

    /// Marks a member as waiting for a change, and flushes its delayed updates.
    pub(super) fn watch(&mut self, slot: Slot) {
        self.receivers[slot].is_watching = true;
        if self.receivers[slot].priority == SendPriority::Lazy {
            self.make_urgent(slot);
        }
    }

    /// Handles a member's request to be notified once all commits up to `through` are durable.
    /// Returns whether the member has to wait.
    pub(super) fn await_durable(
        &mut self,
        slot: Slot,
        through: CommitNumber,
        cx: &Context,
    ) -> Result<bool, Violation> {
        if through > cx.log.logged() {
            return Err(Violation::SnapshotFromTheFuture);
        }
        if through <= cx.durable() {
            self.force_batch(slot);
            return Ok(false);
        }
        let awaited = &mut self.receivers[slot].awaits_durable;
        *awaited = Some(through).max(*awaited);
        Ok(true)
    }

    /// Notifies the members whose awaited commit is durable. Returns whether any still wait.
    pub(super) fn notify_durable(&mut self, sessions: &Sessions, cx: &Context) -> bool {
        let mut has_waiters = false;
        for slot in sessions.slots() {
            let awaited = &mut self.receivers[slot].awaits_durable;
            let satisfied = awaited.take_if(|awaited| *awaited <= cx.durable());
            has_waiters |= awaited.is_some();
            if satisfied.is_some() {
                self.force_batch(slot);
            }
        }
        has_waiters
    }

    /// Schedules a batch for each connected member that was sent none for a heartbeat interval.
    pub(super) fn send_heartbeats(&mut self, now: Time, sessions: &Sessions, cx: &Context) {
        for slot in sessions.slots() {
            let idle = now.since(*self.receivers[slot].last_sent);
            if sessions.connection(slot).is_some() && idle >= cx.settings.heartbeat_interval {
                self.force_batch(slot);
            }
        }
    }

    /// Resumes the streams that were waiting for the log.
    pub(super) fn on_logged(&mut self) {
        for slot in self.schedule.take_awaiting_log() {
            self.make_urgent(slot);
        }
    }

    /// Pins a page that was loaded for a member's collapsed backlog, and resumes the stream.
    pub(super) fn on_loaded(&mut self, slot: Slot, bytes: Arc<PageBytes>) {
        if let Some(receiver) = self.receivers.get_mut(slot) {
            receiver.pinned_pages.push(bytes);
            self.make_urgent(slot);
        }
    }

    /// Reschedules a member whose connection was congested.
    pub(super) fn on_writable(&mut self, slot: Slot) {
        self.receivers[slot].priority = SendPriority::None;
        self.make_urgent(slot);
    }

    /// Starts the timer for delayed batches if any are pending.
    pub(super) fn schedule_lazy_flush(&mut self, now: Time, cx: &Context) {
        let delay = cx.settings.stream_delay;
        self.schedule.start_lazy_timer(now, delay);
    }

    /// Returns when the delayed batches are due.
    pub(super) fn due(&self) -> Option<Time> {
        self.schedule.lazy_due()
    }

    /// Returns the next connection that has a batch ready to send.
    pub(super) fn flushable(
        &mut self,
        now: Time,
        sessions: &Sessions,
        cx: &Context,
    ) -> Option<ConnectionId> {
        if let Some(due) = self.schedule.take_due(now) {
            due.into_iter().for_each(|slot| self.make_urgent(slot));
        }
        while let Some(slot) = self.schedule.pop_urgent() {
            let Some(receiver) = self.receivers.get_mut(slot) else {
                continue;
            };
            let is_ready = receiver.stream.has_sendable(batch_context(cx)) || receiver.force_batch;
            match sessions.connection(slot) {
                // The priority stays urgent until the driver pulls the batch.
                Some(connection) if is_ready => return Some(connection),
                Some(_) => self.schedule.await_log(slot, &mut receiver.priority),
                None => receiver.priority = SendPriority::None,
            }
        }
        None
    }

    /// Builds a member's next batch, and schedules the rest of its stream.
    pub(super) fn batch(&mut self, now: Time, slot: Slot, cx: &mut Context) -> Option<Batch> {
        let context = batch_context(cx);
        let receiver = &mut self.receivers[slot];
        receiver.priority = SendPriority::None;
        let stale = receiver.stream.next_stale_pages(context.logged);
        if cx.pages.load(stale, Waiter::Stream(slot)) == 0 {
            receiver.pinned_pages.clear();
        }
        let heap = HeapView {
            pages: &cx.pages,
            versions: &cx.versions,
            number: cx.log.last_commit(),
        };
        let Some(batch) = receiver.stream.batch(context, heap) else {
            self.schedule.await_log(slot, &mut receiver.priority);
            return None;
        };
        *receiver.last_sent = now;
        receiver.force_batch = false;
        receiver.is_watching &= batch.items.is_empty();
        if receiver.stream.has_sendable(batch_context(cx)) {
            self.make_urgent(slot);
        } else if receiver.stream.backlog_bytes() > 0 {
            self.schedule.await_log(slot, &mut receiver.priority);
        }
        Some(batch)
    }

    /// Adds the statistics of a member's stream to its `status`.
    pub(super) fn fill_status(&self, slot: Slot, status: &mut StationStatus) {
        let receiver = &self.receivers[slot];
        status.pages = receiver.held.len() as u64;
        status.backlog_bytes = receiver.stream.backlog_bytes() as u64;
        status.fetches = *receiver.fetches;
    }

    /// Schedules an immediate batch for a member, unless it has left.
    pub(super) fn make_urgent(&mut self, slot: Slot) {
        self.raise(slot, SendPriority::Urgent);
    }

    fn force_batch(&mut self, slot: Slot) {
        self.receivers[slot].force_batch = true;
        self.make_urgent(slot);
    }

    fn raise(&mut self, slot: Slot, priority: SendPriority) {
        if let Some(receiver) = self.receivers.get_mut(slot) {
            self.schedule.raise(slot, &mut receiver.priority, priority);
        }
    }
}

fn batch_context(cx: &Context) -> BatchContext {
    BatchContext {
        term: cx.log.stamp().term,
        generation: cx.log.stamp().generation,
        logged: cx.log.logged(),
        durable: match mutant::triggers(Mutant::EarlyDurable) {
            true => cx.log.last_commit(),
            false => cx.durable(),
        },
        batch_bytes: cx.settings.batch_bytes,
        frozen_bytes_max: cx.settings.backlog_bytes_max.max(FROZEN_BYTES_MIN),
    }
}

/// Checks that `ranges` are non-empty, ascending and within the heap, and returns their pages.
fn validate_ranges<'r>(
    ranges: &'r [PageRange],
    pages: &PageTable,
) -> Result<impl Iterator<Item = PageNumber> + use<'r>, Violation> {
    let mut end = 0u64;
    for range in ranges {
        let first = u64::from(range.first.0);
        if range.count == 0 || first < end {
            return Err(Violation::MalformedList);
        }
        end = first + u64::from(range.count);
        if !u32::try_from(end - 1).is_ok_and(|last| pages.contains(PageNumber(last))) {
            return Err(Violation::PageBeyondHeap);
        }
    }
    Ok(ranges.iter().copied().flat_map(PageRange::pages))
}
