//! Low-latency updates for stations that block until a page changes. Updates are normally delayed
//! for batching, which would add to such a station's wake-up latency.
//!
//! ```text
//!  Request::Watch --> watching --a held page changes--> immediate batch --> not watching
//!                        ^                                                       |
//!                        +------- requested again if the change was irrelevant --+
//! ```
//!
//! A watch applies to one batch only. A station that receives many irrelevant changes therefore
//! gets at most one immediate batch per round trip.

use super::Leader;
use super::members::SendPriority;
use super::pages::Slot;

impl Leader {
    /// Marks a member as waiting for a change, and flushes its delayed updates.
    pub(super) fn watch(&mut self, slot: Slot) {
        let state = self.members.get_mut(slot);
        state.is_watching = true;
        if state.priority == SendPriority::Lazy {
            self.make_urgent(slot);
        }
    }
}
