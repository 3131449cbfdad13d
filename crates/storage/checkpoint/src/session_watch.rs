//! Shares the state of a session with the station's checkpoint client and failure detector.
//!
//! The thread that drives the session holds the driver lock while it waits, possibly for an entire
//! outage of the leader. Failure detection must not wait for that lock, so the driver publishes a
//! copy.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use plurix_protocol::Span;
use plurix_protocol::team::liveness::ClusterView;
use plurix_wire::message::introspection::TeamHealth;

/// A handle to the published state of a station's session. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct SessionWatch(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    view: ClusterView,
    published: Option<Instant>,
    failure_timeout: Span,
    health: TeamHealth,
    /// Set if a checkpoint request has been served since the last report to the leader.
    is_report_urgent: bool,
}

impl SessionWatch {
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a thread other than the driver has a handle.
    pub fn is_watched(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Replaces the view of the cluster. Only the thread that drives the session calls this.
    pub fn publish(&self, view: ClusterView, failure_timeout: Span) {
        let mut shared = self.lock();
        (shared.view, shared.failure_timeout) = (view, failure_timeout);
        shared.published = Some(Instant::now());
    }

    /// The most recently published view of the cluster.
    pub fn view(&self) -> ClusterView {
        let shared = self.lock();
        // The driver publishes nothing while it is blocked in an attempt to connect, so a stale
        // view counts as having no leader.
        let age_max = Duration::from_nanos(shared.failure_timeout.0 / 2);
        let is_fresh = shared.published.is_some_and(|at| at.elapsed() < age_max);
        ClusterView {
            has_leader: shared.view.has_leader && is_fresh,
            ..shared.view.clone()
        }
    }

    /// The cluster's failure timeout.
    pub fn failure_timeout(&self) -> Span {
        self.lock().failure_timeout
    }

    /// Sets what the session reports to the leader about this station's team.
    pub fn set_health(&self, health: TeamHealth) {
        let served = |health: &TeamHealth| health.checkpoints.map(|it| it.served_request);
        let mut shared = self.lock();
        shared.is_report_urgent |= served(&health) > served(&shared.health).max(Some(0))
            || health.is_incomplete != shared.health.is_incomplete;
        shared.health = health;
    }

    /// Returns whether a client is waiting for the team's health, and resets that flag.
    pub fn take_urgent(&self) -> bool {
        std::mem::take(&mut self.lock().is_report_urgent)
    }

    /// Returns what the session should report to the leader.
    pub fn health(&self) -> TeamHealth {
        self.lock().health.clone()
    }
}
