//! The copy-on-write buffer: before-images of pages that were written before they were uploaded.
//!
//! ```text
//!   has space ── reaches its limit ──► full: write faults wait ── half is uploaded ──► has space
//!                                        │ nothing is uploaded within the stall timeout
//!                                        └──► the checkpoint is abandoned, and workers continue
//! ```
//!
//! **Invariants**
//! 1. A local write fault adds no page to a full buffer. The fault that fills the buffer may exceed
//!    the limit by the pages that it makes writable.
//! 2. A shard store that accepts no pages delays a worker by at most the stall timeout, because no
//!    further checkpoint starts until it answers or times out.
//!
//! Diffs and ownership requests from other stations are never delayed, because their senders may
//! hold locks. The pages that they modify are saved even if the buffer is full.

use std::collections::VecDeque;

use plurix_wire::message::peer::Pages;

use crate::{Span, Time};

/// The limits of a station's copy-on-write buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BufferLimits {
    /// Number of saved pages at which write faults start to wait.
    pub pages: u64,
    /// Time after which a checkpoint is abandoned if the buffer is full and no page is collected.
    pub stall_timeout: Span,
}

/// A queue of before-images.
#[derive(Debug, Clone, Default)]
pub(super) struct Buffer {
    /// `None` if the buffer is unbounded.
    pub(super) limits: Option<BufferLimits>,
    saved: VecDeque<Pages>,
    pages: u64,
    is_full: bool,
    /// When a full buffer counts as stalled. It is `None` until the next tick, because the clock is
    /// not up to date when the buffer fills.
    deadline: Option<Time>,
}

impl Buffer {
    /// Number of saved pages.
    pub(super) fn pages(&self) -> u64 {
        self.pages
    }

    /// Whether write faults must wait.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn push(&mut self, pages: Pages) {
        self.pages += u64::from(pages.range.count);
        self.saved.push_back(pages);
        self.is_full |= self.limits.is_some_and(|limits| self.pages >= limits.pages);
    }

    /// Removes the oldest before-images, about `max_pages` of them. Returns them with the number of
    /// pages that remain of `max_pages`.
    pub(super) fn take(&mut self, mut max_pages: usize) -> (Vec<Pages>, usize) {
        let mut taken = Vec::new();
        while max_pages > 0
            && let Some(pages) = self.saved.pop_front()
        {
            max_pages = max_pages.saturating_sub(pages.range.count as usize);
            self.pages -= u64::from(pages.range.count);
            taken.push(pages);
        }
        // Without hysteresis, workers would be woken for every batch and block again immediately.
        self.is_full &= self.limits.is_some_and(|it| self.pages > it.pages / 2);
        self.deadline = None;
        (taken, max_pages)
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            limits: self.limits,
            ..Self::default()
        };
    }

    /// Returns whether the buffer has been full, without progress, for the stall timeout.
    pub(super) fn is_stalled(&mut self, now: Time) -> bool {
        let limits = self.limits.filter(|_| self.is_full);
        limits.is_some_and(|it| now >= *self.deadline.get_or_insert(now + it.stall_timeout))
    }

    /// Returns when [`is_stalled`](Self::is_stalled) must next be called.
    pub(super) fn next_timeout(&self, now: Time) -> Time {
        match self.is_full {
            true => self.deadline.unwrap_or(now),
            false => Time(u64::MAX),
        }
    }
}
