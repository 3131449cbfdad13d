//! A cache's state for 64 consecutive pages.
//!
//! ```text
//!   invalid ──copy──► valid ──ownership──► owned ──no other copies──► exclusive
//!                       │                                                │
//!                staged or mapped                          read-only or writable
//! ```
//!
//! The second row is what the threads can access without a fault. It may be less than the first
//! permits, so that the cache learns which pages they use, and which they modify.
//!
//! Each `u64` *mask* has one bit per page. A *holder* is another cache that has a read-only copy
//! from this one, and a *source* is one that has given this cache a copy. `MEMORY` is the id of the
//! original process's address space, which acts as a cache without threads.

use plurix_wire::mutant::{self, Mutant};

use super::Frames;
use super::lease::Leases;
use super::update_push::History;
use crate::barrier::FAN_OUT;
use crate::{Access, ByAccess, Contents, MEMORY, NodeId, Pages, Phase, Supply};

/// Another cache that has copies from this one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holder {
    pub(super) node: NodeId,
    pub(super) copies: u64,
    /// The copies whose invalidation has been sent.
    pub(super) invalidating: u64,
}

/// A mask of pages that is empty again in each period, such as a phase.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Recent {
    period: u64,
    mask: u64,
}

impl Recent {
    pub(super) fn get(self, period: u64) -> u64 {
        if self.period == period { self.mask } else { 0 }
    }

    pub(super) fn insert(&mut self, period: u64, mask: u64) {
        self.mask = self.get(period) | mask;
        self.period = period;
    }

    pub(super) fn remove(&mut self, mask: u64) {
        self.mask &= !mask;
    }
}

/// The pages for which another cache has some role, such as their owner.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodePages {
    pub(super) node: NodeId,
    pub(super) mask: u64,
}

/// Pages that have arrived, of which those in `mask` are not in the frames yet.
#[derive(Debug)]
struct Staged {
    mask: u64,
    contents: Contents,
}

/// The latest fault in a block.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LatestFault {
    pub(super) phase: Phase,
    /// The mask of its page.
    pub(super) page: u64,
}

/// Each mask has one bit per page.
#[derive(Debug, Default)]
pub(super) struct Block {
    pub(super) valid: u64,
    pub(super) owned: u64,
    pub(super) writable: u64,
    /// The valid pages that are not in the frames yet, with their contents.
    staged: Vec<Staged>,
    pub(super) holders: Vec<Holder>,
    /// The caches that list this one as a holder.
    pub(super) sources: Vec<NodePages>,
    /// The leases of the holders, and those from the sources.
    pub(super) granted_leases: Leases,
    pub(super) received_leases: Leases,
    /// The pages that so many nodes read that their copies are [relayed](super::relay).
    pub(super) popular: Recent,
    /// The probable owners of the pages that are not owned, except where that is [`MEMORY`].
    owners: Vec<NodePages>,
    /// The pages that were requested after they were last supplied.
    pub(super) requested: u64,
    /// The owned pages that may have changed since the latest snapshot began.
    pub(super) modified: u64,
    /// The pages of the snapshot that have not been copied yet.
    pub(super) unsaved: u64,
    /// Orders the blocks by their latest supply.
    pub(super) supplied_at: u64,
    /// The pages that have ever been requested.
    pub(super) ever_requested: u64,
    /// The pages that have ever been writable.
    pub(super) ever_writable: u64,
    /// The pages that have ever been lost.
    pub(super) ever_lost: u64,
    /// The pages that were lost since the latest [barrier](super::Cache::on_barrier).
    pub(super) lost_since_barrier: Recent,
    /// The pages that a fault has requested in this phase.
    pub(super) faulted_in_phase: Recent,
    /// The pages that another node has predicted to need in this phase. They are not prefetched.
    pub(super) pushed_away: Recent,
    /// The pages that have arrived in this phase for a later one.
    pub(super) pushed_ahead: Recent,
    /// The pages that the threads needed again as soon as they were lost. They are not prefetched.
    pub(super) contended: u64,
    /// The pages that the threads needed again right after a [timed push](super::timed_push).
    pub(super) used_throughout: Recent,
    /// The contended pages that were needed only for reading. Their invalidation is delayed.
    pub(super) invalidate_lazily: u64,
    /// Whether a thread has faulted on the block between two parallel regions.
    pub(super) is_used_by_serial_code: bool,
    /// Whether a fault has requested pages of the block, for reading and for writing.
    pub(super) has_faulted: ByAccess<bool>,
    pub(super) latest_fault: ByAccess<LatestFault>,
    pub(super) history: History,
}

impl Block {
    /// Returns the initial state in the cache of `node`.
    pub(super) fn new(node: NodeId) -> Self {
        let owned = if node == MEMORY { !0 } else { 0 };
        Self {
            valid: owned,
            owned,
            ..Self::default()
        }
    }

    /// Returns the pages for which the protocol permits `access`.
    pub(super) fn permitted(&self, access: Access) -> u64 {
        match access {
            Access::Read => self.valid,
            Access::Write => self.owned & !self.copies(|_| true),
        }
    }

    /// Returns the pages for which `access` causes no fault.
    pub(super) fn mapped(&self, access: Access) -> u64 {
        match access {
            Access::Read => self
                .staged
                .iter()
                .fold(self.valid, |all, it| all & !it.mask),
            Access::Write => self.writable,
        }
    }

    /// Returns the pages that will arrive without a further request: those that a fault has
    /// requested, and those that were requested in advance for `phase` or an earlier one.
    pub(super) fn on_their_way(&self, phase: Phase) -> u64 {
        self.requested | self.history.expected(phase)
    }

    /// Returns the write-protected pages that the protocol permits to write, except those that stay
    /// protected so that the `history` learns from their next write fault.
    pub(super) fn needlessly_protected(&self) -> u64 {
        let protected = self.permitted(Access::Write) & !self.writable;
        protected & !self.history.lost_and_unused(Access::Write)
    }

    /// Notes that a fault requests pages for `access`, and returns the pages to ask for optionally.
    /// From the block's second such fault on, those are all that were never requested.
    pub(super) fn note_fetch_and_choose_optional(&mut self, access: Access) -> u64 {
        let has_faulted_before = std::mem::replace(&mut self.has_faulted[access], true);
        if has_faulted_before {
            !self.ever_requested
        } else {
            0
        }
    }

    /// Returns the pages that faults have fetched in `phase`, and that probably need `access`.
    pub(super) fn working_set(&self, phase: Phase, access: Access) -> u64 {
        match access {
            Access::Read => self.faulted_in_phase.get(phase),
            Access::Write => self.faulted_in_phase.get(phase) & self.ever_writable,
        }
    }

    /// Returns the pages of which a node that passes `filter` has a copy.
    pub(super) fn copies(&self, filter: impl Fn(NodeId) -> bool) -> u64 {
        let holders = self.holders.iter().filter(|it| filter(it.node));
        holders.fold(0, |all, it| all | it.copies)
    }

    /// Returns the pages whose contents `node` is certain to have, because of a copy from this
    /// cache.
    pub(super) fn certain_copies(&self, node: NodeId) -> u64 {
        let copies = self.copies(|it| it == node);
        let leased = copies & self.granted_leases.with(node);

        // A deliberate bug that only mutation tests enable.
        if leased != 0 && mutant::triggers(Mutant::RelyOnLeasedCopy) {
            return copies;
        }
        copies & !leased
    }

    /// Returns the mask of the pages of which at least `FAN_OUT` other nodes have a copy from this
    /// cache. Further readers of such a page are redirected to a relay, so that this node does not
    /// become a bottleneck.
    pub(super) fn widely_copied(&self) -> u64 {
        // `held_by_more_than[n]` is the mask of the pages with more than `n` holders so far.
        let mut held_by_more_than = [0; FAN_OUT];
        for holder in &self.holders {
            // Move each of this holder's pages up by one count. Descending keeps a page from moving
            // twice.
            for n in (1..FAN_OUT).rev() {
                held_by_more_than[n] |= held_by_more_than[n - 1] & holder.copies;
            }
            held_by_more_than[0] |= holder.copies;
        }
        held_by_more_than[FAN_OUT - 1]
    }

    /// Returns the pages for which a cache that passes `filter` lists this one as a holder.
    pub(super) fn copies_received_from(&self, filter: impl Fn(NodeId) -> bool) -> u64 {
        let sources = self.sources.iter().filter(|it| filter(it.node));
        sources.fold(0, |all, it| all | it.mask)
    }

    /// Records that `node` lists this cache as a holder of the pages in `mask`.
    pub(super) fn add_source(&mut self, node: NodeId, mask: u64) {
        self.received_leases.end(node, mask);
        self.replace_source(node, self.copies_received_from(|it| it == node) | mask);
    }

    /// Records that `node` no longer lists this cache as a holder of the pages in `mask`.
    pub(super) fn remove_source(&mut self, node: NodeId, mask: u64) {
        self.received_leases.end(node, mask);
        self.replace_source(node, self.copies_received_from(|it| it == node) & !mask);
    }

    fn replace_source(&mut self, node: NodeId, mask: u64) {
        self.sources.retain(|it| it.node != node);
        if mask != 0 {
            self.sources.push(NodePages { node, mask });
        }
    }

    /// Returns the pages of which a holder has not confirmed an invalidation yet.
    pub(super) fn invalidating(&self) -> u64 {
        self.holders.iter().fold(0, |all, it| all | it.invalidating)
    }

    /// Records that `node` has received read-only copies of the pages in the mask `copies` from
    /// this cache, so that those copies are invalidated before the pages are written.
    pub(super) fn add_copies(&mut self, node: NodeId, copies: u64) {
        self.granted_leases.end(node, copies);
        match self.holders.iter_mut().find(|it| it.node == node) {
            Some(holder) => holder.copies |= copies,
            None => self.holders.push(Holder {
                node,
                copies,
                invalidating: 0,
            }),
        }
    }

    /// Records that `node` no longer has copies of the pages in `mask`.
    pub(super) fn remove_copies(&mut self, node: NodeId, mask: u64) {
        self.granted_leases.end(node, mask);
        for holder in self.holders.iter_mut().filter(|it| it.node == node) {
            holder.copies &= !mask;
            holder.invalidating &= !mask;
        }
        self.holders.retain(|it| it.copies != 0);
    }

    /// Splits the pages in `mask` by probable owner, which is the cache to which a request for a
    /// page is sent. Yields each such cache with its non-empty part of `mask`.
    pub(super) fn owners(&self, mask: u64) -> impl Iterator<Item = NodePages> {
        // A page that is not listed is assumed to be in the process's own memory, its first owner.
        let listed = self.owners.iter().fold(0, |all, it| all | it.mask);
        let memory = NodePages {
            node: MEMORY,
            mask: !listed,
        };
        let owners = self.owners.iter().copied().chain([memory]);
        owners
            .map(move |owner| NodePages {
                mask: owner.mask & mask,
                ..owner
            })
            .filter(|owner| owner.mask != 0)
    }

    /// Records `node` as the probable owner of the pages in `mask`, so that later requests for
    /// those pages are sent there.
    pub(super) fn set_owner(&mut self, node: NodeId, mask: u64) {
        // A page has only one probable owner.
        for owner in &mut self.owners {
            owner.mask &= !mask;
        }
        match self.owners.iter_mut().find(|it| it.node == node) {
            Some(owner) => owner.mask |= mask,
            // Memory is the probable owner of every page that is not listed.
            None if node == MEMORY => {}
            None => self.owners.push(NodePages { node, mask }),
        }
    }

    /// Keeps the `contents` of the pages in `mask` until they are [mapped](Self::map).
    fn stage(&mut self, mask: u64, contents: &Contents) {
        if mask != 0 {
            let contents = contents.clone();
            self.staged.push(Staged { mask, contents });
        }
    }

    /// Records the pages of this block that the cache `sender` has sent in `supply`, as read-only
    /// copies or with their ownership. Their contents are only buffered (*staged*), until `map`
    /// copies them into the threads' memory.
    pub(super) fn accept(&mut self, sender: NodeId, supply: &Supply) {
        let mask = supply.pages.mask;
        // `supply.contents` may omit pages of `mask` that this cache already has.
        let newly_valid = supply.contents.pages.mask & !self.valid;
        self.stage(newly_valid, &supply.contents);
        self.valid |= mask;
        // Pages can arrive unrequested. Mark those too, so that later faults do not prefetch them
        // as pages that this cache has never had.
        self.ever_requested |= mask;

        if let Some(modified_since_checkpoint) = supply.ownership {
            // This cache is the owner now, so any earlier copies no longer depend on `sender`.
            self.remove_source(sender, mask);
            self.owned |= mask;
            self.modified |= modified_since_checkpoint;
        } else {
            // These are copies, which `sender` (their source) will invalidate before a write.
            self.add_source(sender, mask);

            // A relay only passes on copies of its own, and is not the owner.
            if !supply.is_relayed {
                self.set_owner(sender, mask);
            }
        }
    }

    /// Records that `new_owner` owns the pages in `mask` instead of this cache. They remain valid.
    pub(super) fn give_up_ownership(&mut self, new_owner: NodeId, mask: u64) {
        self.remove_copies(new_owner, mask);
        self.set_owner(new_owner, mask);
        self.popular.remove(mask);
        self.owned &= !mask;
        self.modified &= !mask;
    }

    /// Makes the pages in `mask` invalid. The caller evicts their frames.
    pub(super) fn invalidate(&mut self, mask: u64) {
        for staged in &mut self.staged {
            staged.mask &= !mask;
        }
        self.staged.retain(|it| it.mask != 0);
        self.valid &= !mask;
    }

    /// Makes `pages` of this block accessible in the threads' memory (`frames`), so that `access`
    /// no longer faults. The protocol must already [permit](Self::permitted) that access.
    ///
    /// Pages that have arrived but were so far only buffered (*staged*) are copied there now.
    pub(super) fn map<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        access: Access,
    ) -> Result<(), F::Error> {
        if access == Access::Write {
            // Pages that are already installed only need their write protection removed.
            let read_only = pages.mask & self.mapped(Access::Read) & !self.writable;
            frames.protect(pages.with(read_only), access)?;

            // Later writes cause no fault and so go unnoticed. Assume that they happen.
            self.writable |= pages.mask;
            self.ever_writable |= pages.mask;
            self.modified |= pages.mask;
        }

        // Install the staged ones among `pages`, and drop their buffered contents.
        for Staged { mask, contents } in &mut self.staged {
            for (range, bytes) in contents.runs_within(*mask & pages.mask) {
                frames.install(range, bytes, access)?;
            }
            *mask &= !pages.mask;
        }
        self.staged.retain(|it| it.mask != 0);
        Ok(())
    }

    /// Stops the threads from writing `pages`.
    pub(super) fn protect<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
    ) -> Result<(), F::Error> {
        frames.protect(pages.with(pages.mask & self.writable), Access::Read)?;
        self.writable &= !pages.mask;
        Ok(())
    }

    /// Returns the contents of valid `pages`, after installing those that are staged.
    pub(super) fn read<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
    ) -> Result<Contents, F::Error> {
        self.map(frames, pages, Access::Read)?;
        frames.read(pages)
    }
}
