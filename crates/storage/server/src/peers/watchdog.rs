//! Notifies the other page servers that this one is alive while its event loop is blocked on the
//! disk.
//!
//! The loop moves its connections to a watchdog thread for the duration of each call that may
//! block. A call that returns quickly costs two uncontended locks, and the watchdog never touches
//! the connections.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use plurix_net::handshake::ClientKind;
use plurix_protocol::ConnectionId;
use plurix_protocol::replication::STALL_MAX;
use plurix_wire::message::replication::ToServer;
use rustc_hash::FxHashMap;
use tracing::warn;

use super::Peers;
use super::peer::{Peer, Stage};
use crate::{lock, spawn};

/// State shared between the event loop and the watchdog thread.
#[derive(Default)]
pub(super) struct WatchdogState {
    /// The connections, present only during a call that may block.
    peers: Option<FxHashMap<ConnectionId, Peer>>,
    /// When the watchdog first noticed the blocking call that is in progress.
    noticed: Option<Instant>,
    /// Whether the blocking call in progress has lasted for a whole watchdog period.
    has_stalled: bool,
}

impl Peers {
    /// Starts the watchdog, which reports an ongoing stall every `period`. It exits when `self` is
    /// dropped.
    pub(super) fn start_watchdog(&mut self, period: Duration) -> io::Result<()> {
        let state = Arc::downgrade(self.watchdog.insert(Arc::default()));
        let watch = move || {
            while let Some(state) = state.upgrade() {
                lock(&state).inspect();
                thread::sleep(period);
            }
        };
        spawn("plurix-watchdog", watch).map(drop)
    }

    /// Runs `call`, which may block on the disk. Sets [`stalled`](Self::stalled) if it lasted a
    /// whole watchdog period.
    pub(crate) fn blocking<T>(&mut self, call: impl FnOnce() -> T) -> T {
        let Some(state) = &self.watchdog else {
            return call();
        };
        lock(state).peers = Some(take(&mut self.peers));
        let result = call();
        let returned = take(&mut *lock(state));
        self.peers = returned.peers.expect("the connections were stored above");
        self.stalled |= returned.has_stalled;
        if let Some(took) = returned.noticed.map(|noticed| noticed.elapsed())
            && took > Duration::from_secs(1)
        {
            warn!(target: "plurix::server", ?took, "the event loop was blocked, probably by the disk");
        }
        result
    }
}

impl WatchdogState {
    fn inspect(&mut self) {
        let Some(peers) = &mut self.peers else {
            return;
        };
        let Some(noticed) = self.noticed else {
            self.noticed = Some(Instant::now());
            return;
        };
        self.has_stalled = true;
        if noticed.elapsed() > Duration::from_nanos(STALL_MAX.0) {
            return;
        }
        for peer in peers.values_mut() {
            if peer.kind == ClientKind::Server && matches!(peer.stage, Stage::Open) {
                // The event loop notices a broken connection when it reads from it.
                let _ = peer.connection.send(&ToServer::Stalled);
            }
        }
    }
}
