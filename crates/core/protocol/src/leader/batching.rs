//! Schedules batches to stations. Replies that a station is waiting for are sent immediately. Other
//! updates are delayed briefly so that they can share a batch.

use plurix_wire::message::ToStation;

use super::Leader;
use super::collapsed_backlog::HeapView;
use super::members::SendPriority;
use super::pages::{Slot, Waiter};
use crate::{ConnectionId, Time};

impl Leader {
    /// Returns a connection that has a [`batch`](Self::batch) ready to send.
    ///
    /// A connection is not returned again until the driver has pulled its batch or called
    /// [`writable`](Self::writable).
    pub fn flushable(&mut self, now: Time) -> Option<ConnectionId> {
        if self.lazy_due.is_some_and(|due| *due <= now) {
            self.lazy_due = None;
            for slot in std::mem::take(&mut self.lazy.0) {
                self.make_urgent(slot);
            }
        }
        while let Some(slot) = self.urgent.pop() {
            if !self.members.is_occupied(slot) {
                continue;
            }
            let context = self.batch_context();
            let state = self.members.get_mut(slot);
            match state.connection() {
                // The priority stays urgent until the driver pulls the batch.
                Some(connection) if state.stream.has_sendable(context) || state.force_batch => {
                    return Some(connection);
                }
                Some(_) => self.await_log(slot),
                None => state.priority = SendPriority::None,
            }
        }
        None
    }

    /// Returns the next batch for a connection, if there is one to send.
    pub fn batch(&mut self, now: Time, connection: ConnectionId) -> Option<ToStation> {
        let batch = self.next_batch(now, connection);
        // Building the batch may have requested pages that other stations own.
        self.send_recalls();
        batch
    }

    fn next_batch(&mut self, now: Time, connection: ConnectionId) -> Option<ToStation> {
        let slot = self.members.find_by_connection(connection)?;
        let context = self.batch_context();
        let state = self.members.get_mut(slot);
        state.priority = SendPriority::None;
        let stale = state.stream.next_stale_pages(context.logged);
        if self.pages.load(stale, Waiter::Stream(slot)) == 0 {
            state.pinned_pages.clear();
        }
        let heap = HeapView {
            pages: &self.pages,
            versions: &self.versions,
            number: self.last_commit,
        };
        let Some(batch) = state.stream.batch(context, heap) else {
            self.await_log(slot);
            return None;
        };
        *state.last_sent = now;
        state.force_batch = false;
        state.is_watching &= batch.items.is_empty();
        self.reschedule(slot);
        Some(ToStation::Batch(batch))
    }

    /// Reschedules a connection that was too congested to take a batch and can now accept more
    /// data.
    pub fn writable(&mut self, connection: ConnectionId) {
        if let Some(slot) = self.members.find_by_connection(connection) {
            self.members.get_mut(slot).priority = SendPriority::None;
            self.make_urgent(slot);
        }
    }

    /// Schedules the rest of a member's stream: immediately if it is sendable, otherwise once more
    /// is logged.
    fn reschedule(&mut self, slot: Slot) {
        let context = self.batch_context();
        let stream = &self.members.get(slot).stream;
        if stream.has_sendable(context) {
            self.make_urgent(slot);
        } else if stream.backlog_bytes() > 0 {
            self.await_log(slot);
        }
    }

    /// Suspends a member's stream until more commits are logged.
    fn await_log(&mut self, slot: Slot) {
        self.members.get_mut(slot).priority = SendPriority::None;
        if !self.awaiting_log.contains(&slot) {
            self.awaiting_log.push(slot);
        }
    }

    pub(super) fn make_urgent(&mut self, slot: Slot) {
        if !self.members.is_occupied(slot) {
            return;
        }
        let state = self.members.get_mut(slot);
        if state.priority != SendPriority::Urgent {
            state.priority = SendPriority::Urgent;
            self.urgent.push(slot);
        }
    }

    pub(super) fn make_lazy(&mut self, slot: Slot) {
        let state = self.members.get_mut(slot);
        if state.priority == SendPriority::None {
            state.priority = SendPriority::Lazy;
            self.lazy.push(slot);
        }
    }
}
