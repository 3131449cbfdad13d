//! Attributes the time that a worker waits for access to pages to checkpoints or to recovery.

use std::time::{Duration, Instant};

use plurix_memory::Access;

use super::Core;

/// Times one page fault or prefault.
pub(in crate::team) struct AccessTimer {
    start: Instant,
    /// The state before the first attempt, once there has been one.
    before: Option<Before>,
}

#[derive(Clone, Copy)]
struct Before {
    dirty_pages: u64,
    loads: u64,
    is_buffer_full: bool,
}

impl AccessTimer {
    pub(in crate::team) fn start() -> Self {
        Self {
            start: Instant::now(),
            before: None,
        }
    }

    /// Returns whether [`attempt`](Self::attempt) has not been called yet.
    pub(in crate::team) fn is_new(&self) -> bool {
        self.before.is_none()
    }

    /// Runs `request`, which returns whether the worker has obtained `access`. If so, returns the
    /// time since the start.
    pub(in crate::team) fn attempt<E>(
        &mut self,
        core: &mut Core,
        access: Access,
        request: impl FnOnce(&mut Core) -> Result<bool, E>,
    ) -> Result<Option<Duration>, E> {
        let is_local = self.is_new();
        let before = *self.before.get_or_insert_with(|| Before {
            dirty_pages: core.peer.dirty_pages(),
            loads: core.checkpoints.loads.completed,
            is_buffer_full: core.peer.is_checkpoint_buffer_full(),
        });
        if !request(core)? {
            return Ok(None);
        }
        let (time, checkpoints) = (self.start.elapsed(), &mut core.checkpoints);
        // The first write to a local page after a checkpoint faults only because of that
        // checkpoint.
        let is_first_write = is_local && core.peer.dirty_pages() > before.dirty_pages;
        if checkpoints.loads.completed > before.loads {
            checkpoints.lost.loading += time;
        } else if access == Access::Write
            && checkpoints.has_started()
            && (is_first_write || before.is_buffer_full)
        {
            checkpoints.lost.checkpointing += time;
        }
        Ok(Some(time))
    }
}
