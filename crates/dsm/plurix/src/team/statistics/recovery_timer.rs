//! Measures the stages of a team's recovery on one station's clock.
//!
//! ```text
//!   team formed ──► workers start ──────────────────► the interrupted phase is complete
//!   └── restore ────┘└── recomputation, and restore while workers wait for pages ──┘
//! ```
//!
//! The survivors tell a replacement station which phase was interrupted.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::station::Station;
use crate::station::recovery::{Observer, Recovery};
use crate::threading::MutexExt as _;

/// A recovery in progress.
#[derive(Debug, Clone, Copy)]
struct Stopwatch {
    formed: Instant,
    started: Instant,
}

/// Tracks a station's progress across membership epochs, and times its recoveries.
pub(crate) struct RecoveryTimer {
    observer: Option<Observer>,
    /// The highest number of completed phases that this station has seen, plus one. Zero until its
    /// workers have started.
    frontier: AtomicU64,
    /// The number of completed phases at which the current recovery ends, or `u64::MAX`.
    target: AtomicU64,
    stopwatch: Mutex<Option<Stopwatch>>,
}

impl RecoveryTimer {
    pub(crate) fn new(station: &Station) -> Self {
        Self {
            observer: station.recovery_observer.clone(),
            frontier: AtomicU64::new(0),
            target: AtomicU64::new(u64::MAX),
            stopwatch: Mutex::default(),
        }
    }

    /// Returns the number of completed phases at which the team makes new progress, or zero if this
    /// station does not know.
    pub(crate) fn frontier(&self) -> u64 {
        self.frontier.load(Ordering::Relaxed)
    }

    /// Records that the workers start at `first_phase`, in a team that was complete at `formed`.
    /// `frontier` is the highest [`frontier`](Self::frontier) of its stations.
    pub(crate) fn start(&self, formed: Instant, first_phase: u64, frontier: u64) {
        (self.frontier).fetch_max(frontier.max(first_phase + 1), Ordering::Relaxed);
        *self.stopwatch.lock_unpoisoned() = Some(Stopwatch {
            formed,
            started: Instant::now(),
        });
        let target = if frontier == 0 { u64::MAX } else { frontier };
        self.target.store(target, Ordering::Relaxed);
    }

    /// Records that `phases` phases are complete. `loading` returns the mean time that the workers
    /// have waited for restored pages.
    pub(crate) fn on_phase_end(&self, phases: u64, loading: impl FnOnce() -> Duration) {
        if self.frontier() <= phases {
            self.frontier.store(phases + 1, Ordering::Relaxed);
        }
        if phases < self.target.load(Ordering::Relaxed) {
            return;
        }
        self.target.store(u64::MAX, Ordering::Relaxed);
        let stopwatch = self.stopwatch.lock_unpoisoned().take();
        if let Some((stopwatch, observer)) = stopwatch.zip(self.observer.as_ref()) {
            let running = stopwatch.started.elapsed();
            let loading = loading().min(running);
            observer(Recovery {
                restore: stopwatch.started.duration_since(stopwatch.formed) + loading,
                recomputation: running - loading,
            });
        }
    }
}
