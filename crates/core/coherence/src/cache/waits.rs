//! The threads of a node that wait for pages.

use std::collections::BTreeMap;

use super::Fault;
use crate::{Micros, Pages, ThreadId};

/// A time slice defers no requests while the node has waited this long for a page. That breaks the
/// cycles which the order of slices does not prevent.
const SLICE_STALL_MAX: Micros = 2000;

#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The fault of each thread that waits.
    pub(super) by_thread: BTreeMap<ThreadId, Fault>,
    /// When a wait has last ended, or a thread has faulted while no other one waited.
    changed_at: Micros,
    /// The time before that during which a thread has waited.
    waited: Micros,
}

impl Waits {
    /// Notes a new fault at `now`, and returns for how long the threads have computed before it.
    pub(super) fn on_fault(&mut self, now: Micros) -> Micros {
        let computing_time = now.saturating_sub(self.changed_at);
        if self.by_thread.is_empty() {
            self.changed_at = now;
        }
        computing_time
    }

    /// Ends the waits for any of `pages`, and returns their faults.
    pub(super) fn end(&mut self, pages: Pages, now: Micros) -> Vec<Fault> {
        let is_for_these_pages =
            |_: &ThreadId, fault: &mut Fault| Pages::at(fault.address).overlap(pages) != 0;
        let ended = self.by_thread.extract_if(.., is_for_these_pages);
        let faults = Vec::from_iter(ended.map(|(_, fault)| fault));
        if !faults.is_empty() {
            self.waited += now.saturating_sub(self.changed_at);
            self.changed_at = now;
        }
        faults
    }

    /// Reads a clock that stands still while a thread waits.
    pub(super) fn computing_time(&self, now: Micros) -> Micros {
        let is_waiting = !self.by_thread.is_empty();
        let end = if is_waiting { self.changed_at } else { now };
        end.saturating_sub(self.waited)
    }

    /// Returns from when on the node has waited too long to defer the requests of other nodes, or
    /// `None` if no thread waits.
    pub(super) fn stall_deadline(&self) -> Option<Micros> {
        (!self.by_thread.is_empty()).then_some(self.changed_at + SLICE_STALL_MAX)
    }
}
