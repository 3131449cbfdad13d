//! Recovery of a standalone (unreplicated) page server.
//!
//! The heap is opened at startup. In invalidate mode, it is reopened and rolled back to a
//! checkpoint when a station fails while it holds the only copy of committed data.

use std::sync::Arc;
use std::time::Instant;

use plurix_store::{AppendError, StoreError};
use rustix::fd::OwnedFd;

use super::core::Core;
use super::events::ServerEvent;
use super::{OpenedHeap, PageServer, ServerError, ServerOptions, StartupInfo};
use super::{PAGES_PER_ITERATION, leader_settings, open_store};

/// Opens the heap and replays the WAL. If the WAL contains commits whose data only a station held,
/// rolls back to the latest usable checkpoint instead. `synced` is signaled whenever a background
/// sync finishes.
pub(super) fn recover(
    options: &ServerOptions,
    synced: &Arc<OwnedFd>,
) -> Result<OpenedHeap, ServerError> {
    let open = |roll_back: bool| -> Result<OpenedHeap, ServerError> {
        let (mut store, heap_bytes, is_reduced) = open_store(options, synced, None)?;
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
        let settings = leader_settings(options, heap_bytes);
        let mut core = Core::open(store, settings, PAGES_PER_ITERATION)?;
        let load_time = started.elapsed();
        let recovered = core.replay(|_| {})?;
        let size = (heap_bytes, is_reduced);
        let info = StartupInfo::new(&core, base, recovered, size, started, load_time);
        Ok((core, info))
    };
    match open(false) {
        Err(ServerError::Store(StoreError::RetainedCommit(_))) => open(true),
        opened => opened,
    }
}

impl PageServer {
    /// Rolls back to the latest checkpoint. Stations that have seen later commits are notified when
    /// they reconnect.
    pub(super) fn roll_back(mut self) -> Result<Self, ServerError> {
        self.peers.close_stations();
        let now = self.now();
        // Release the directory lock.
        drop(self.core);
        let (mut core, _) = recover(&self.options, &self.synced)?;
        core.start_term(now)?;
        let commit = core.leader().last_commit().0;
        self.events.emit(ServerEvent::Notice(format!(
            "rolled back to the latest checkpoint, at commit {commit}: a station failed while it \
             held the only copy of later commits"
        )));
        let mut server = Self { core, ..self };
        server.process_outputs(now)?;
        Ok(server)
    }
}
