//! Recovery of a standalone (unreplicated) page server.
//!
//! The heap is opened at startup. In invalidate mode, it is reopened and rolled back to a
//! checkpoint when a station fails while it holds the only copy of committed data.

use std::sync::Arc;
use std::time::Instant;

use plurix_protocol::Time;
use plurix_store::{AppendError, ReplayError};
use rustix::fd::OwnedFd;

use super::core::Core;
use super::events::ServerEvent;
use super::{
    OpenedHeap, PAGES_PER_ITERATION, PageServer, ServerError, ServerOptions, leader_settings,
    open_store,
};

/// What a standalone page server needs to open or reopen its heap.
pub(super) struct Standalone {
    options: ServerOptions,
    /// Signaled when a background sync has finished.
    synced: Arc<OwnedFd>,
}

impl Standalone {
    pub(super) fn new(options: ServerOptions, synced: Arc<OwnedFd>) -> Self {
        Self { options, synced }
    }

    /// Opens the heap and replays the WAL. If the WAL contains commits whose data only a station
    /// held, rolls back to the latest usable checkpoint instead.
    pub(super) fn recover(&self) -> Result<OpenedHeap, ServerError> {
        match self.open(false) {
            Err(ServerError::Replay(ReplayError::RetainedCommit { .. })) => self.open(true),
            opened => opened,
        }
    }

    fn open(&self, roll_back: bool) -> Result<OpenedHeap, ServerError> {
        let options = &self.options;
        let (mut store, heap_bytes, heap_size_reduced) = open_store(options, &self.synced, None)?;
        if store.hard_state()?.is_some() {
            if !options.force_standalone {
                return Err(ServerError::ReplicatedHeap);
            }
            store.make_standalone().map_err(AppendError::Identity)?;
        }
        if let Some(point) = options.restore {
            store.roll_back(point.id())?;
        } else if roll_back {
            store.roll_back_to_newest_usable()?;
        }
        let started = Instant::now();
        let base = store.base().clone();
        let mut core = Core::open(
            store,
            leader_settings(options, heap_bytes),
            PAGES_PER_ITERATION,
        )?;
        let load_time = started.elapsed();
        let recovered = core.replay(|_| {})?;
        Ok(OpenedHeap {
            core,
            recovered,
            base,
            heap_bytes,
            heap_size_reduced,
            load_time,
            replay_time: started.elapsed(),
        })
    }

    /// Prevents the rollback that was requested at startup from being repeated when the heap is
    /// reopened.
    pub(super) fn clear_restore_point(&mut self) {
        self.options.restore = None;
    }
}

impl PageServer {
    /// Rolls back to the latest checkpoint. Stations that have seen later commits are notified when
    /// they reconnect.
    pub(super) fn roll_back(mut self) -> Result<Self, ServerError> {
        self.peers.close_stations();
        let standalone = self
            .standalone
            .as_ref()
            .expect("only a standalone server rolls back");
        // Release the directory lock.
        drop(self.core);
        let now = Time(self.origin.elapsed().as_nanos() as u64);
        let mut core = standalone.recover()?.core;
        core.start_term(now)?;
        let commit = core.leader().last_commit();
        self.events.emit(ServerEvent::RolledBack { commit });
        let mut server = Self { core, ..self };
        server.process_outputs(now)?;
        Ok(server)
    }
}
