//! Flags: numbers that only rise. Whoever waits for one sees what was written before it was raised.

use std::collections::BTreeMap;

use plurix_wire::SyncId;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::ToCoordinator;

use super::{DeferredMessage, Peer};
use crate::team::{COORDINATOR, Error, View};

/// What this station knows of flags.
#[derive(Debug, Clone, Default)]
pub(super) struct Flags {
    /// As the coordinator has told, with what was written before.
    known: BTreeMap<SyncId, u64>,
    /// Asked for.
    awaited: Vec<(SyncId, u64)>,
}

impl Flags {
    fn has_reached(&self, flag: SyncId, min_value: u64) -> bool {
        self.known
            .get(&flag)
            .is_some_and(|value| *value >= min_value)
    }
}

impl<V: View> Peer<V> {
    /// Raises a flag to `value`, if it is not as high already, for all who wait for it or will. What
    /// the program has stored before is seen by them.
    pub fn set_flag(&mut self, flag: SyncId, value: u64) -> Result<(), Error> {
        self.release_then_send(DeferredMessage::SetFlag(flag, value));
        self.drain_loopback()
    }

    /// A worker waits until a flag is `min_value` or higher; returns whether it is. Else it asks again when
    /// a message was [handled](Self::handle), or when another worker of this station has raised the
    /// flag.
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

    /// A flag is as high as a worker wants.
    pub(super) fn on_flag_reached(
        &mut self,
        flag: SyncId,
        value: u64,
        written: &[PageRange],
    ) -> Result<(), Error> {
        let flags = &mut self.sync.flags;
        let is_reached = |awaited: &(SyncId, u64)| awaited.0 == flag && awaited.1 <= value;
        // One reply for each question.
        let Some(at) = flags.awaited.iter().position(is_reached) else {
            return Err(Error::Violation(
                COORDINATOR,
                "a flag that nobody waits for",
            ));
        };
        flags.awaited.remove(at);
        flags.known.insert(flag, value);
        self.apply_write_notices(written);
        Ok(())
    }
}
