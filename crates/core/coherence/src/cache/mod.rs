//! The pages that one node can access.
//!
//! **Delayed invalidation.** A node may keep reading a page that it has given up, as long as it
//! receives no other data. Its threads then behave as if they had run before the page was recalled,
//! so memory remains sequentially consistent (Afek, Brown and Merritt, "Lazy caching", TOPLAS
//! 1993). This lets threads read variables that share a page with those of a busy writer.
//! A page that is given up but still readable is *outdated*.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A *phase* is the interval between two
//! barriers of the program. `frames` is the memory that the node's threads access. A *supply* is
//! the message that brings copies of pages, or their ownership. In a *time slice*, a thrashing node
//! keeps its pages for a while, and defers other nodes' requests. A *hold window* keeps one page
//! briefly for the thread that has waited for it. A *pin* is a set of pages that a caller wants
//! fetched and kept here, as for a system call. A *relay* passes its copies of widely read
//! (*popular*) pages on to its children in a tree of nodes, which relieves the pages' owner.

mod arrivals;
mod block;
mod block_table;
mod contention;
mod early_requests;
mod eviction;
mod fault;
mod hold_window;
mod join_wait;
mod lamport_clock;
mod lease;
mod pin;
mod prefetch;
mod relay;
mod serve;
mod snapshot;
mod supply;
mod sweep;
#[cfg(test)]
mod testing;
mod thrashing;
mod timed_push;
mod update_push;
mod waits;

use std::collections::VecDeque;
use std::ops::Range;

use plurix_wire::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::{
    Access, Claim, Contents, MEMORY, Message, Micros, NodeId, Pages, Phase, Request, Supply,
    ThreadId,
};
use arrivals::Arrivals;
use block_table::BlockTable;
use contention::RecentLosses;
use early_requests::EarlyRequests;
use hold_window::HoldWindows;
use join_wait::JoinWaits;
use lamport_clock::LamportClock;
use lease::Expiries;
pub use pin::PinId;
use pin::Pins;
use prefetch::{Markov, Sequential};
use relay::Relay;
use snapshot::Snapshot;
pub use snapshot::{OwnedPages, Ownership};
use thrashing::Thrashing;
use timed_push::TimedPushes;
use waits::Waits;

/// The mask of all pages of a block.
const ALL_PAGES: u64 = !0;
/// The value of [`Request::optional`] that asks for no further pages.
const NO_OPTIONAL_PAGES: u64 = 0;

/// When a node stops reading a page that it has given up. It affects only the speed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Invalidation {
    /// Delayed for the pages that threads keep reading, except in spin loops.
    #[default]
    Adaptive,
    /// Before the other node can write the page.
    Immediate,
    /// When the node next receives data or waits, or after a millisecond.
    Delayed,
}

/// What a node's threads are doing. It affects only the speed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeState {
    /// All are blocked or in spin loops.
    #[default]
    Idle,
    /// At least half of those that are not idle wait for pages.
    Stalled,
    /// Most of those that are not idle compute.
    Running,
}

/// The memory that a node's threads access. Each method takes effect for all threads before it
/// returns.
pub trait Frames {
    /// The error of an operation.
    type Error;

    /// Fills the absent pages in the address `range`, and wakes the threads that wait for them.
    fn install(
        &mut self,
        range: Range<u64>,
        bytes: &[u8],
        access: Access,
    ) -> Result<(), Self::Error>;

    /// Changes the permission of present pages. Allowing writes wakes the threads that wait.
    fn protect(&mut self, pages: Pages, access: Access) -> Result<(), Self::Error>;

    /// Copies present pages.
    fn read(&mut self, pages: Pages) -> Result<Contents, Self::Error>;

    /// Makes pages absent.
    fn evict(&mut self, pages: Pages) -> Result<(), Self::Error>;

    /// Returns the addresses of the mapping that contains `address`. It limits prefetching.
    fn mapping(&self, address: u64) -> Range<u64>;

    /// Returns the mask of those `pages` that are given to their first user, even if it only reads.
    fn unneeded(&self, _pages: Pages) -> u64 {
        0
    }
}

/// An access that the frames do not permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// The thread that waits.
    pub thread: ThreadId,
    /// The address of the access.
    pub address: u64,
    /// The kind of the access.
    pub access: Access,
}

/// Pages that the node has given up, but that its threads can read `until` a time.
#[derive(Debug)]
struct Outdated {
    pages: Pages,
    until: Micros,
}

/// The cache of one node, or that of [`MEMORY`].
#[derive(Debug, Default)]
pub struct Cache {
    id: NodeId,
    invalidation: Invalidation,
    blocks: BlockTable,
    /// Number of valid pages, minus the initial number.
    gained_pages: i64,
    /// The requests for owned pages, including the cache's own, in the order of their arrival.
    queue: Vec<Request>,
    early_requests: EarlyRequests,
    /// The invalidations that have not been performed, each with its sender.
    invalidations: Vec<(NodeId, Request)>,
    relay: Relay,
    waits: Waits,
    hold_windows: HoldWindows,
    pins: Pins,
    /// The pages whose invalidation is delayed, oldest first.
    outdated: Vec<Outdated>,
    /// The pages that stay readable only until [`evict_lost`](Self::evict_lost) is called.
    lost: Vec<Pages>,
    expiries: Expiries,
    losses: RecentLosses,
    /// Number of calls to [`on_barrier`](Self::on_barrier).
    barriers: u64,
    /// The current phase, and the one at which the node's threads have arrived. The latter is
    /// `None` if they do not take part in the [`Barrier`](crate::Barrier).
    phase: Phase,
    arrived_phase: Option<Phase>,
    arrivals: Arrivals,
    timed_pushes: TimedPushes,
    join_waits: JoinWaits,
    /// Number of faults in the current phase.
    phase_faults: u64,
    /// Number of lost pages that have returned without a fault.
    pushed_pages: u64,
    clock: LamportClock,
    /// The [age](Request::age) of the latest time slice.
    slice_age: u64,
    snapshot: Snapshot,
    thrashing: Thrashing,
    sequential: Sequential,
    markov: Markov,
    messages: VecDeque<(NodeId, Message)>,
}

impl Cache {
    /// Creates the cache of node `id`, which has no pages, or that of memory, which owns all.
    #[must_use]
    pub fn new(id: NodeId, invalidation: Invalidation) -> Self {
        // Memory has no threads that could gain from a delay, and its host needs the space.
        let invalidation = if id == MEMORY {
            Invalidation::Immediate
        } else {
            invalidation
        };
        Self {
            id,
            invalidation,
            blocks: BlockTable::new(id),
            ..Self::default()
        }
    }

    /// Returns the next message, with its receiver.
    pub fn poll(&mut self) -> Option<(NodeId, Message)> {
        self.messages.pop_front()
    }

    /// Returns whether the threads can access `address`, and see its latest contents.
    #[must_use]
    pub fn is_mapped(&self, address: u64, access: Access) -> bool {
        let page = Pages::at(address);
        let block = self.blocks.by_number.get(&page.block);
        block.is_some_and(|it| it.mapped(access) & page.mask != 0)
    }

    /// Returns the number of lost pages that have returned without a fault since the last call.
    pub fn take_pushed_pages(&mut self) -> u64 {
        std::mem::take(&mut self.pushed_pages)
    }

    /// Returns whether the cache delays another node, or delays news from one. The driver should
    /// then look for threads in spin loops, and report them as [`NodeState::Idle`].
    #[must_use]
    pub fn is_delaying(&self) -> bool {
        self.thrashing.slice().is_some() || !self.outdated.is_empty()
    }

    /// Notes that a thread has probably completed a barrier of any kind. This ends a time slice.
    pub fn on_barrier(&mut self) {
        self.barriers += 1;
        self.thrashing.on_barrier();
    }

    /// Notes that all threads have arrived at `phase`, at the call `site`. That is zero for the
    /// join at the end of a parallel region.
    pub fn on_arrival(&mut self, phase: Phase, site: u64) {
        self.arrivals.push(phase, site);
        self.set_arrived(Some(phase));
        self.on_barrier();
    }

    /// Like [`on_arrival`](Self::on_arrival), for a node whose threads have just been started.
    /// `None` means that they do not take part in the barrier.
    pub fn set_arrived(&mut self, phase: Option<Phase>) {
        self.arrived_phase = phase;
        self.queue_due_requests();
    }

    /// Notes that all nodes have arrived at `phase`. Call this before the threads continue.
    pub fn on_release<F: Frames>(&mut self, frames: &mut F, phase: Phase) -> Result<(), F::Error> {
        self.phase = phase;
        self.phase_faults = 0;
        self.evict_outdated(frames)
    }

    /// Evicts the pages whose invalidation was delayed. The driver must call this before a thread
    /// learns anything from another node by other means, such as the result of a system call.
    pub fn evict_outdated<F: Frames>(&mut self, frames: &mut F) -> Result<(), F::Error> {
        self.evict_lost(frames)?;
        self.end_delays(frames)
    }

    /// Evicts the pages that the node has given up without a delay. The driver calls this whenever
    /// it has sent the cache's messages.
    pub fn evict_lost<F: Frames>(&mut self, frames: &mut F) -> Result<(), F::Error> {
        self.lost
            .drain(..)
            .try_for_each(|pages| frames.evict(pages))
    }

    fn end_delays<F: Frames>(&mut self, frames: &mut F) -> Result<(), F::Error> {
        for Outdated { pages, .. } in std::mem::take(&mut self.outdated) {
            frames.evict(pages)?;
            self.note_loss(pages);
        }
        Ok(())
    }

    /// Handles a message from the cache `sender`. Requests and invalidations are only queued, so
    /// call [`advance`](Self::advance) afterwards to serve them.
    pub fn receive<F: Frames>(
        &mut self,
        frames: &mut F,
        sender: NodeId,
        message: Message,
        now: Micros,
    ) -> Result<(), F::Error> {
        // The detector of thrashing counts the time for handling a message as wasted.
        self.thrashing.on_interruption(now);
        match message {
            Message::Request(request) => {
                // Advance the Lamport clock, which orders the requests of all nodes.
                self.clock.observe(request);
                self.end_deferral_if_awaited(request);
                // Queue the part for owned pages, and forward the rest towards its owners.
                self.route_request(request);
            }
            // A child asks this node, as its relay, for copies.
            Message::Relay(request) => self.relay.on_request(request),
            Message::Invalidate(request) => {
                self.clock.observe(request);
                self.end_deferral_if_awaited(request);
                self.invalidations.push((sender, request));
            }
            Message::Supply(supply) => {
                // The threads may still be reading pages whose invalidation was delayed. Evict
                // those first, or a thread could see old data after new data. The mutant is a
                // deliberate bug that only mutation tests enable.
                if !mutant::triggers(Mutant::KeepOutdated) {
                    self.evict_outdated(frames)?;
                }
                self.on_supply(frames, sender, &supply, now)?;
            }
            Message::Invalidated(pages) => {
                // `sender` has dropped its copies, which may let the threads write. As for a
                // supply, the pages whose invalidation was delayed must be evicted first.
                self.evict_outdated(frames)?;
                self.blocks.of(pages).remove_copies(sender, pages.mask);

                // If this node had only relayed those copies, their owner waits for it in turn.
                self.relay_confirmations();
            }
            // `sender` wants to free memory, and asks this cache to invalidate its copies.
            Message::Evict(pages) => self.on_evict(sender, pages),
            Message::Lease(lease) => self.on_lease(sender, lease),
            Message::Returned(lease) => {
                // This has the same effect as a confirmed invalidation.
                self.evict_outdated(frames)?;
                self.on_returned(sender, lease);
            }
        }
        Ok(())
    }

    /// Accepts the pages that `sender` has supplied, either as read-only copies or with their
    /// ownership, and ends the waits of the threads that need them.
    fn on_supply<F: Frames>(
        &mut self,
        frames: &mut F,
        sender: NodeId,
        supply: &Supply,
        now: Micros,
    ) -> Result<(), F::Error> {
        self.relay.on_supply(supply.pages);
        self.learn_popularity_from(supply);
        self.accept_supply(sender, supply);

        // If this node has relayed copies of a page before becoming its owner, it cannot write that
        // page yet. A write request to itself invalidates those copies. In a supply for reading,
        // all pages are usable, so nothing is requested.
        let pages = supply.pages;
        let usable = pages.mask & self.blocks.of(pages).permitted(supply.access);
        let still_shared = pages.with(pages.mask & !usable);
        self.request(still_shared, Claim::Write, NO_OPTIONAL_PAGES);
        self.map_and_wake(frames, pages.with(usable), supply.access, now)
    }

    /// Counts the pages of `supply`, marks them as valid, and buffers their contents until they are
    /// mapped.
    fn accept_supply(&mut self, sender: NodeId, supply: &Supply) {
        if supply.ownership.is_some() {
            // The sender has counted this transfer as +1. A checkpoint waits until the counts of
            // all caches add up to zero, so that no page is in transit.
            self.snapshot.in_transit -= 1;
        }
        let block = self.blocks.of(supply.pages);
        let gained = supply.pages.mask & !block.valid;
        self.gained_pages += i64::from(gained.count_ones());

        // A lost page is *pushed* if it returns without a fault, through a request made in advance
        // for a phase. Such requests are not recorded in `requested`.
        let pushed = supply.contents.pages.mask & block.ever_lost & !block.requested;
        self.pushed_pages += u64::from(pushed.count_ones());

        block.accept(sender, supply);
        // When memory runs out, the blocks that were supplied longest ago are evicted first.
        block.supplied_at = self.clock.tick();
    }

    /// Does the cache's pending work: requests the pages that callers want to pin here, serves
    /// requests and invalidations, and ends expired delays. Sends about `send_budget` bytes of
    /// pages.
    ///
    /// Returns when to call this again, or `None` if no timer is running. Also call it whenever the
    /// `node_state` changes, or the connections get room for more pages.
    pub fn advance<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        node_state: NodeState,
        send_budget: usize,
    ) -> Result<Option<Micros>, F::Error> {
        // End the periods in which this node keeps pages for its own threads, if they are over.
        self.thrashing.observe(node_state, now);
        self.thrashing.try_to_end_slice();
        self.hold_windows.expire(node_state, now);

        let deferral_end = self.advance_join_waits(now);
        let next_timed_request = self.queue_timed_requests(now);
        let has_more_to_serve = self.pin_and_serve(frames, now, send_budget)?;

        // Idle threads may be waiting for new data, which an outdated page would hide from them.
        let is_delay_over = self.outdated.first().is_some_and(|it| it.until <= now);
        if is_delay_over || node_state == NodeState::Idle {
            self.end_delays(frames)?;
        }
        let deadlines = [
            has_more_to_serve.then_some(now),
            deferral_end,
            next_timed_request,
            self.thrashing.deadline(),
            self.outdated.first().map(|it| it.until),
            self.retention_deadline(now),
        ];
        Ok(deadlines.into_iter().flatten().min())
    }

    /// Requests the pages that pins lack, and serves the queued requests and invalidations, sending
    /// about `send_budget` bytes. Returns whether an immediate further call could serve more.
    fn pin_and_serve<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        send_budget: usize,
    ) -> Result<bool, F::Error> {
        self.advance_pins();

        // With a budget of zero, an immediate further call would achieve nothing.
        let has_work_left = self.serve(frames, now, send_budget)?;
        let can_serve_more = has_work_left && send_budget > 0;

        // Pins acquire their pages one after another. Serving may have completed one, so that the
        // next one can begin. Its requests for owned pages go to this cache's own queue, and need
        // another call to be served.
        let queued_before = self.queue.len();
        self.advance_pins();
        let has_new_requests = self.queue.len() > queued_before;
        Ok(can_serve_more || has_new_requests)
    }

    /// Returns when to retry the requests and invalidations that wait because this node keeps their
    /// pages for its own threads, or `None` if no timer applies.
    fn retention_deadline(&self, now: Micros) -> Option<Micros> {
        if self.queue.is_empty() && self.invalidations.is_empty() {
            return None;
        }

        // A page that has just arrived is kept until its hold window ends.
        let window_end = self.hold_windows.deadline(now);

        // A time slice stops deferring requests once this node itself has waited long for a page
        // (at `stall_deadline`), so that two nodes cannot deadlock.
        let slice_suspension = self
            .waits
            .stall_deadline()
            .filter(|deadline| self.is_slice_deferring(now) && *deadline > now);

        [window_end, slice_suspension].into_iter().flatten().min()
    }

    /// Returns whether a time slice defers younger requests now. It does not once the node itself
    /// has waited long for a page.
    fn is_slice_deferring(&self, now: Micros) -> bool {
        let is_stalled = self.waits.stall_deadline().is_some_and(|it| now >= it);
        self.thrashing.slice().is_some()
            && (!is_stalled || mutant::triggers(Mutant::DeferWhileStalled))
    }
}
