//! Flags: monotonically increasing values. A worker that waits for a flag sees all writes made
//! before the flag was set.

use std::collections::BTreeMap;

use plurix_wire::SyncId;
use plurix_wire::message::peer::ToCoordinator;

use super::{DeferredMessage, Peer};
use crate::team::{COORDINATOR, Error, View};

/// A station's state for flags.
#[derive(Debug, Clone, Default)]
pub(super) struct Flags {
    /// The latest values received from the coordinator. Their write notices have been applied.
    known: BTreeMap<SyncId, u64>,
    /// Outstanding wait requests, as flag and minimum value.
    awaited: Vec<(SyncId, u64)>,
}

impl Flags {
    fn has_reached(&self, flag: SyncId, min_value: u64) -> bool {
        self.known.get(&flag) >= Some(&min_value)
    }
}

impl<V: View> Peer<V> {
    /// Increases a flag to `value`, unless it is already that high. The program's earlier stores
    /// become visible to all current and future waiters.
    pub fn set_flag(&mut self, flag: SyncId, value: u64) -> Result<(), Error> {
        self.release_then_send(DeferredMessage::SetFlag(flag, value));
        self.drain_loopback()
    }

    /// Returns whether a flag has reached `min_value`, and asks the coordinator if not. Retry after
    /// a message has been [handled](Self::handle) or another local worker has set the flag.
    pub fn poll_flag(&mut self, flag: SyncId, min_value: u64) -> Result<bool, Error> {
        let flags = &mut self.sync.flags;
        if !flags.has_reached(flag, min_value) && !flags.awaited.contains(&(flag, min_value)) {
            flags.awaited.push((flag, min_value));
            self.context
                .send(COORDINATOR, ToCoordinator::WaitFlag { flag, min_value });
            self.drain_loopback()?;
        }
        Ok(self.sync.flags.has_reached(flag, min_value))
    }

    /// Handles the coordinator's reply that a flag has reached an awaited value.
    pub(super) fn on_flag_reached(&mut self, flag: SyncId, value: u64) -> Result<(), Error> {
        let flags = &mut self.sync.flags;
        let is_reached = |awaited: &(SyncId, u64)| awaited.0 == flag && awaited.1 <= value;
        // Remove only one wait request, because the coordinator replies to each separately.
        let at = flags.awaited.iter().position(is_reached);
        let at = at.ok_or(Error::Violation(COORDINATOR, "unexpected flag reply"))?;
        flags.awaited.remove(at);
        flags.known.insert(flag, value);
        self.apply_notices();
        Ok(())
    }
}
