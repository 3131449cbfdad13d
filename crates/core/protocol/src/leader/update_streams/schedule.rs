//! Schedules batches to stations. Replies that a station is waiting for are sent immediately. Other
//! updates are delayed briefly so that they can share a batch.

use crate::leader::slots::Slot;
use crate::state_hash::{Unhashed, Unordered};
use crate::{Span, Time};

/// How urgently a member needs a batch, and therefore which of the schedule's lists it is on.
///
/// The priority must be reset when the driver pulls the member's batch or there is nothing to send.
/// Otherwise the member would never be scheduled again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) enum SendPriority {
    #[default]
    None,
    /// Updates are queued, but the station is not waiting for them.
    Lazy,
    /// The station is waiting for a queued item.
    Urgent,
}

/// The members for which a batch is pending. The lists may include members that have since left.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Schedule {
    /// Members that need a batch immediately.
    urgent: Unordered<Vec<Slot>>,
    /// Members whose next batch can be delayed until `lazy_due`.
    lazy: Unordered<Vec<Slot>>,
    lazy_due: Option<Unhashed<Time>>,
    /// Members whose queued replies cannot be sent until more commits are logged.
    awaiting_log: Unordered<Vec<Slot>>,
}

impl Schedule {
    /// Raises a member's `current` priority to at least `priority`.
    pub(super) fn raise(&mut self, slot: Slot, current: &mut SendPriority, priority: SendPriority) {
        if *current < priority {
            *current = priority;
            match priority {
                SendPriority::Urgent => self.urgent.push(slot),
                _ => self.lazy.push(slot),
            }
        }
    }

    pub(super) fn pop_urgent(&mut self) -> Option<Slot> {
        self.urgent.pop()
    }

    /// Starts the timer for delayed batches if any are pending.
    pub(super) fn start_lazy_timer(&mut self, now: Time, delay: Span) {
        if !self.lazy.is_empty() && self.lazy_due.is_none() {
            self.lazy_due = Some(Unhashed(now + delay));
        }
    }

    pub(super) fn lazy_due(&self) -> Option<Time> {
        self.lazy_due.map(|due| *due)
    }

    /// Removes and returns the members with delayed batches, if their timer has expired.
    pub(super) fn take_due(&mut self, now: Time) -> Option<Vec<Slot>> {
        self.lazy_due.take_if(|due| **due <= now)?;
        Some(std::mem::take(&mut self.lazy))
    }

    /// Suspends a member until more commits are logged.
    pub(super) fn await_log(&mut self, slot: Slot, current: &mut SendPriority) {
        *current = SendPriority::None;
        if !self.awaiting_log.contains(&slot) {
            self.awaiting_log.push(slot);
        }
    }

    pub(super) fn take_awaiting_log(&mut self) -> Vec<Slot> {
        std::mem::take(&mut self.awaiting_log)
    }
}
